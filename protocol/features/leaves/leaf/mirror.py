"""A leaf's replica of its granted keys: applies a member's rows, and erases the rows that are no longer granted."""

from collections import defaultdict
from collections.abc import Callable
from itertools import islice

import msgspec

from ....collections.layout import is_header
from ....core.rows import Entry
from ....core.stored_state import StoredState
from ....core.turn import Turn
from ....keyspaces import definitions
from ....keyspaces.definitions import COUNTERS_KEYSPACE, SYSTEM_KEYSPACE, define
from ....keyspaces.policies import LWW
from ....kv.counters.layout import COUNTER_PREFIX_BYTES, generation_of
from ....kv.counters.sums import SEQ_BYTES
from ....kv.write_validation import record_keyspace_name
from ....replica.custody import Custody
from ....store_wiring import StoreComponents
from ....types import FullKey
from ..bridge_values import bridge_objection
from ..messages import Opened, Range, Row
from ..ranges import Ranges, is_local_key, is_within
from ..rows import HIDDEN_KEYSPACES, content, is_later, owner_of, values_of
from .connection import Connection
from .outbox import Dot, Outbox
from .refused import RefusedWrites

MIRROR_META_KEY = "leaf"
ERASE_STEP_ROWS = 1024


class MirrorState(msgspec.Struct):
    """The persistent state of a leaf: its grants and the progress of its replication.

    `names` has the name of every keyspace that was ever granted, by id.
    """

    user: str = ""
    ranges: list[Range] = []
    unreplicated: list[str] = []
    names: dict[int, str] = {}
    filled: list[FullKey] = []
    half_synced: set[int] = set()
    is_erasing: bool = False
    reached: Dot = (0, 0)
    """The (writer id, sequence number) of this leaf's last write that the most recent member had accepted.

    While there is no link, it tells which rows wait for upload and so must not be purged.
    """
    refusal: str = ""
    """The reason for the most recent move of a write to `REFUSED_KEYSPACE`."""
    cluster: bytes = b""
    member: bytes = b""
    """The member that has confirmed the uploads up to `reached`."""
    rolled_back: bytes = b""
    """The id of a member that has lost uploads that it had confirmed, or empty.

    Such a member runs on an older copy of its disk, and its version vector may claim writes that it no longer has.
    The id is cleared once this leaf has queued that member's writes for upload again.
    """
    is_moving: bool = False
    """Whether the stored rows are being erased because they stem from another cluster or user."""
    was_writable: list[FullKey] = []
    """The (keyspace, prefix) pairs that the user could write before losing the grants whose keys are being erased."""
    is_regranted: bool = False
    """Whether the leaf has gained write access to more keys, and has yet to requeue its refused writes for upload.

    Clients must not write until those are queued.
    """

    @property
    def enrollment(self) -> bytes:
        return self.cluster + self.user.encode()


class LeafCustody(Custody):
    """Tells a leaf's store which keys only the members may repair or clean up: the granted ones.

    `mirror` is a function, because the `Mirror` is constructed after the replica.
    """

    def __init__(self, mirror: Callable[[], Mirror]) -> None:
        self._mirror = mirror

    def is_mirrored(self, full_key: FullKey) -> bool:
        return self._mirror().is_mirrored(full_key)

    def must_keep(self, entry: Entry) -> bool:
        return self._mirror().must_keep(entry)


