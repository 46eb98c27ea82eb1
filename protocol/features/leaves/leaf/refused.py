"""Keeps a leaf's writes that the members have refused, and uploads them again when they may be accepted.

A refused key is listed in `REFUSED_KEYSPACE`, and its rows are kept unchanged in a separate record. Deleting the key
from that keyspace discards the write. A stored key that has no record is listed but never
retried.

The rows are uploaded again when the leaf gets a grant for them, unless they are older than the member's newest purged
tombstone. Sequence numbers mean nothing to another cluster or user. After a move to one, the leaf therefore erases
its granted keys, and lists each writable key as refused until it finds the same value there.
"""

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import islice

import msgspec
from msgspec.structs import replace

from ....core.rows import Entry, RecordRow
from ....core.turn import Turn
from ....keyspaces.definitions import COUNTERS_KEYSPACE, define
from ....kv.counters.layout import COUNTER_PREFIX_BYTES, amount_of, increment_key
from ....kv.write_validation import record_keyspace_name
from ....limits import KEY_BYTES_MAX
from ....store_wiring import StoreComponents
from ....types import FullKey
from ..link import REFUSED_ID, REFUSED_KEYSPACE
from ..messages import Message, Row, encode
from ..rows import content, has_hidden_rows, is_later
from .outbox import Outbox
from .refused_views import View, fingerprint, view_of_increments, views_of
from .sent_amounts import SentAmounts

REFUSED_RECORD = "refused"
CHECKSUM_BYTES = 8
REVIEW_STEP_RECORDS = 64


class Refusal(Message, frozen=True):
    """A leaf's stored record of a write that the members have refused, from which it can be uploaded later.

    `rows` may be uploaded under `enrollment`, which names a cluster and a user. A key from the leaf's previous
    cluster or user has no `rows`, and `state` is then the digest of its value. `shown` has a digest of each key that
    shows the write in `REFUSED_KEYSPACE`, and the row that it stands for, if it stands for only one. `increments` is
    the amount that the rows add to a counter.
    """

    owner: FullKey
    enrollment: bytes
    rows: list[Row]
    state: bytes
    shown: dict[bytes, tuple[bytes, bytes]]
    expires_ms: int
    increments: int
    is_doubtful: bool = False
    """Whether the members may already have received these rows under other timestamps.

    If so, a retry overwrites no existing row.
    """


