"""Queues rows for upload again: those that the members have lost, and refused writes that they may now accept.

The leaf uploads lost rows as its own, as far as it may write their keys. Two things show a loss: the leaf has more
writes of a departed writer than the members have, or a member's record of the leaf's uploads (member/receipts.py) has
gone back.
"""

from collections import defaultdict
from collections.abc import Mapping
from itertools import islice

from ....clock import AHEAD_MAX_MS, COUNTER_BITS
from ....core.rows import Entry
from ....core.turn import Turn
from ....keyspaces.definitions import COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE
from ....replica.store import Origin
from ....store_wiring import StoreComponents
from ....types import FullKey, NodeId
from ..bridge_values import is_bridge_write
from ..messages import Row
from ..ranges import is_within
from ..rows import is_later, owner_of, values_of
from .mirror import Mirror
from .refused import Refusal
from .refused_views import fingerprint, views_of

STEP_ROWS = 1024
RETRY_INTERVAL_S = 3600.0
"""The shortest interval at which a leaf retries the writes that were refused although its user may write their keys.

Such a retry happens only on a new link.
"""
RESTORED_TTL_ERROR_MS = 60_000
"""How far two expiry times may differ and still count as equal after a backup was restored.

A restore shifts expiry times, because it sends the remaining TTL.
"""


