"""Decides the conditions of a shard on its first assigned replica, and on no other while that is away.

The decider of the cluster lacks the shard's data, and the shard's primary is only a routing preference. A member that
becomes a shard's first replica therefore *claims* it. It asks all other members, because assignments can change on
both sides of a partition. Each gives up its own claim on disk, and reports what its replica holds. The claim is valid
once the claimant has all of that, and it stays valid until another member asks for it.
"""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from ...core.rows import MetaRow
from ...core.turn import Turn
from ...keyspaces.placement import ShardId
from ...limits import SHARD_CLAIMS_MAX
from ...replica.messages import as_truncated_heads
from ...replica.store import Store
from ...types import LinkId, NodeId
from ...wire.fields import Head
from ..sharding.forwarding.watermarks import has_reached
from ..sharding.replicas.local_replicas import LocalReplicas
from ..sharding.replicas.messages import ReplicaState
from ..sharding.replicas.replica import ShardReplica
from ..sharding.replicas.shard_map import ShardMap
from .candidates import Candidates
from .messages import ClaimShards, ShardsGivenUp

CLAIMS_META_KEY = "shard_claims"
REVIEW_S = 0.05
ASK_AGAIN_S = 0.25

Claim = tuple[ShardId, int, bytes]
"""A shard, with the number of the local replica and the id of the store for which it was claimed."""


class Campaign(NamedTuple):
    """A claim that is not valid yet, and what the members that have consented to it hold."""

    number: int
    consents: dict[NodeId, list[Head]]


class ShardClaims:
    """Claims the shards whose first replica this node is, and gives up the others on request."""

    def __init__(
        self,
        store: Store,
        candidates: Candidates,
        shard_map: ShardMap,
        local: LocalReplicas,
        numbers: Iterator[int],
    ) -> None:
        self._store = store
        self._candidates = candidates
        self._numbers = numbers
        self._map, self._local = shard_map, local
        self._claims, self._is_stored = self._load(), True
        self._campaigns: dict[ShardId, Campaign] = {}
        self._map_version = -1
        self._review_s = self._ask_again_s = 0.0

    def is_first(self, shard: ShardId) -> bool:
        return self._map.assigned(shard)[:1] == [self._map.me]

    def may_decide(self, replica: ShardReplica) -> bool:
        return self._claim_for(replica) in self._claims and self.is_first(replica.shard)

    def absent_members(self, shard: ShardId, now_s: float) -> list[NodeId]:
        """Return the members without which no node can decide the conditions of a shard."""
        needed = (
            self._candidates.expected_data_members()
            if self.is_first(shard)
            else self._map.assigned(shard)[:1]
        )
        return [node for node in needed if not self._candidates.is_reachable(node, now_s)]

    def blocked_keyspaces(self, now_s: float) -> dict[str, list[NodeId]]:
        """Return the names of the keyspaces that have a shard without a decider, with the members that it lacks."""
        directory = self._map.directory
        return {
            directory.names[keyspace]: absent
            for keyspace, placement in directory.placements.items()
            if keyspace in directory.names and keyspace not in directory.purged
            for shard in ((keyspace, number) for number in range(placement.shards))
            if (shard in self._campaigns or not self.is_first(shard))
            and (absent := self.absent_members(shard, now_s))
        }

    def review(self, turn: Turn) -> None:
        """Begin the claims that the assignments call for, and take their next step."""
        now_s = turn.now.mono_s
        if self._map_version != self._map.version:
            self._map_version, self._ask_again_s = self._map.version, 0.0
            wanted = (
                replica
                for replica in self._local.replicas.values()
                if self.is_first(replica.shard) and not self.may_decide(replica)
            )
            self._campaigns = {
                replica.shard: self._campaigns.get(replica.shard) or Campaign(next(self._numbers), {})
                for replica in wanted
            }
        if not self._campaigns or now_s < self._review_s:
            return
        self._review_s, members = now_s + REVIEW_S, self._candidates.expected_data_members()
        if won := [replica for shard in self._campaigns if (replica := self._won(shard, members))]:
            for replica in won:
                del self._campaigns[replica.shard]
            kept = {claim for claim in self._claims if claim[0] in self._local.replicas}
            self._save(turn, kept | set(map(self._claim_for, won)))
        if now_s >= self._ask_again_s:
            self._ask_again_s = now_s + ASK_AGAIN_S
            for node in members:
                self._ask(turn, node)

    def on_claim(self, turn: Turn, link: LinkId, claim: ClaimShards) -> None:
        """Give up the shards whose first replica this node is not, according to its own copy of the assignment."""
        given = [(shard, number) for shard, number in claim.shards if not self.is_first(shard)]
        if not given:
            return
        for shard, _ in given:
            self._campaigns.pop(shard, None)
        self._map_version = -1
        shards = dict(given)
        self._save(turn, {held for held in self._claims if held[0] not in shards})
        turn.send_after_commit((link,), ShardsGivenUp([(*item, self._heads_of(item[0])) for item in given]))

    def on_given_up(self, sender: NodeId, message: ShardsGivenUp) -> None:
        self._review_s = 0.0
        if len(message.shards) == SHARD_CLAIMS_MAX:
            self._ask_again_s = 0.0
        for shard, number, heads in message.shards:
            if (campaign := self._campaigns.get(shard)) is not None and campaign.number == number:
                campaign.consents[sender] = heads

    def on_commit_failed(self) -> None:
        """Keep only the claims that are both on disk and not given up."""
        self._claims &= self._load()
        self._is_stored, self._map_version = False, -1

    def _ask(self, turn: Turn, node: NodeId) -> None:
        if self._candidates.is_reachable(node, turn.now.mono_s):
            shards = [
                (shard, campaign.number)
                for shard, campaign in self._campaigns.items()
                if node not in campaign.consents
            ]
            if shards:
                self._candidates.send(turn, (node,), ClaimShards(shards[:SHARD_CLAIMS_MAX]))

    def _won(self, shard: ShardId, members: list[NodeId]) -> ShardReplica | None:
        """Return the local replica of a shard if all members have consented, and it has their writes."""
        replica, consents = self._local.ready(shard), self._campaigns[shard].consents
        has_all = replica and all(
            node in consents and has_reached(replica, consents[node]) for node in members
        )
        return replica if has_all else None

    def _heads_of(self, shard: ShardId) -> list[Head]:
        replica = self._local.replicas.get(shard)
        if replica is None or replica.state is ReplicaState.FILLING or replica.is_withheld:
            return []
        return as_truncated_heads(replica.components.replica.versions.staged_heads())

    def _claim_for(self, replica: ShardReplica) -> Claim:
        return replica.shard, replica.row.number, self._candidates.me.store

    def _save(self, turn: Turn, claims: set[Claim]) -> None:
        if claims != self._claims or not self._is_stored:
            self._claims, self._is_stored = claims, True
            turn.stage(MetaRow(CLAIMS_META_KEY, msgspec.msgpack.encode(sorted(claims))))

    def _load(self) -> set[Claim]:
        row = self._store.get_meta(CLAIMS_META_KEY)
        return msgspec.msgpack.decode(row, type=set[Claim]) if row else set()
