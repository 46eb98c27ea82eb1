"""The part of `sync.wait` that concerns sharded keyspaces."""

from __future__ import annotations

import trio

from peernode.protocol.claims.survey import Survey
from peernode.protocol.claims.wording import shards_text, short_list
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.sharding.forwarding.tokens import ScopedHead
from peernode.protocol.sharding.replicas.supervisor import placement_of

from ...responses import MissingData
from ..api import Api
from ..callbacks import result_of
from ..data.kv import KvMget
from .routing import ROUTER, shards_of, token_heads_of
from .services import ServiceCall


async def wait_for_shards(
    api: Api, names: tuple[str, ...] | None, survey: Survey
) -> tuple[list[ScopedHead], list[MissingData]]:
    """Wait for each shard of the named keyspaces, or of all. Return the token heads reached, and what is missing."""
    heads: list[ScopedHead] = []
    missing: list[MissingData] = []
    async with trio.open_nursery() as nursery:
        for definition in sharded_keyspaces(api, names):
            for shard in shards_of(definition):
                nursery.start_soon(wait_for_shard, api, definition, shard, survey, heads, missing)
    return heads, missing


def sharded_keyspaces(api: Api, names: tuple[str, ...] | None) -> list[KeyspaceDefinition]:
    shards = api.node.shards
    names = tuple(it.name for it in shards.definitions.values()) if names is None else names
    return list(dict.fromkeys(filter(None, map(shards.find, names))))


async def wait_for_shard(
    api: Api,
    definition: KeyspaceDefinition,
    shard: ShardId,
    survey: Survey,
    token_heads: list[ScopedHead],
    missing: list[MissingData],
) -> None:
    """Add a shard to `token_heads` once the replica that serves it has all reported writes, or else to `missing`."""
    heads = token_heads_of(api, shard, api.node.claims.heads_to_read(survey, shard))
    read_nothing = ServiceCall("kv.mget", KvMget([], definition.name), False, heads)
    outcome: object = await result_of(
        lambda on_result: ROUTER.get(api).call(
            shard, read_nothing, lambda it, _: on_result(it), is_long_poll=True
        )
    )
    if not isinstance(outcome, RequestError):
        token_heads += heads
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
        names = short_list(sorted(api.node.label_of(it) for it in survey.of(shard)))
        cause = "cannot reach each other" if location.disconnected else "have not exchanged all writes"
        item = {"state": "behind", "reason": f"the replicas of {gap} {cause} ({names})"}
    missing.append(item | {"keyspace": definition.name, "shard": shard[1]})