class Mirror:
    """A leaf's replica of its granted keys.

    It applies a member's rows, sets refused writes aside, and erases what is no longer granted.
    """

    def __init__(self, root: StoreComponents) -> None:
        self._root = root
        self._replica = root.replica
        self._store = root.store
        self._me = root.replica.origin[0]
        (self.state,) = StoredState.decode(root.store.get_meta(MIRROR_META_KEY), list[MirrorState]) or [
            MirrorState()
        ]
        self.stored = StoredState(MIRROR_META_KEY)
        self.ranges = Ranges(self.state.ranges)
        self.outbox = Outbox(root.replica, root.store, root.clock, self.holds)
        self.outbox.resume_at(self.state.reached)
        self.refused = RefusedWrites(root, self.outbox, self.state.names)
        self.differs = False
        """Set when the leaf's rows are known to differ from the member's, until a new comparison begins."""
        self.is_ahead = False
        """Set instead of `differs` if the leaf keeps a row of another member, which this one has yet to receive."""
        self.member_highest_ms = 0
        """The time of the member's highest timestamp, or else its cluster time, as of its last response."""
        self.changed: set[int] = set()
        """The keyspaces in which rows were replaced or dropped since `Uplink` last cleared this set."""
        self.erased_until: FullKey = (SYSTEM_KEYSPACE, b"")

    def on_commit_failed(self) -> None:
        """After a failed commit, restart the erasing of ungranted keys and the retry of refused writes.

        The lost commit may have recorded that work as finished.
        """
        self.erased_until = (SYSTEM_KEYSPACE, b"")
        for durable in StoredState.decode(self._store.get_meta(MIRROR_META_KEY), list[MirrorState]):
            self.state.is_erasing |= durable.is_erasing
            self.state.is_moving |= durable.is_moving
            self.state.is_regranted |= durable.is_regranted
            self.state.rolled_back = self.state.rolled_back or durable.rolled_back

    def is_mirrored(self, full_key: FullKey) -> bool:
        """Return whether a user key is replicated from the members, so that only they may repair it."""
        return full_key[0] in self.state.names and not is_local_key(full_key)

    def holds(self, entry: Entry) -> bool:
        """Return whether an entry or internal row belongs to a key that is replicated from the members."""
        if (owner := owner_of(entry)) is not None:
            return self.is_mirrored(owner)
        return entry.keyspace != COUNTERS_KEYSPACE and int.from_bytes(entry.key[:8]) in self.state.names

    def must_keep(self, entry: Entry) -> bool:
        """Return whether a deleted or expired entry must not be purged yet.

        That is so while it waits for upload, or has internal rows that only members may delete.
        """
        if self.outbox.is_waiting(entry):
            return True
        is_user_entry = self.is_mirrored((entry.keyspace, entry.key))
        return is_user_entry and any(row.value is not None for row in self.outbox.hidden_rows_of(entry))

    # Downloads

    def apply(self, turn: Turn, rows: list[Row]) -> None:
        for row in sorted(rows, key=lambda row: bool(row.hidden_keyspace)):
            if self.ranges.may_read(row.owner) and not self.state.is_moving:
                self._apply(turn, row)

    def _apply(self, turn: Turn, row: Row) -> None:
        """Apply a row from the member, which may also say that the member has no such entry.

        It replaces a local row that the member has seen. Any other local row is replaced only by a later write.
        """
        replica = self._replica
        entry = row.entry if row.seq else None
        local = self._replica.newest(row.full_key)
        if local is not None and entry is not None and content(entry) == content(local):
            return
        if local is not None and entry is not None and self._is_old_total(row.owner, entry, local):
            replica.put(turn, row.full_key, local.value, 0, above=entry.hlc)
        elif local is not None and not self._yields(row.owner, local, entry):
            if local.value is not None or row.value is not None:
                self._note_kept(local)
        elif entry is None:
            if local is not None:
                self._drop_absent(turn, row, local)
        elif local is not None and is_header(local) and entry.value is None and self._has_additions(local):
            self.differs = True  # the member restores the header when the additions arrive
        elif not row.hidden_keyspace or replica.newest(row.owner) is not None:
            if local is not None and local.node == self._me and not row.hidden_keyspace:
                # This leaf may have deleted the rows of the generation that has won.
                self.differs |= generation_of(local) > generation_of(entry)
            replica.put_mirrored(turn, entry, local, row.keyspace)
            self.changed.add(row.keyspace)

    def _note_kept(self, local: Entry) -> None:
        """Record why the leaf keeps a row that the member lacks, unless it only waits for upload."""
        if local.node != self._me and not self.outbox.is_lost(local):
            self.is_ahead = True
        elif not self.outbox.is_waiting(local):
            self.differs = True

    def _is_old_total(self, owner: FullKey, entry: Entry, local: Entry) -> bool:
        """Return whether `entry` would overwrite this leaf's running total for a counter with an earlier total.

        A member of version 1.0 that retracts its entries gives the earlier total a new timestamp, which may be later
        than that of the leaf's row.
        """
        is_own = local.key[COUNTER_PREFIX_BYTES:-SEQ_BYTES] == self._root.writer_id
        is_total = local.keyspace == COUNTERS_KEYSPACE and None not in (local.value, entry.value)
        return is_own and is_total and entry.value != local.value and self._yields(owner, local, entry)

    def _yields(self, owner: FullKey, local: Entry, entry: Entry | None) -> bool:
        return self._is_outdated(owner, local) or (entry is not None and is_later(entry, local))

    def _is_outdated(self, owner: FullKey, local: Entry) -> bool:
        """Return whether the member's state of a row replaces the leaf's row `local`, even if `local` is newer."""
        return self.outbox.is_seen(local) or (
            self.outbox.is_lost(local) and not self.may_supply(owner, local)
        )

    def may_supply(self, owner: FullKey, entry: Entry) -> bool:
        """Return whether this leaf would upload a member's row again if the members had lost it.

        That includes the tombstones of clients' deletes. Those of the internal rows of counters and concurrent
        versions stem from garbage collection, which the members repeat.
        """
        is_garbage = entry.value is None and (
            entry.keyspace == COUNTERS_KEYSPACE or self._replica.keyspaces.holds_siblings(owner[0])
        )
        if is_garbage or not self.is_mirrored(owner):
            return False
        if any(bridge_objection(owner[1], value, lambda _: True) for value in values_of(entry)):
            return False
        return self.ranges.may_write(owner) or is_within(owner, self.state.was_writable)

    def _has_additions(self, header: Entry) -> bool:
        rows = self.outbox.hidden_rows_of(header)
        return any(row.value is not None and self.outbox.is_waiting(row) for row in rows)

    def _drop_absent(self, turn: Turn, row: Row, local: Entry) -> None:
        outbox = self.outbox
        hidden = [] if row.hidden_keyspace else outbox.hidden_rows_of(local)
        if any(
            outbox.is_waiting(entry) or (entry.value is not None and not self._is_outdated(row.owner, entry))
            for entry in hidden
        ):
            self.differs = True
        else:
            self._drop(turn, row.keyspace, [local, *hidden])

    def drop_uploaded_after(self, turn: Turn, timestamp: int) -> list[FullKey]:
        """Drop the uploaded rows that are later than `timestamp`, and return their user keys.

        The member lacks such rows, or has given them new timestamps in version 1.0. If this leaf restamped them,
        they would replace what others have written since. The rows of a key that has unsent rows are kept,
        because the unsent rows may refer to them.
        """
        by_owner = defaultdict[FullKey | None, list[Entry]](list)
        for entry in self.outbox.uploaded_after(timestamp):
            by_owner[owner_of(entry)].append(entry)
        for tombstone in by_owner.pop(None, ()):
            self._drop(turn, int.from_bytes(tombstone.key[:8]), [tombstone])
        owners = [owner for owner in by_owner if owner and not self.outbox.has_waiting_rows(owner)]
        for owner in owners:
            self._drop(turn, owner[0], by_owner[owner])
        return owners

    # Grants

    def set_grants(self, opened: Opened, cluster: bytes, *, is_other_cluster: bool) -> None:
        state, old = self.state, self.ranges
        granted_now = cluster, opened.user, opened.ranges, opened.unreplicated
        if (state.cluster, state.user, state.ranges, state.unreplicated) == granted_now:
            return
        if state.user and (is_other_cluster or state.user != opened.user):
            state.is_moving = True
            state.is_erasing = True
            state.filled = []
        self.ranges, self.stored.is_outdated = Ranges(opened.ranges), True
        state.cluster, state.user, state.ranges, state.unreplicated = granted_now
        state.was_writable = sorted({*state.was_writable, *old.writable} - {*self.ranges.writable})
        is_wider = not all(is_within(span, old.writable) for span in self.ranges.writable)
        state.is_regranted |= is_wider and self.refused.may_have_records
        state.names |= {key_range.keyspace: key_range.name for key_range in opened.ranges}
        granted = sorted({(key_range.keyspace, key_range.prefix) for key_range in opened.ranges})
        state.filled = [span for span in granted if is_within(span, state.filled)]
        is_narrower = not all(is_within(span, self.ranges.spans) for span in old.spans)
        state.is_erasing |= is_narrower or bool(state.was_writable)
        self.erased_until = (SYSTEM_KEYSPACE, b"")

    def define_keyspaces(self, turn: Turn) -> None:
        """Define the granted keyspaces locally, so that each name has the same id as on the member."""
        replica, keyspaces = self._replica, self._root.keyspaces
        granted = {
            define(key_range.name, key_range.policy): key_range.is_created for key_range in self.ranges.all
        }
        for keyspace, is_created in granted.items():
            for other in keyspaces.by_name(keyspace.name):
                if other != keyspace:
                    replica.put(turn, (SYSTEM_KEYSPACE, other.key), None, 0)
            if keyspace.policy == LWW and not is_created:
                record_keyspace_name(turn, replica, keyspaces, keyspace)
            elif not replica.exists((SYSTEM_KEYSPACE, keyspace.key), 0):
                replica.put(turn, (SYSTEM_KEYSPACE, keyspace.key), definitions.encode(keyspace), 0)

    def erase_step(self, turn: Turn) -> None:
        """Drop the next batch of rows that are no longer granted. User keys come before internal rows.

        After the leaf has moved to another cluster or user, that applies to all rows.
        """
        entries = list(islice(self._store.entries_after(self.erased_until), ERASE_STEP_ROWS))
        for entry in entries:
            owner = owner_of(entry)
            is_granted = not self.state.is_moving and (owner is None or self.ranges.may_read(owner))
            if is_granted or not self.holds(entry) or not self._replica.newest((entry.keyspace, entry.key)):
                continue
            if owner is None or entry.keyspace in HIDDEN_KEYSPACES:
                self._drop(turn, owner[0] if owner else int.from_bytes(entry.key[:8]), [entry])
            else:
                self._erase(turn, owner)
        if entries:
            self.erased_until = entries[-1].keyspace, entries[-1].key
        else:
            self.state.is_erasing = self.state.is_moving = False
            self.state.was_writable, self.stored.is_outdated = [], True

    def _erase(self, turn: Turn, owner: FullKey) -> None:
        rows = self.outbox.rows_of(owner)
        if not self.state.is_moving:
            self._set_aside(turn, owner, rows, "the grant was removed")
        elif self.ranges.may_write(owner) or any(row.node == self._me for row in rows):
            self.state.refusal = "this leaf was enrolled in another cluster, or as another user"
            self.refused.keep_state(turn, owner, rows)
        self._drop(turn, owner[0], rows)

    def refill(self, connection: Connection, owner: FullKey) -> None:
        """Mark the granted prefix of a dropped key as not downloaded, so that no read reports the key as absent.

        That lasts until the next comparison with the member.
        """
        if self.ranges.may_read(owner):
            self.state.filled = [span for span in self.state.filled if not is_within(owner, [span])]
            self.stored.is_outdated = True
            connection.lose_track(has_lost_rows=True)

    def refuse(self, turn: Turn, owner: FullKey, waiting: list[Entry], why: str) -> bool:
        """Drop a key whose `waiting` rows cannot be uploaded, and keep the write in `REFUSED_KEYSPACE`.

        Returns whether the key must be fetched again. That is not necessary for a counter from which only increments
        that no member has received are dropped.
        """
        turn.log("leaf.write_refused", keyspace=self.state.names[owner[0]], why=why)
        rows = self.outbox.rows_of(owner)
        self._set_aside(turn, owner, rows, why)
        unsent = [row for row in rows if self.outbox.is_waiting(row)]
        is_rest_valid = bool(unsent) and all(map(self.refused.sent_amounts.is_new_increment, unsent))
        is_rest_valid &= self.ranges.may_write(owner) and all(map(self.outbox.is_seen, rows[:1]))
        self._drop(turn, owner[0], [*(unsent if is_rest_valid else rows), *waiting])
        return not is_rest_valid

    def doubt(self, turn: Turn, owner: FullKey, doubtful: list[Entry]) -> None:
        """Drop a key whose `doubtful` rows may or may not have been uploaded, and keep those rows as a refused write.

        They stay in `REFUSED_KEYSPACE` until it is known whether the members have received them.
        """
        if rows := self.outbox.rows_of(owner):
            self.state.refusal = "this leaf runs on an older copy of its disk"
            self.refused.keep(turn, owner, rows, doubtful, self.state.enrollment, is_doubtful=True)
            self._drop(turn, owner[0], rows)

    def _set_aside(self, turn: Turn, owner: FullKey, rows: list[Entry], why: str) -> None:
        """Save a key's rows that the member has not received as a refused write, since they may be the only copy."""
        outbox = self.outbox
        unsent = [
            row
            for row in rows
            if outbox.is_waiting(row) or (not outbox.is_seen(row) and self.may_supply(owner, row))
        ]
        if unsent:
            self.state.refusal, self.stored.is_outdated = why, True
            self.refused.keep(turn, owner, rows, unsent, self.state.enrollment)

    def _drop(self, turn: Turn, keyspace: int, entries: list[Entry]) -> None:
        for entry in entries:
            if self._replica.is_newest(entry):
                self._replica.drop(turn, entry)
        self._replica.force_watch_resync(turn, keyspace)
        self.changed.add(keyspace)
