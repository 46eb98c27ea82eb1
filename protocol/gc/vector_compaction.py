"""Compacts the version vector by writing a checkpoint (see replica/vector_checkpoints.py).

A checkpoint is written when enough origins are *closed*: their nodes are gone, or write under later lineages. Any
node may write it, so each waits for a random delay, during which the first node's checkpoint usually arrives. Two
concurrent checkpoints do no harm, and the next one lists both.

While any member lacks protocol version 5, version vectors list every origin, which limits how many nodes may start
writing.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from ..antientropy.write_readiness import Readiness
from ..config import Config
from ..core.component import Component
from ..core.turn import Turn
from ..errors import CloseReason, RequestError
from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..limits import CHECKPOINT_HEADS_MAX, ORIGINS_KNOWN_MAX, ORIGINS_MAX, ORIGINS_SPARE
from ..membership.cluster_view import ClusterView
from ..replica import vector_checkpoints
from ..replica.replica import Replica
from ..replica.store import Origin
from ..types import LinkId
from ..versions import CHECKPOINTS_SINCE

if TYPE_CHECKING:
    from random import Random

    from ..links.peer import PeerLink

CHECK_INTERVAL_S = 1.0
JITTER_PER_MEMBER_S = 2.0
"""The random delay before writing a checkpoint is at most this long per member, so the first member acts within
about this time.
"""

TOO_MANY_ORIGINS = RequestError(
    "unavailable",
    f"nothing was written: {ORIGINS_KNOWN_MAX} nodes have written in this cluster, "
    "which is the limit, and this node is not one of them",
    "write through a member that has written before; or take a backup, and restore it into a new cluster",
)
COMPACTION_PENDING = RequestError(
    "overloaded",
    "nothing was written: too many nodes have recently made their first write",
    "try again in a moment",
    True,
)


class VectorCompactor(Component):
    """Writes vector checkpoints, and rejects a node's first write if the version vector is full."""

    def __init__(
        self,
        config: Config,
        replica: Replica,
        rng: Random,
        cluster: ClusterView,
        readiness: Readiness,
    ) -> None:
        self._config = config
        self._replica = replica
        self._rng = rng
        self._cluster = cluster
        self._readiness = readiness
        self._outdated_links: dict[LinkId, None] = {}
        """The links to peers that do not support vector checkpoints.

        They are tracked separately because a link comes up before the peer's member record arrives.
        """
        self._next_check_s, self._due_s = 0.0, inf
        self._update_enabled()

    def check_first_write(self) -> RequestError | None:
        """Return an error if this node's origin is new and does not fit in the version vector, else None."""
        replica = self._replica
        if replica.origin in replica.versions.staged_coverage:
            return None
        if len(replica.versions.staged_coverage) >= ORIGINS_KNOWN_MAX - ORIGINS_SPARE:
            return TOO_MANY_ORIGINS
        if len(replica.versions.checkpoints.heads) < ORIGINS_MAX - ORIGINS_SPARE:
            return None
        if not (names := ", ".join(self._cluster.members_below(CHECKPOINTS_SINCE))):
            return COMPACTION_PENDING
        text = (
            f"nothing was written: the older peernode version on {names} cannot track any more writing nodes"
        )
        return RequestError(
            "unavailable", text, "upgrade all members, or write through one that has written before"
        )

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        if link.established.version < CHECKPOINTS_SINCE:
            self._outdated_links[link.id] = None
            self._update_enabled()
            self._close_outdated_links(turn)

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._outdated_links.pop(link.id, None)

    def tick(self, turn: Turn) -> None:
        now_s, heads = turn.now.mono_s, self._replica.versions.checkpoints.heads
        if (
            now_s < self._next_check_s
            or len(self._replica.versions.vector) < self._config.checkpoint_origins_min
        ):
            return
        self._next_check_s = now_s + CHECK_INTERVAL_S
        self._update_enabled()
        self._close_outdated_links(turn)
        closed = self._closed_origins() if self._replica.versions.checkpoints.is_enabled else []
        if len(closed) < self._config.checkpoint_origins_min:
            self._due_s = inf
            return
        if self._due_s == inf:
            self._due_s = now_s + self._rng.uniform(
                0, JITTER_PER_MEMBER_S * (1 + self._cluster.expected_count())
            )
        if (now_s >= self._due_s or len(heads) > ORIGINS_MAX // 2) and self._readiness.may_compact_vector(
            turn
        ):
            self._due_s = inf
            self._write_checkpoints(turn, closed)

    def _update_enabled(self) -> None:
        all_support = not self._outdated_links and not self._cluster.members_below(CHECKPOINTS_SINCE)
        self._replica.versions.checkpoints.is_enabled = (
            all_support or len(self._replica.versions.staged_coverage) > ORIGINS_MAX
        )

    def _close_outdated_links(self, turn: Turn) -> None:
        if not self._replica.versions.checkpoints.is_enabled:
            return
        for link in self._outdated_links:
            text = (
                f"more than {ORIGINS_MAX} nodes have written in this cluster: "
                f"upgrade to protocol {CHECKPOINTS_SINCE}"
            )
            turn.close_link(link, CloseReason.UNSUPPORTED_VERSION, text)

    def _closed_origins(self) -> list[Origin]:
        """Return the origins that have stopped writing and whose current head is in no checkpoint."""
        origins = sorted(
            origin
            for origin in self._replica.versions.checkpoints.heads
            if not vector_checkpoints.is_checkpoint(origin)
        )
        latest = {
            node: lineage for node, lineage in origins if self._cluster.may_be_writing((node, lineage))
        } | dict([self._replica.origin])
        return [(node, lineage) for node, lineage in origins if latest.get(node) != lineage]

    def _write_checkpoints(self, turn: Turn, closed: list[Origin]) -> None:
        heads = self._replica.versions.checkpoints.heads
        origins = [*filter(vector_checkpoints.is_checkpoint, heads), *closed]
        previous: dict[Origin, int] = {}
        for start in range(0, len(origins), CHECKPOINT_HEADS_MAX):
            name, key, value = vector_checkpoints.encode(
                previous | {origin: heads[origin] for origin in origins[start : start + CHECKPOINT_HEADS_MAX]}
            )
            if not self._replica.is_staged((SYSTEM_KEYSPACE, key)):
                self._replica.put(turn, (SYSTEM_KEYSPACE, key), value, 0)
            previous = {name: 1}
