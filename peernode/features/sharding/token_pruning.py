"""Shortens the session tokens in responses, by removing redundant items (heads) of shards' version vectors.

A replica writes under a new writer id (lineage) after each restart. Its version vector stays short, because *vector
checkpoints*, which are stored lists of heads, replace the ids that are no longer used. But errors, `kv.token` and
clients with concurrent requests merge that vector with the session's earlier heads, which would keep those ids in the
token forever.

A head is removed only if a checkpoint in the same token implies it, so a read with the token waits for the same
writes as before. Only a shard's replicas know what a checkpoint lists. A node without a replica asks one in the
background and prunes a later response, so that no request waits for a shard that it does not use.
"""

from collections.abc import Callable, Sequence

import msgspec

from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.limits import TOKEN_HEADS_MAX
from peernode.protocol.tokens.session import (
    ScopedHead,
    TokenHeads,
    advance_heads,
    prune_heads,
    shards_to_prune,
)

from ...api.api import Api
from .routing import replica_heads_of, route, shards_of
from .shard_api import shard_api

CheckpointedHeads = dict[tuple[bytes, int], int]
"""Maps each writer in one shard's part of a session token to the sequence number that checkpoints already imply.

A checkpoint is a stored version vector, for which the token has a single item.
"""


class ShardPart(msgspec.Struct, frozen=True):
    """The parameters of the service `token.checkpointed`: one shard's version vector from a session token."""

    heads: TokenHeads


class TokenPruner:
    """Shortens session tokens, by dropping the version vector items that a checkpoint in the same token implies.

    It caches the contents of checkpoints, up to `TOKEN_HEADS_MAX` items.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self._cache: dict[frozenset[tuple[bytes, int]], CheckpointedHeads] = {}
        self._cached_heads = 0

    def prune(self, heads: Sequence[ScopedHead]) -> Sequence[ScopedHead]:
        """Return a session token's version vector items for shards, except those known to be redundant."""
        pruned: list[ScopedHead] = []
        for shard, part in shards_to_prune(heads).items():
            if checkpointed := self._look_up(shard, part):
                pruned += prune_heads(part, checkpointed)
        return advance_heads(heads, pruned) if pruned else heads

    def _look_up(self, shard: ShardId, part: list[ScopedHead]) -> CheckpointedHeads:
        """Return the sequence numbers that the checkpoints in one shard's part of a session token imply.

        A checkpoint is a stored version vector. The result is empty until a replica of the shard has answered. It is
        cached, and a replica is asked again only for a different set of writers.
        """
        origins = frozenset(head[:2] for head in part)
        if origins not in self._cache:
            if self._cached_heads > TOKEN_HEADS_MAX:
                self._cache, self._cached_heads = {}, 0
            self._cached_heads += len(origins)
            self._ask(shard, ShardPart(part), self._cache.setdefault(origins, {}))
        return self._cache[origins]

    def _ask(self, shard: ShardId, part: ShardPart, result: CheckpointedHeads) -> None:
        api = self._api

        def on_outcome(outcome: object) -> None:
            if isinstance(outcome, list):
                result.update(zip((head[:2] for head in part.heads), outcome, strict=False))

        async def ask_remotely() -> None:
            route(api, shard, "token.checkpointed", part, on_outcome, is_write=False, is_long_poll=True)

        if (replica := api.node.shards.ready(shard)) is not None:
            checkpointed_heads(shard_api(api, replica), part, on_outcome)
        elif (definition := api.node.shards.definitions.get(shard[0])) and shard in shards_of(definition):
            api.runtime.start_task(ask_remotely)


def start(api: Api) -> None:
    """Install the hook that removes redundant items from the session tokens of all responses."""
    api.shared.prune_token = TokenPruner(api).prune


def checkpointed_heads(view: Api, part: ShardPart, respond: Callable[[list[int]], None]) -> None:
    """Respond with the sequence number that a session token's checkpoints imply for each of its writers, or -1.

    A checkpoint is a stored version vector, for which a token has a single item.
    """
    respond(view.store.queries.checkpointed_heads(replica_heads_of(view, part.heads)))
