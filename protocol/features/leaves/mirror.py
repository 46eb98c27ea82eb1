"""A leaf's copy of its ranges: applies a member's rows, and erases the rows that are no longer granted."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from itertools import islice, takewhile

import msgspec

from ...collections.layout import MalformedRow, decode_member, is_header, row_kind
from ...core.rows import Entry
from ...core.stored_state import StoredState
from ...core.turn import Turn
from ...keyspaces import definitions
from ...keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SYSTEM_KEYSPACE, define
from ...keyspaces.policies import LWW
from ...kv.conflicts.siblings import read_merged
from ...kv.counters.layout import generation_of, with_stored_sum
from ...kv.write_validation import record_keyspace_name
from ...limits import KEY_BYTES_MAX
from ...replica.custody import Custody
from ...replica.store import CorruptRow
from ...store_wiring import StoreComponents
from ...types import FullKey
from .link import REFUSED_KEYSPACE
from .messages import Opened, Position, Range, Row
from .outbox import Dot, Outbox
from .pages import OVERSIZE, PAGE_ROWS
from .ranges import Ranges, is_local_key, is_within
from .rows import HIDDEN_KEYSPACES, content, hidden_prefix, hidden_rows, is_later, owner_of, rows_after

MIRROR_META_KEY = "leaf"
LOCAL_ROWS_MAX = 2 * OVERSIZE * PAGE_ROWS
"""The local rows that are compared with one page. The leaf may have many that the member has purged."""
ERASE_STEP_ROWS = 1024


class MirrorState(msgspec.Struct):
    """What a leaf stores about its ranges. `names` has every keyspace that was ever granted."""

    user: str = ""
    ranges: list[Range] = []
    unreplicated: list[str] = []
    names: dict[int, str] = {}
    filled: list[FullKey] = []
    half_synced: set[int] = set()
    is_erasing: bool = False
    reached: Dot = (0, 0)
    """The last dot of this leaf's outbox that the most recent member had taken.

    While there is no link, it tells which rows wait for upload and so must not be purged.
    """
    refusal: str = ""
    """The reason for the most recent move of a write to `REFUSED_KEYSPACE`."""


class LeafCustody(Custody):
    """A leaf leaves its ranges to the members. `mirror` returns its `Mirror`, which needs the replica first."""

    def __init__(self, mirror: Callable[[], Mirror]) -> None:
        self._mirror = mirror

    def is_mirrored(self, full_key: FullKey) -> bool:
        return self._mirror().is_mirrored(full_key)

    def must_keep(self, entry: Entry) -> bool:
        return self._mirror().must_keep(entry)


class Mirror:
    """Applies a member's rows, sets refused writes aside, and erases what is no longer granted."""

    def __init__(self, root: StoreComponents) -> None:
        self._root, self._replica, self._store = root, root.replica, root.store
        self._me = root.replica.origin[0]
        (self.state,) = StoredState.decode(root.store.get_meta(MIRROR_META_KEY), list[MirrorState]) or [
            MirrorState()
        ]
        self.stored = StoredState(MIRROR_META_KEY)
        self.ranges = Ranges(self.state.ranges)
        self.outbox = Outbox(root.replica, root.store, self.holds)
        self.outbox.resume_at(self.state.reached)
        self.differs = False
        """Set when the mirror is known to differ from the member in a way that no upload or update will resolve."""
        self.changed: set[int] = set()
        """The keyspaces in which rows were replaced or dropped since the uplink last cleared this."""
        self.erased_until: FullKey = (SYSTEM_KEYSPACE, b"")

    def is_mirrored(self, full_key: FullKey) -> bool:
        """Return whether the members, and not this leaf, repair a user key."""
        return full_key[0] in self.state.names and not is_local_key(full_key)

    def holds(self, entry: Entry) -> bool:
        """Return whether an entry, which may be a hidden row, belongs to a key that the members repair."""
        if (owner := owner_of(entry)) is not None:
            return self.is_mirrored(owner)
        return entry.keyspace != COUNTERS_KEYSPACE and int.from_bytes(entry.key[:8]) in self.state.names

    def must_keep(self, entry: Entry) -> bool:
        """Return whether a dead entry waits for upload, or has hidden rows that only the members may delete."""
        if self.outbox.is_waiting(entry):
            return True
        is_user_entry = self.is_mirrored((entry.keyspace, entry.key))
        return is_user_entry and any(row.value is not None for row in self._hidden_rows(entry))

    def has_waiting_rows(self, full_key: FullKey) -> bool:
        entry = self._replica.newest(full_key)
        return entry is not None and any(map(self.outbox.is_waiting, [entry, *self._hidden_rows(entry)]))

    # Downloads

    def apply(self, turn: Turn, rows: list[Row]) -> None:
        for row in sorted(rows, key=lambda it: bool(it.hidden_keyspace)):
            if self.ranges.may_read(row.owner):
                self._apply(turn, row)

    def _apply(self, turn: Turn, row: Row) -> None:
        """Apply a row from the member, which may also say that the member has no such entry.

        It replaces a local row that the member has seen. Any other local row is replaced only by a later write.
        """
        replica, entry, local = (
            self._replica,
            row.entry if row.seq else None,
            self._replica.newest(row.full_key),
        )
        if local is not None and entry is not None and content(entry) == content(local):
            return
        if local is not None and not self._yields(local, entry):
            is_visible = local.value is not None or row.value is not None
            self.differs |= is_visible and not self.outbox.is_waiting(local)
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

    def _yields(self, local: Entry, entry: Entry | None) -> bool:
        return self.outbox.is_seen(local) or (entry is not None and is_later(entry, local))

    def _has_additions(self, header: Entry) -> bool:
        return any(it.value is not None and self.outbox.is_waiting(it) for it in self._hidden_rows(header))

    def _drop_absent(self, turn: Turn, row: Row, local: Entry) -> None:
        hidden = [] if row.hidden_keyspace else self._hidden_rows(local)
        outbox = self.outbox
        if any(outbox.is_waiting(it) or (it.value is not None and not outbox.is_seen(it)) for it in hidden):
            self.differs = True
        else:
            self._drop(turn, row.keyspace, [local, *hidden])

    def drop_uploaded_after(self, turn: Turn, timestamp: int) -> list[FullKey]:
        """Drop the uploaded rows that are later than `timestamp`, and return their user keys.

        The members rewrite such rows. If this leaf did too, they would replace what others have written since.
        The rows of a key that has waiting rows are kept, because those may refer to them.
        """
        by_owner = defaultdict[FullKey | None, list[Entry]](list)
        for entry in self.outbox.uploaded_after(timestamp):
            by_owner[owner_of(entry)].append(entry)
        for tombstone in by_owner.pop(None, ()):
            self._drop(turn, int.from_bytes(tombstone.key[:8]), [tombstone])
        owners = [owner for owner in by_owner if owner and not self.has_waiting_rows(owner)]
        for owner in owners:
            self._drop(turn, owner[0], by_owner[owner])
        return owners

    def local_page(
        self, span: FullKey, after: Position, until: Position | None
    ) -> tuple[list[tuple[Position, Entry]], Position | None]:
        """Return the stored rows of a page, and where they end. That is before `until` if there are too many."""
        rows = takewhile(lambda it: until is None or it[0] <= until, rows_after(self._store, span, after, []))
        page = list(islice(rows, LOCAL_ROWS_MAX))
        return page, page[-1][0] if len(page) == LOCAL_ROWS_MAX else until

    # Grants

    def set_grants(self, opened: Opened) -> None:
        state, old = self.state, self.ranges
        if (state.user, state.ranges, state.unreplicated) == (
            opened.user,
            opened.ranges,
            opened.unreplicated,
        ):
            return
        self.ranges, self.stored.is_outdated = Ranges(opened.ranges), True
        state.user, state.ranges, state.unreplicated = opened.user, opened.ranges, opened.unreplicated
        state.names |= {it.keyspace: it.name for it in opened.ranges}
        granted = sorted({(it.keyspace, it.prefix) for it in opened.ranges})
        state.filled = [span for span in granted if is_within(span, state.filled)]
        state.is_erasing |= not all(is_within(span, self.ranges.spans) for span in old.spans)
        self.erased_until = (SYSTEM_KEYSPACE, b"")

    def define_keyspaces(self, turn: Turn) -> None:
        """Make each granted name mean the keyspace that it means on the member."""
        replica, keyspaces = self._replica, self._root.keyspaces
        granted = {define(it.name, it.policy): it.is_created for it in self.ranges.all}
        for keyspace, is_created in granted.items():
            for other in keyspaces.by_name(keyspace.name):
                if other != keyspace:
                    replica.put(turn, (SYSTEM_KEYSPACE, other.key), None, 0)
            if keyspace.policy == LWW and not is_created:
                record_keyspace_name(turn, replica, keyspaces, keyspace)
            elif not replica.exists((SYSTEM_KEYSPACE, keyspace.key), 0):
                replica.put(turn, (SYSTEM_KEYSPACE, keyspace.key), definitions.encode(keyspace), 0)

    def erase_step(self, turn: Turn) -> None:
        """Drop the next rows that lie outside the ranges. Users' entries come before all hidden rows."""
        entries = list(islice(self._store.entries_after(self.erased_until), ERASE_STEP_ROWS))
        for entry in entries:
            owner = owner_of(entry)
            if owner is None or not self.is_mirrored(owner) or self.ranges.may_read(owner):
                continue
            if (newest := self._replica.newest((entry.keyspace, entry.key))) is None:
                continue
            rows = [newest] if entry.keyspace in HIDDEN_KEYSPACES else [newest, *self._hidden_rows(newest)]
            if any(map(self.outbox.is_waiting, rows)):
                self._set_aside(turn, owner, "the grant was removed")
            self._drop(turn, owner[0], rows)
        if entries:
            self.erased_until = entries[-1].keyspace, entries[-1].key
        else:
            self.state.is_erasing, self.stored.is_outdated = False, True

    def refuse(self, turn: Turn, owner: FullKey, rows: list[Entry], why: str) -> None:
        """Drop a key whose waiting `rows` cannot be uploaded, and keep its value in `REFUSED_KEYSPACE`."""
        turn.log("leaf.write_refused", keyspace=self.state.names[owner[0]], why=why)
        self._set_aside(turn, owner, why)
        if (entry := self._replica.newest(owner)) is not None:
            rows = [entry, *self._hidden_rows(entry), *rows]
        self._drop(turn, owner[0], rows)

    def _set_aside(self, turn: Turn, owner: FullKey, why: str) -> None:
        if (entry := self._replica.newest(owner)) is None:
            return
        self.state.refusal, self.stored.is_outdated = why, True
        self._keep(turn, owner, value := self._value_of(turn, entry))
        if value is None and is_header(entry):  # the collection is too large for one value
            for row in self._hidden_rows(entry):
                if row_kind(row.key) is not None and self.outbox.is_waiting(row):
                    with suppress(MalformedRow):  # a tombstone has no value to keep
                        member = decode_member(row)
                        self._keep(turn, (owner[0], owner[1] + b"/" + member.name), member.value)

    def _keep(self, turn: Turn, full_key: FullKey, value: bytes | None) -> None:
        key = self.state.names[full_key[0]].encode() + b"/" + full_key[1]
        if len(key) > KEY_BYTES_MAX:
            key = key[: KEY_BYTES_MAX - 32] + blake2b(key, digest_size=16).hexdigest().encode()
        refused = define(REFUSED_KEYSPACE)
        record_keyspace_name(turn, self._replica, self._root.keyspaces, refused)
        self._root.lww_writer.put(turn, (refused.id, key), value or b"", 0)

    def _value_of(self, turn: Turn, entry: Entry) -> bytes | None:
        """Return the value that clients read, or of several siblings the latest one that this leaf wrote."""
        time_ms = self._root.time.time_ms(turn.now)
        with suppress(CorruptRow):
            if entry.is_versioned:
                merged = read_merged(entry, self._store, {})
                siblings = sorted(merged.siblings if merged else (), key=lambda it: it.node == self._me)
                return siblings[-1].value if siblings else None
            if is_header(entry):
                rendered = self._root.renderer.render_staged(entry, time_ms)
                return rendered.value if rendered is not None else None
            return with_stored_sum(entry, self._store).value if entry.is_live_at(time_ms) else None
        return None

    def _hidden_rows(self, entry: Entry) -> list[Entry]:
        """Return the hidden rows of a user's entry, as they will be once all staged changes are durable."""
        stored = hidden_rows(self._store, entry, corrupt=[])
        staging, full_keys = self._replica.staging, dict.fromkeys((it.keyspace, it.key) for it in stored)
        for keyspace in HIDDEN_KEYSPACES:
            prefix = hidden_prefix(keyspace, entry)
            is_collection = keyspace == MEMBERS_KEYSPACE
            staged = (
                staging.members.get(prefix, {})
                if is_collection
                else staging.rows_with_prefix(keyspace, prefix)
            )
            full_keys |= dict.fromkeys((keyspace, key) for key in staged)
        return [row for row in map(self._replica.newest, full_keys) if row is not None]

    def _drop(self, turn: Turn, keyspace: int, entries: list[Entry]) -> None:
        for entry in entries:
            if self._replica.is_newest(entry):
                self._replica.drop(turn, entry)
        self._replica.force_watch_resync(turn, keyspace)
        self.changed.add(keyspace)
