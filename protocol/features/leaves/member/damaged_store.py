"""What a member tells its leaves about the damage of its store, so that it can go on serving the intact rows.

A leaf treats a missing row as deleted. Each page of rows therefore lists its unreadable rows, and sets `is_doubtful`
while the member may have lost rows whose keys it does not know. leaf/comparison.py has the leaf's side.

A damaged member turns each leaf away once if another member is alive.
"""

from msgspec.structs import replace

from ....core.completeness import Completeness
from ....core.stored_state import StoredState
from ....core.turn import Turn
from ....keyspaces.definitions import SYSTEM_KEYSPACE
from ....store_wiring import StoreComponents
from ....types import NodeId
from ..messages import DamagedRow, Page, Position, Pull
from ..ranges import is_local_key
from ..rows import HIDDEN_KEYSPACES, full_key_at
from .receipts import RECEIPT_PREFIX

LOSS_META_KEY = "leaf_loss"


class StoreDamage:
    """Tells a member's leaves which of its rows are corrupt or lost, so that they do not take those for deleted."""

    def __init__(self, root: StoreComponents) -> None:
        self._root = root
        self._store = root.store
        self._lost = root.replica.lost_keys
        self._turned_away: set[NodeId] = set()
        self._announced = 0, 0, False, False
        self.stored = StoredState(LOSS_META_KEY)
        (self._lost_ms,) = StoredState.decode(root.store.get_meta(LOSS_META_KEY), list[int]) or [0]
        self._signs = 0

    def note_loss(self, turn: Turn) -> None:
        """Record when this member last found damage, for the leaves that reconnect after it was resolved."""
        disk = self._root.disk.state
        signs = len(self._store.corrupt_keys) + self._lost.vanished_rows.has_any + disk.has_lost_commits
        if signs > self._signs:
            self._lost_ms, self.stored.is_outdated = self._root.time.time_ms(turn.now), True
        self._signs = signs
        if self.stored.is_outdated and not disk.unwritable_reason:
            self.stored.stage(turn, [self._lost_ms])

    @property
    def is_doubtful(self) -> bool:
        """Whether this member's store may have lost rows without knowing their keys."""
        root, lost = self._root, self._lost
        has_vanished = lost.vanished_rows.has_any or root.completeness.awaits_refetch
        has_unnamed = lost.has_more or any(keyspace in HIDDEN_KEYSPACES for keyspace, _ in lost.keys)
        return has_vanished or has_unnamed or root.disk.state.has_lost_commits

    @property
    def _wants_rows(self) -> bool:
        """Whether leaves should upload their copies of corrupt rows now.

        They must wait until the integrity scan (scrub) has counted those rows, or it would report a loss.
        """
        return bool(self._store.corrupt_keys) and self._root.scrubber.is_at_rest

    def has_changed(self) -> bool:
        """Return whether the damage that leaves are told about has changed since the last call."""
        corrupt = self._store.corrupt_keys
        earlier = self._announced
        self._announced = len(corrupt), len(self._lost.keys), self._wants_rows, self.is_doubtful
        return self._announced != earlier

    def turns_away(self, client: NodeId) -> bool:
        """Return whether this damaged member should send a leaf to another member.

        Each leaf is turned away only once, because it may reach no other.
        """
        cluster = self._root.cluster
        if self._root.completeness.state is not Completeness.DAMAGED and not self.is_doubtful:
            self._turned_away.clear()
        elif client not in self._turned_away and any(map(cluster.is_alive, cluster.data_peers())):
            self._turned_away.add(client)
            return True
        return False

    def has_lost_receipt(self, client: NodeId) -> bool:
        """Return whether this member's record of a leaf's upload progress is corrupt, and is the only copy."""
        own_key = SYSTEM_KEYSPACE, RECEIPT_PREFIX + client + self._root.replica.origin[0]
        return own_key in self._store.corrupt_keys and self._root.cluster.is_only_holder()

    def marked(self, page: Page, pull: Pull) -> Page:
        """Return a page of rows for a leaf, with notes on the corrupt and lost rows that it omits."""
        damaged = [self._describe(pull.keyspace, row.position) for row in page.damaged]
        lost = self._lost.between(pull.keyspace, pull.prefix, pull.after[0], page.until and page.until[0])
        lost = [
            key for key in lost if self._root.replica.newest((pull.keyspace, key)) is None
        ]  # others are sent
        damaged += [
            DamagedRow((key, 0, b"")) for key in sorted(lost) if not is_local_key((pull.keyspace, key))
        ]
        page = replace(page, damaged=damaged, wants_damaged=bool(damaged) and self._wants_rows)
        if not (self.is_doubtful or self._lost_ms):
            return page
        horizons = map(self._root.replica.horizons.by_keyspace.get, (pull.keyspace, *HIDDEN_KEYSPACES))
        purged_ms = max([0, *(horizon.dead_since_ms for horizon in horizons if horizon)])
        return replace(page, is_doubtful=self.is_doubtful, purged_ms=purged_ms, lost_ms=self._lost_ms)

    def _describe(self, keyspace: int, position: Position) -> DamagedRow:
        version = self._store.version_of(*full_key_at(keyspace, position))
        return DamagedRow(position, version and version[1:])
