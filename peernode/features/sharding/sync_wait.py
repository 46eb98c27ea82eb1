"""The part of `sync.wait` that concerns sharded keyspaces.

Waiting for a keyspace takes one request for each shard. So that many calls cost no more than one, a keyspace has one
*round* of these requests at a time, which serves all calls that arrived before it began.
"""

from weakref import WeakValueDictionary

import msgspec
import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.features.claims.wording import shards_text, short_list
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.tokens.session import ScopedHead, join_heads

from ...api.api import Api, FeatureState
from ...api.callbacks import result_of
from ...api.data.kv import KvMget
from ...responses import MissingData
from .routing import ROUTER, shards_of, token_heads_of
from .services import ServiceCall


class Round(msgspec.Struct):
    """One round of requests to the shards of a keyspace.

    It holds the surveys of the calls that it serves, keyed by object identity, and its result once it is `done`.
    """

    surveys: dict[int, Survey]
    heads: list[ScopedHead] = msgspec.field(default_factory=list)
    missing: list[MissingData] = msgspec.field(default_factory=list)
    done: trio.Event = msgspec.field(default_factory=trio.Event)


class Rounds:
    """Runs the rounds of each keyspace one after another."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._next: dict[int, Round] = {}
        self._turns = WeakValueDictionary[int, trio.Lock]()

    def join(self, definition: KeyspaceDefinition, survey: Survey) -> Round:
        if definition.id not in self._next:
            self._next[definition.id] = Round({})
            self._api.runtime.nursery.start_soon(self._run, definition)
        self._next[definition.id].surveys[id(survey)] = survey
        return self._next[definition.id]

    async def _run(self, definition: KeyspaceDefinition) -> None:
        turn = self._turns.setdefault(definition.id, trio.Lock())
        async with turn, trio.open_nursery() as nursery:
            current = self._next.pop(definition.id)
            for shard in shards_of(definition):
                nursery.start_soon(wait_for_shard, self._api, definition, shard, current)
        current.done.set()


ROUNDS = FeatureState(Rounds)


async def wait_for_shards(
    api: Api, names: tuple[str, ...] | None, survey: Survey
) -> tuple[list[ScopedHead], list[MissingData]]:
    """Wait for each shard of the named keyspaces, or of all. Return the token heads reached, and what is missing."""
    rounds = [ROUNDS.get(api).join(definition, survey) for definition in sharded_keyspaces(api, names)]
    for joined in rounds:
        await joined.done.wait()
    heads = [head for current in rounds for head in current.heads]
    return heads, [gap for current in rounds for gap in current.missing]


def sharded_keyspaces(api: Api, names: tuple[str, ...] | None) -> list[KeyspaceDefinition]:
    shards = api.node.shards
    names = tuple(definition.name for definition in shards.definitions.values()) if names is None else names
    return list(dict.fromkeys(filter(None, map(shards.find, names))))


async def wait_for_shard(api: Api, definition: KeyspaceDefinition, shard: ShardId, current: Round) -> None:
    """Wait until the replica that serves a shard has all writes that the round's surveys have reported.

    On success, the shard's heads are added to the round's `heads`. Otherwise the shard is added to `missing`.
    """
    surveys = current.surveys.values()
    heads = token_heads_of(
        api, shard, join_heads(*(api.node.claims.heads_to_read(survey, shard) for survey in surveys))
    )
    read_nothing = ServiceCall("kv.mget", KvMget([], definition.name), False, heads)
    outcome: object = await result_of(
        lambda on_result: ROUTER.get(api).call(
            shard, read_nothing, lambda outcome, _: on_result(outcome), is_long_poll=True
        )
    )
    if not isinstance(outcome, RequestError):
        current.heads += heads
        return
    location = api.node.shards.map.locate(shard, placement_of(definition))
    gap = shards_text(definition.name, [shard[1]])
    if isinstance(replicas := dict(outcome.details).get("replicas"), list):
        names = short_list(replicas) or "none known"
        item: MissingData = {
            "state": "unavailable",
            "reason": f"{gap} has no reachable replica (replicas: {names})",
        }
    else:
        names = short_list(
            sorted({api.node.label_of(node) for survey in surveys for node in survey.of(shard)})
        )
        cause = "cannot reach each other" if location.disconnected else "have not exchanged all writes"
        item = {"state": "behind", "reason": f"the replicas of {gap} {cause} ({names})"}
    current.missing.append(item | {"keyspace": definition.name, "shard": shard[1]})