class RefusedWrites:
    """Stores a leaf's refused writes, and shows them in `REFUSED_KEYSPACE`.

    `names` has the name of each keyspace that was ever granted.
    """

    def __init__(self, root: StoreComponents, outbox: Outbox, names: Mapping[int, str]) -> None:
        self._root = root
        self._replica = root.replica
        self._store = root.store
        self._outbox, self._names = outbox, names
        self.sent_amounts = SentAmounts(root.store, outbox)
        self.may_have_records = bool(root.store.records_after(REFUSED_RECORD, b"", 1))

    def count(self, limit: int) -> int:
        """Return how many keys `REFUSED_KEYSPACE` has, up to `limit`."""
        return sum(1 for _ in islice(self._present(b""), limit))

    def has(self, owner: FullKey) -> bool:
        key = self._shown_key(owner) if owner[0] in self._names else b""
        return self._replica.exists((REFUSED_ID, key), self._replica.digests.swept_ms)

    def has_any_within(self, span: FullKey) -> bool:
        return any(self._present(self._shown_key(span)[: KEY_BYTES_MAX - 32]))

    def _present(self, prefix: bytes) -> Iterable[Entry]:
        time_ms = self._replica.digests.swept_ms
        entries = self._store.scan_present(REFUSED_ID, prefix, None, time_ms, [])
        return (entry for entry in entries if entry.is_live_at(time_ms))

    def keep(
        self,
        turn: Turn,
        owner: FullKey,
        rows: list[Entry],
        unsent: list[Entry],
        enrollment: bytes,
        *,
        is_doubtful: bool = False,
    ) -> None:
        """Save the `unsent` rows of a key as a refused write, for a later upload.

        `rows` are all its rows, the user's entry first.
        """
        earlier = self._load(self._shown_key(owner), self._root.time.time_ms(turn.now))
        if earlier is not None and earlier.enrollment != enrollment:
            earlier = None
        kept = {row.full_key: row for row in earlier.rows} if earlier else {}
        added = sum(map(self.sent_amounts.unsent_amount, unsent))
        for entry in unsent:
            row = replace(
                Row.of(owner, self._outbox.with_source(entry)), continues=self._outbox.continues(entry)
            )
            row = self._joined(kept.values(), row) if added and added == amount_of(entry) else row
            kept[row.full_key] = row
        increments = added + (earlier.increments if earlier else 0)
        views = views_of(self._root, turn, rows, unsent)
        if rows[0].is_counter and all(_only_increments(row.entry) for row in kept.values()):
            views = views if rows[0].value is None else [view_of_increments(increments, views[0])]
        refusal = Refusal(owner, enrollment, [*kept.values()], b"", {}, 0, increments, is_doubtful)
        self._save(turn, refusal, views, earlier)

    def keep_state(self, turn: Turn, owner: FullKey, rows: list[Entry]) -> None:
        """List a key from the leaf's previous cluster or user as refused, and store a digest of its value.

        The key stays listed until the leaf finds the same value in its current cluster.
        """
        state = fingerprint(self._root, rows, self._root.time.time_ms(turn.now))
        self._save(
            turn, Refusal(owner, b"", [], state, {}, 0, 0), views_of(self._root, turn, rows, rows), None
        )

    def on_written(self, turn: Turn, entries: Iterable[Entry]) -> None:
        """Discard the refused writes that these local writes overwrite, or delete from `REFUSED_KEYSPACE`."""
        for entry in entries:
            if entry.keyspace == REFUSED_ID:
                is_given_up = entry.value is None and not self._replica.exists((REFUSED_ID, entry.key), 0)
                if is_given_up and self._store.record(REFUSED_RECORD, entry.key):
                    turn.stage(RecordRow(REFUSED_RECORD, entry.key, None))
            elif entry.keyspace in self._names and _replaces_whole_key(entry):
                key = self._shown_key((entry.keyspace, entry.key))
                shown = self._replica.newest((REFUSED_ID, key))
                if shown is not None and shown.hlc < entry.hlc and (refusal := self._load(key, 0)):
                    self.remove(turn, refusal)

    def after(self, turn: Turn, key: bytes) -> tuple[list[Refusal], bytes | None]:
        """Return the next batch of a leaf's refused writes after a key, and the key to continue from, if any."""
        keys = list(self._store.records_after(REFUSED_RECORD, key, REVIEW_STEP_RECORDS))
        loaded = {key: self._load(key, self._root.time.time_ms(turn.now)) for key in keys}
        for stale in (key for key, refusal in loaded.items() if refusal is None):
            turn.stage(RecordRow(REFUSED_RECORD, stale, None))
        return list(filter(None, loaded.values())), keys[-1] if len(keys) == REVIEW_STEP_RECORDS else None

    def retry(self, turn: Turn, refusal: Refusal) -> None:
        """Queue a refused write for upload again.

        Its rows keep their timestamps, and so lose against later writes.
        """
        given_up = {
            row for key, (_, row) in refusal.shown.items() if row and not self._is_shown(refusal, key)
        }
        pairs = [(row, self._replica.newest(row.full_key)) for row in refusal.rows]
        if refusal.is_doubtful and any(
            entry and entry.value != row.value and not row.hidden_keyspace for row, entry in pairs
        ):
            return  # only the operator can tell which value is the later one
        for row, current in pairs:
            entry = row.entry
            is_new = current is None or (
                not refusal.is_doubtful and content(entry) != content(current) and is_later(entry, current)
            )
            if is_new and row.hidden_key not in given_up:
                self._outbox.requeue(turn, entry, is_unseen=not row.continues)
        self.remove(turn, refusal)

    def remove(self, turn: Turn, refusal: Refusal) -> None:
        turn.stage(RecordRow(REFUSED_RECORD, self._shown_key(refusal.owner), None))
        for key in refusal.shown:
            if self._is_shown(refusal, key):
                self._root.lww_writer.put(turn, (REFUSED_ID, key), None, 0)

    def _joined(self, kept: Iterable[Row], row: Row) -> Row:
        """Return the row of a refused counter increment, merged with an earlier unsent one in `kept` if there is one.

        For a counter that has reached its row limit, each increment makes a new row that the member refuses. Without
        merging, all those rows would have to be kept.
        """
        for other in kept:
            is_same_counter = other.hidden_key[:COUNTER_PREFIX_BYTES] == row.hidden_key[:COUNTER_PREFIX_BYTES]
            is_twin = is_same_counter and len(other.hidden_key) == len(row.hidden_key)
            is_same_run = (other.node, other.lineage) == (row.node, row.lineage)
            if is_twin and other.full_key != row.full_key and is_same_run and not other.continues:
                counter_id = (row.value or b"").partition(b" ")[2]
                total = amount_of(other.entry) + amount_of(row.entry)
                return replace(other, hlc=row.hlc, value=b"%d %b" % (total, counter_id))
        return row

    def _save(self, turn: Turn, refusal: Refusal, views: list[View], earlier: Refusal | None) -> None:
        """Store a refused write, and show it in `REFUSED_KEYSPACE`.

        `earlier` is the previous refusal of its key, which it extends.
        """
        record_keyspace_name(turn, self._replica, self._root.keyspaces, define(REFUSED_KEYSPACE))
        (keyspace, key), main_key = refusal.owner, self._shown_key(refusal.owner)
        shown = dict(earlier.shown) if earlier else {}
        for view in views:
            shown_key = self._shown_key((keyspace, key + view.suffix))
            if shown_key not in shown:
                self._move_away(turn, shown_key)
            self._root.lww_writer.put(turn, (REFUSED_ID, shown_key), view.value, view.expires_ms)
            shown[shown_key] = _checksum(view.value), view.row
        data = encode(replace(refusal, shown=shown, expires_ms=views[0].expires_ms))
        turn.stage(RecordRow(REFUSED_RECORD, main_key, _checksum(data) + data))
        self.may_have_records = True

    def _move_away(self, turn: Turn, key: bytes) -> None:
        """Copy a value in `REFUSED_KEYSPACE` to `KEY/TIMESTAMP`, before another write replaces it.

        The copy is never retried.
        """
        entry = self._replica.newest((REFUSED_ID, key))
        if entry is not None and entry.is_live_at(self._root.time.time_ms(turn.now)):
            copy = REFUSED_ID, _shortened(b"%b/%d" % (key, entry.hlc))
            self._root.lww_writer.put(turn, copy, entry.value, entry.expires_ms if entry.has_expiry else 0)

    def _load(self, key: bytes, time_ms: int) -> Refusal | None:
        """Return the refused write that a key in `REFUSED_KEYSPACE` stands for.

        Returns None if its record is missing or corrupt, or if that key was deleted or changed. An expired write is
        returned although it is no longer listed, because it still replaces the value that preceded it.
        """
        stored = self._store.record(REFUSED_RECORD, key) or b""
        checksum, data = stored[:CHECKSUM_BYTES], stored[CHECKSUM_BYTES:]
        if checksum != _checksum(data):
            return None
        refusal = msgspec.msgpack.decode(data, type=Refusal)
        return refusal if 0 < refusal.expires_ms <= time_ms or self._is_shown(refusal, key) else None

    def _is_shown(self, refusal: Refusal, key: bytes) -> bool:
        entry = self._replica.newest((REFUSED_ID, key))
        return (
            entry is not None and entry.value is not None and _checksum(entry.value) == refusal.shown[key][0]
        )

    def _shown_key(self, owner: FullKey) -> bytes:
        return _shortened(self._names[owner[0]].encode() + b"/" + owner[1])


def _shortened(key: bytes) -> bytes:
    if len(key) > KEY_BYTES_MAX:
        key = key[: KEY_BYTES_MAX - 32] + blake2b(key, digest_size=16).hexdigest().encode()
    return key


def _checksum(data: bytes) -> bytes:
    return blake2b(data, digest_size=CHECKSUM_BYTES).digest()


def _only_increments(entry: Entry) -> bool:
    """Return whether a row of a counter adds to it, or merely creates it, and does not set or delete it."""
    if entry.keyspace == COUNTERS_KEYSPACE:
        return entry.key == increment_key(entry.key)
    return entry.is_counter and bool(entry.refreshed_hlc) and not entry.is_deleted_counter


def _replaces_whole_key(entry: Entry) -> bool:
    return entry.is_versioned or not (entry.refreshes or has_hidden_rows(entry))