class Resupply:
    """Queues a leaf's rows for upload again, in small steps: those that the members have lost, and refused writes."""

    def __init__(self, root: StoreComponents, mirror: Mirror) -> None:
        self._root = root
        self._mirror = mirror
        self._outbox = mirror.outbox
        self._state = mirror.state
        self._supplied: dict[Origin, int] = {}
        self._horizons: Mapping[int, int] = {}
        self._reviewed_until: bytes | None = None
        self._retries_all, self._retry_all_at_s = False, 0.0

    def begin(self, turn: Turn, horizons: Mapping[int, int]) -> None:
        """Restart the search for rows to upload again, because the leaf has a new link.

        `horizons` has the member's newest purged delete by keyspace.
        """
        self._horizons, self._retries_all = horizons, turn.now.mono_s >= self._retry_all_at_s
        self.restart()

    def restart(self) -> None:
        needs_review = self._mirror.refused.may_have_records or self._state.is_moving  # a move will add some
        self._supplied, self._reviewed_until = {}, b"" if needs_review else None

    @property
    def lost_origin(self) -> Origin | None:
        """A writer whose last writes the members may have lost, and whose rows this leaf has yet to examine."""
        return next(
            (origin for origin, last in self._lost_until().items() if self._examined(origin) < last), None
        )

    @property
    def is_review_due(self) -> bool:
        """Whether refused writes wait to be retried or discarded, now that the leaf has all of the member's rows."""
        is_filled = all(is_within(span, self._state.filled) for span in self._mirror.ranges.spans)
        return self._reviewed_until is not None and is_filled and not self._state.is_erasing

    def supply_step(self, turn: Turn, origin: Origin) -> None:
        """Queue the next batch of a writer's lost rows for upload, as far as this leaf may write them."""
        rows = list(islice(self._root.store.by_origin(origin, self._examined(origin), corrupt=[]), STEP_ROWS))
        owners: dict[FullKey, FullKey | None] = {}
        for entry in filter(self._root.replica.is_newest, rows):
            is_named = entry.value is not None or entry.keyspace not in (COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE)
            owner = self._outbox.find_owner(entry, owners, self._mirror.ranges) if is_named else None
            is_stranded = self._outbox.stranded.includes(entry)
            if owner is not None and not is_stranded and self._mirror.may_supply(owner, entry):
                self._outbox.requeue(turn, entry, is_unseen=True)
        self._supplied[origin] = rows[-1].seq if rows else self._lost_until()[origin]
        if self._state.rolled_back and self.lost_origin is None:
            self._state.rolled_back, self._mirror.stored.is_outdated = b"", True

    def repeat(self, turn: Turn, rows: list[Entry], time_ms: int) -> list[FullKey]:
        """Queue rows for upload that the members may already have received, unless that could undo a later change.

        A write that is older than the newest purged tombstone could undo a delete. A write with a future timestamp
        would get a new one, and could then undo later writes. Such rows are kept as refused writes until the member's
        rows show whether it has received them, unless a `files` or `sql` command still has their data on disk.
        Returns the keys of the rows that were set aside, which must be fetched again.
        """
        doubtful, of_bridges = defaultdict[FullKey, list[Entry]](list), set[FullKey]()
        for row in rows:
            is_old = row.value is not None and row.hlc <= self._horizons.get(row.keyspace, 0)
            if (
                not is_old
                and row.hlc <= max(time_ms, self._mirror.member_highest_ms) + AHEAD_MAX_MS << COUNTER_BITS
            ):
                self._outbox.requeue(turn, row, is_unseen=True)
            elif (owner := owner_of(row)) is not None:
                doubtful[owner].append(row)
                if is_old and any(is_bridge_write(owner[1], value) for value in values_of(row)):
                    of_bridges.add(owner)
        owners = [
            full_key
            for full_key in doubtful
            if full_key not in of_bridges and not self._outbox.has_waiting_rows(full_key)
        ]
        for owner in owners:
            self._mirror.doubt(turn, owner, doubtful[owner])
        self.restart()
        return owners

    def review_step(self, turn: Turn) -> None:
        """Retry the next batch of refused writes.

        Those from the leaf's previous cluster or user are forgotten if this cluster has the same value.
        """
        refused, time_ms = self._mirror.refused, self._root.time.time_ms(turn.now)
        refusals, self._reviewed_until = refused.after(turn, self._reviewed_until or b"")
        for refusal in refusals:
            if refusal.state and self._mirror.ranges.may_read(refusal.owner):
                if self._is_in_cluster(turn, refusal, time_ms):
                    refused.remove(turn, refusal)
            elif refusal.is_doubtful and self._is_superseded(refusal):
                refused.remove(turn, refusal)
            elif self._may_retry(refusal):
                refused.retry(turn, refusal)
        if self._reviewed_until is None:
            if self._retries_all:
                self._retry_all_at_s = turn.now.mono_s + RETRY_INTERVAL_S
            self._mirror.stored.is_outdated |= self._state.is_regranted
            self._state.is_regranted = False

    def _is_in_cluster(self, turn: Turn, refusal: Refusal, time_ms: int) -> bool:
        """Return whether a key from the leaf's previous cluster or user has the same value and expiry time now."""
        rows = self._outbox.rows_of(refusal.owner)
        expires_ms = views_of(self._root, turn, rows, [])[0].expires_ms if rows else 0
        is_same_ttl = abs(expires_ms - refusal.expires_ms) <= RESTORED_TTL_ERROR_MS
        return is_same_ttl and refusal.state == fingerprint(self._root, rows, time_ms)

    def _is_superseded(self, refusal: Refusal) -> bool:
        """Return whether the member has each row of a refused write, or a later one."""
        pairs = ((row.entry, self._root.replica.newest(row.full_key)) for row in refusal.rows)
        return all(current is not None and not is_later(entry, current) for entry, current in pairs)

    def _lost_until(self) -> Mapping[Origin, int]:
        if not (member := NodeId(self._state.rolled_back)):
            return self._outbox.ended_heads
        held = self._root.replica.versions.max_seqs_of(member)
        return {**self._outbox.ended_heads, **{(member, lineage): seq for lineage, seq in held}}

    def _examined(self, origin: Origin) -> int:
        seen = 0 if origin[0] == self._state.rolled_back else self._outbox.member_heads.get(origin, 0)
        return max(self._supplied.get(origin, 0), seen)

    def _may_retry(self, refusal: Refusal) -> bool:
        """Return whether a refused write should be uploaded again now.

        One that is older than the member's newest purged tombstone is not, because it could undo that delete. The
        timestamp of a doubtful row does not show its age, so any purged delete may be the reason for its absence.
        """
        is_due = self._state.is_regranted or self._retries_all
        is_granted = refusal.enrollment == self._state.enrollment and self._mirror.ranges.may_write(
            refusal.owner
        )
        is_recent = not any(self._may_be_purged(refusal, row) for row in refusal.rows)
        # Increments would count nowhere without their counter.
        has_key = any(not row.hidden_keyspace for row in refusal.rows) or not refusal.increments
        return (
            is_due and is_granted and is_recent and (has_key or self._root.replica.exists(refusal.owner, 0))
        )

    def _may_be_purged(self, refusal: Refusal, row: Row) -> bool:
        horizon = self._horizons.get(row.full_key[0], 0)
        is_missing = refusal.is_doubtful and self._root.replica.newest(row.full_key) is None
        return horizon >= row.hlc or (horizon > 0 and is_missing)
