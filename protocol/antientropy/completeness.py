"""Derives from evidence how complete a store is. Every claim about the store reads the result.

The evidence is the stored cause of a first sync (recovery/first_sync.py), the corrupt and lost rows, the condition of
the disk, and the heads that connected peers have announced.

Under continuous writes a store always lacks something, so lag is measured against a fixed sample of the announced
heads. A store falls behind when it has not reached a sample after `Config.behind_s`, and is current again when it
reaches one in half of that time. A steady lag near the limit therefore does not make the state flap.
"""

from collections.abc import Mapping
from math import inf

from ..config import Config
from ..core.completeness import Completeness
from ..core.component import Component
from ..core.disk import DiskView
from ..core.effects import Synced
from ..core.turn import Turn
from ..links.peer import PeerLink
from ..membership.cluster_view import ClusterView
from ..recovery.first_sync import FirstSync
from ..replica.replica import Replica
from ..replica.store import Origin, Store
from ..types import FullKey, LinkId, NodeId
from .divergence import DivergenceDetector
from .receiver import SyncReceiver

LOST_KEYS_CHECK_S = 1.0
WAKING_REASON = "its machine was suspended, and it has not yet compared with another member"


class CompletenessTracker(Component):
    """Holds the `Completeness` of one store. `links` are its links to the peers that it can sync from."""

    deadline_s = inf

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        first_sync: FirstSync,
        sync: SyncReceiver,
        divergence: DivergenceDetector,
        cluster: ClusterView,
        links: Mapping[LinkId, PeerLink],
        disk: DiskView,
    ) -> None:
        self._behind_s = config.behind_s
        self._store = store
        self._lost = replica.lost_keys
        self._damaged = replica.damaged
        self._first_sync = first_sync
        self._sync = sync
        self._cluster = cluster
        self._links = links
        self._disk = disk
        self._head_of = replica.versions.checkpoints.head_of
        self._divergence, self._vanished = divergence, replica.lost_keys.vanished_rows
        self._completeness = replica.completeness
        self._started_s = inf
        self._is_starting = True
        self._has_slept = False
        """Whether the machine was suspended, and the store has not synced from any peer since."""
        self._has_started_alone = False
        """Whether the store stopped waiting for a peer at its start, and has not synced from any peer since."""
        self._uncompared: set[NodeId] = set()
        """The peers that connected at the start, and have not been synced from. Their writes get no grace period."""
        self._sample: dict[Origin, int] = {}
        self._sampled_s = self._check_lost_at_s = 0.0
        self._is_lagging = False

    @property
    def state(self) -> Completeness:
        if (best := self._completeness.best_state) is not Completeness.CURRENT:
            return best
        has_damaged_keys = (self._store.corrupt_keys or self._lost.keys) and self.damaged_keys
        if has_damaged_keys or self._disk.state.has_lost_commits or self.awaits_refetch:
            return Completeness.DAMAGED
        return Completeness.BEHIND if self.lag_reason else Completeness.CURRENT

    @property
    def lag_reason(self) -> str:
        """Why a store that has had its first sync is behind, or an empty string if it is not."""
        if reason := self._disk.state.unwritable_reason:
            return reason
        if self._is_lagging or (self._uncompared and self._lacks_from_uncompared()):
            return "it has not yet received writes that other members have"
        if self.is_waking or (self._has_slept and self._links):
            return WAKING_REASON
        if self._is_starting or (self._has_started_alone and self._reaches_holder()):
            return "it has just started, and has not yet compared with another member"
        return ""

    def _reaches_holder(self) -> bool:
        """Return whether a member that holds this store is alive. The store may not have a link to it yet."""
        cluster = self._cluster
        return any(
            cluster.is_alive(node) and not cluster.is_witness(node) for node in cluster.remaining_peers()
        )

    @property
    def is_waking(self) -> bool:
        """Whether the store awaits its first sync after a suspend of the machine, for at most `Config.behind_s`."""
        return self._has_slept and self._is_starting

    @property
    def awaits_peer(self) -> bool:
        """Whether other nodes hold this store, and it has synced from none since the start or the last suspend."""
        return (self._has_started_alone or self._has_slept) and not self._cluster.is_only_holder()

    @property
    def awaits_refetch(self) -> bool:
        """Whether rows are gone from the disk without a trace of their keys, and a peer may yet supply them."""
        return self._divergence.is_suspect and bool(self._links)

    @property
    def damaged_keys(self) -> set[FullKey]:
        """The corrupt and lost keys that no operator has acknowledged."""
        return (self._store.corrupt_keys | self._lost.keys) - self._lost.acknowledged

    def awaited_members(self) -> set[NodeId] | None:
        """Return the members that a copy has yet to compare with, or None if it cannot know who they are."""
        holders = self._cluster.possible_holders()
        return None if holders is None else holders - self._sync.peers.compared.keys()

    def acknowledge_damage(self, turn: Turn) -> None:
        """Accept the present corrupt and lost rows, so that they no longer make the store count as damaged."""
        self._lost.acknowledge(turn, self._store.corrupt_keys)
        self._vanished.clear(turn)

    def restart(self, turn: Turn) -> None:
        """Count the store as behind until it has compared again, because it has ignored its peers for a while."""
        self._started_s, self._is_starting = turn.now.mono_s, True

    def on_wake(self, turn: Turn) -> None:
        """Discard the evidence from before a suspend of the machine. All links have been closed."""
        self.restart(turn)
        self._has_slept = not self._cluster.is_only_holder()
        self._sync.discard_comparisons()

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        has_synced = self._first_sync.has_synced_this_run and not self._has_slept
        if not has_synced or turn.now.mono_s < self._started_s + self._behind_s:
            self._uncompared.add(link.peer)

    def on_peer_lost(self, turn: Turn, node: NodeId) -> None:
        self._uncompared.discard(node)

    def tick(self, turn: Turn) -> None:
        now_s = turn.now.mono_s
        self._started_s = min(self._started_s, now_s)
        if self._completeness.best_state is Completeness.COPIED:
            self._complete_copy(turn)
        self._damaged.note_found()
        if self._damaged.parked and not self._disk.state.unwritable_reason:
            self._damaged.release(turn)
        if self._lost.keys and now_s >= self._check_lost_at_s:
            self._check_lost_at_s = now_s + LOST_KEYS_CHECK_S
            self._lost.remove_arrived(turn)
        if self._vanished.has_any and not (self._first_sync.is_pending or self._cluster.possible_holders()):
            self._vanished.clear(turn)
        self._update(now_s)

    def end_turn(self, turn: Turn) -> None:
        # Only a change for the better cannot wait for a tick.
        awaits_comparison = self._uncompared or self._has_slept or (self._has_started_alone and self._links)
        if self._is_starting or self._is_lagging or awaits_comparison:
            self._update(turn.now.mono_s)

    def _complete_copy(self, turn: Turn) -> None:
        """End the first sync of a copy that has compared with every member, as in a wholly restored cluster."""
        if self.awaited_members() != set() or self._sync.is_storing:
            return
        has_deferred = not self._sync.peers.compared.keys() <= self._sync.pulls.completed.keys()
        if self._first_sync.complete(turn, has_deferred=has_deferred) and self._sync.peers.compared:
            turn.emit_after_commit(Synced(min(self._sync.peers.compared), 0, is_source_complete=False))

    def _update(self, now_s: float) -> None:
        awaits_comparison = self._uncompared or self._has_slept or self._has_started_alone
        if awaits_comparison and not self._sync.is_storing:
            compared = self._sync.peers.compared
            self._uncompared -= compared.keys()
            self._has_slept &= not compared
            self._has_started_alone &= not compared
        if self._uncompared and now_s >= self._started_s + self._behind_s:
            # Gossip may have supplied everything before a failed session is retried.
            announced = self._uncompared & self._sync.peer_heads.keys()
            self._uncompared -= {node for node in announced if not self._sync.lag(node).behind}
        alone_at_s = self._started_s + self._behind_s
        if self._is_starting and self._started_s < inf:
            self._is_starting = not self._has_compared(is_late=now_s >= alone_at_s)
            self._has_started_alone = not (self._sync.peers.compared or self._cluster.is_only_holder())
        self._measure_lag(now_s)
        due_s = (
            alone_at_s if self._is_starting else inf,
            self._sampled_s + self._behind_s if self._sample else inf,
        )
        self.deadline_s = min((deadline_s for deadline_s in due_s if deadline_s > now_s), default=inf)

    def _has_compared(self, *, is_late: bool) -> bool:
        """Return whether the store has synced with a peer since it started, or has found none to sync with."""
        if self._has_slept:
            return is_late
        if self._links:
            return self._first_sync.has_synced_this_run and (is_late or bool(self._sync.pulls.completed))
        return is_late or self._cluster.is_only_holder()

    def _measure_lag(self, now_s: float) -> None:
        age_s = now_s - self._sampled_s
        if any(self._lacks(*sampled) for sampled in self._sample.items()):
            self._is_lagging |= age_s >= self._behind_s
            return
        announced = self._sync.missing_heads.items()
        self._sample = {origin: head.head for origin, head in announced if self._lacks(origin, head.head)}
        self._sampled_s = now_s
        self._is_lagging &= bool(self._sample) and age_s > self._behind_s / 2

    def _lacks(self, origin: Origin, head: int) -> bool:
        """Return whether this store lacks writes that a connected peer holds and is able to send."""
        return self._head_of(origin) < head and any(
            link.peer not in self._sync.pulls.damaged
            and self._sync.peer_heads.head(link.peer, origin) >= head
            for link in self._links.values()
        )

    def _lacks_from_uncompared(self) -> bool:
        return any(self._sync.lag(node).behind for node in self._uncompared)
