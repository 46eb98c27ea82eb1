"""Increments and reads counters. As in a PN-counter CRDT, no increment is lost, even across a network partition.

An increment is part of the sum unless a later set, delete or expiry had observed it (see reset.py).

Each run (one start of a node) accumulates its increments in an internal row that no other run adds to. The
counter's value is the base value under the user's key plus all rows (see layout.py). A later run does not continue
an earlier run's row, because its data directory may have been restored from a copy that lacks some increments. The
name of a deleted row is not reused either, because a reset row for it may remain.

An increment does not write the user's key. The exception is a key without a live counter: it first gets a counter
entry, which ranks as a refresh of the entry that it replaces.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from ...clock import ClusterTime
from ...core.component import Component, InputHandler
from ...core.rows import Entry
from ...core.turn import Turn
from ...errors import RequestError
from ...inputs import Increment
from ...keyspaces.definitions import COUNTERS_KEYSPACE, KeyspaceDefinition, Keyspaces
from ...keyspaces.policies import LWW
from ...membership.cluster_view import ClusterView
from ...outcomes import CountResult
from ...replica.messages import REFRESH_SINCE, TOMBSTONES_SINCE
from ...replica.replica import Replica
from ...replica.store import CorruptRow, corrupt_row_error
from ...types import CommitNumber, FullKey
from ..write_validation import (
    DISK_BACKLOGGED,
    check_item,
    outdated_members_error,
    record_keyspace_name,
    resolve_for_write,
)
from .layout import (
    COUNTER_PREFIX_BYTES,
    RESET_SUFFIX,
    amount_of,
    counter_id,
    counter_prefix,
    increment_key,
    parse_integer,
    refresh_fields,
    shares_in,
    with_sum,
)
from .reset import CounterReset

COUNTER_VALUE_MAX = (1 << 63) - 1
"""The largest absolute value of a counter: that of a signed 64-bit integer, as in other stores."""


CACHED_SUMS_MAX = 1000
"""The maximum number of counters whose partial sum is cached."""

COUNTER_ID_SINCE = 4
"""The first protocol version that can read an increment row with the counter's id after the amount."""


SEQ_BYTES = 6
"""The length of the sequence number in an increment row's name.

The name consists of the writer id and the sequence number of the row's first entry.
"""


class PartialSum(msgspec.Struct, frozen=True):
    """The cached sum of those rows of a counter that are not currently changing.

    `total` excludes the increment rows and reset rows in `volatile_keys`, which are read each time. One of those is
    `own_key`, the row that this node increments.
    """

    total: int
    volatile_keys: frozenset[bytes]
    own_key: bytes | None


class Counters(Component):
    """Increments counters and computes their values.

    `writer_id` uniquely identifies this start of the node.
    """

    def __init__(
        self,
        replica: Replica,
        keyspaces: Keyspaces,
        counter_reset: CounterReset,
        writer_id: bytes,
        time: ClusterTime,
        cluster: ClusterView,
    ) -> None:
        self._replica, self._keyspaces, self._counter_reset = replica, keyspaces, counter_reset
        self._writer_id = writer_id
        self._time = time
        self._cluster = cluster
        self._partial_sums: dict[bytes, PartialSum] = {}
        """The cached partial sum of each counter, by the key prefix of its rows."""
        self._quota = replica.memory.quota("counter sums", CACHED_SUMS_MAX, lambda: len(self._partial_sums))

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {Increment: self.increment}

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if not self._partial_sums:
            return
        for row in self._replica.committed_entries:
            partial_sum = (
                self._partial_sums.get(row.key[:COUNTER_PREFIX_BYTES])
                if row.keyspace == COUNTERS_KEYSPACE
                else None
            )
            if partial_sum is not None and row.key not in partial_sum.volatile_keys:
                del self._partial_sums[row.key[:COUNTER_PREFIX_BYTES]]

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._partial_sums.clear()

    def on_rollback(self, turn: Turn, discarded: list[Entry]) -> None:
        self._partial_sums.clear()

    def increment(self, turn: Turn, request: Increment) -> None:
        """Add to a counter, and respond with the new value or a `RequestError` after the commit."""
        try:
            outcome = self._increment(turn, request)
        except CorruptRow:  # part of the sum is unreadable
            outcome = corrupt_row_error(request.key)
        turn.reply_after_commit(request.ref, CountResult(outcome) if isinstance(outcome, int) else outcome)

    def _increment(self, turn: Turn, request: Increment) -> int | RequestError:
        keyspace = resolve_for_write(self._keyspaces, request.keyspace)
        if (error := self._check_request(request, keyspace)) is not None:
            return error
        assert isinstance(keyspace, KeyspaceDefinition)
        full_key = (keyspace.id, request.key)
        newest = self._replica.newest_or_error(full_key)
        if isinstance(newest, RequestError):
            return newest
        time_ms = self._time.time_ms(turn.now)
        is_live = self._replica.is_visible(newest, time_ms)
        if newest is None or not is_live or not newest.is_counter:
            base = newest.value if newest is not None and is_live else b"0"
            if (initial := parse_integer(base or b"")) is None:
                return RequestError(
                    "invalid", "the value is not an integer", "set the key to an integer, or delete it"
                )
            record_keyspace_name(turn, self._replica, self._keyspaces, keyspace)
            newest = self._counter_reset.create(turn, full_key, newest, initial)
        prefix = counter_prefix(newest)
        total, own_row = self._total(newest, prefix)
        total += request.by
        if abs(total) > COUNTER_VALUE_MAX:
            return RequestError("invalid", f"the counter would become {total}, which is out of range")
        if request.ttl_ms is not None and not newest.has_expiry:
            self._replica.put(turn, full_key, *refresh_fields(newest, time_ms + request.ttl_ms))
        key = own_row.key if own_row is not None else prefix + self._new_row_name()
        id_suffix = b"" if self._cluster.members_below(COUNTER_ID_SINCE) else b" " + counter_id(newest)
        value = b"%d%b" % (request.by + (amount_of(own_row) if own_row is not None else 0), id_suffix)
        self._replica.put(turn, (COUNTERS_KEYSPACE, key), value, 0)
        return total

    def _new_row_name(self) -> bytes:
        return self._writer_id + (self._replica.versions.next_seq % (1 << 8 * SEQ_BYTES)).to_bytes(
            SEQ_BYTES, "big"
        )

    def check_available(self) -> RequestError | None:
        """Return an error if counters cannot be incremented now, otherwise None.

        Increments are rejected before the first sync, because the local copy of a counter may be obsolete.
        """
        if names := self._cluster.members_below(TOMBSTONES_SINCE):
            return outdated_members_error(names, "cannot replicate counters")
        return DISK_BACKLOGGED if self._replica.is_backlogged else self._keyspaces.unsynced_error

    def latest(self, full_key: FullKey, time_ms: int) -> Entry | RequestError | None:
        """Return the entry that clients would read under an `lww` key if all staged writes were durable.

        A counter has its sum as the value. Return None if the key has no live value.
        """
        newest = self._replica.newest_or_error(full_key)
        if newest is None or isinstance(newest, RequestError):
            return newest
        if not newest.expires_ms:
            return newest if newest.value is not None and newest.key else None
        if not self._replica.is_visible(newest, time_ms):
            return None
        if not newest.is_counter:
            return newest
        try:
            return self._replica.unsynced_error or msgspec.structs.replace(
                newest, value=b"%d" % self._total(newest, counter_prefix(newest))[0]
            )
        except CorruptRow:
            return corrupt_row_error(full_key[1])

    def with_total(self, entry: Entry) -> Entry | RequestError:
        """Return a live entry as clients see it.

        A counter gets its summed value and latest version, including staged rows. Other entries are unchanged.
        """
        try:
            return with_sum(entry, self._counter_reset.rows(entry)) if entry.is_counter else entry
        except CorruptRow:
            return corrupt_row_error(entry.key)

    def _total(self, counter: Entry, prefix: bytes) -> tuple[int, Entry | None]:
        """Return a counter's value, and the row that this node increments, if there is one.

        The value includes staged rows, because a client may have made those increments through another node. A
        staged row can be on disk before its commit is reported, so such rows are kept out of the cached sum and
        added exactly once. Raise `CorruptRow` if a row is corrupt.
        """
        staged = self._replica.staging.rows_with_prefix(COUNTERS_KEYSPACE, prefix)
        partial_sum = self._partial_sums.get(prefix)
        if partial_sum is None or not partial_sum.volatile_keys.issuperset(staged):
            partial_sum = self._cache_partial_sum(counter, prefix, staged)
        volatile_rows = {
            key: self._replica.newest_or_error((COUNTERS_KEYSPACE, key)) for key in partial_sum.volatile_keys
        }
        if any(
            isinstance(it, RequestError) and it is not self._replica.unsynced_error
            for it in volatile_rows.values()
        ):
            raise CorruptRow
        shares = shares_in(row for row in volatile_rows.values() if isinstance(row, Entry))
        own_row = next((share.row for share in shares if share.row.key == partial_sum.own_key), None)
        return amount_of(counter) + partial_sum.total + sum(share.amount for share in shares), own_row

    def _cache_partial_sum(self, counter: Entry, prefix: bytes, staged: Iterable[bytes]) -> PartialSum:
        if not self._quota.has_room():
            self._partial_sums.clear()
        shares = shares_in(self._counter_reset.rows(counter))
        own_key = next((it.row.key for it in shares if it.row.key.startswith(prefix + self._writer_id)), None)
        keys = {increment_key(key) for key in (*staged, own_key) if key is not None}
        volatile_keys = frozenset((*keys, *(key + RESET_SUFFIX for key in keys)))
        partial_sum = PartialSum(
            sum(it.amount for it in shares if it.row.key not in volatile_keys), volatile_keys, own_key
        )
        self._partial_sums[prefix] = partial_sum
        return partial_sum

    def _check_request(
        self, request: Increment, keyspace: KeyspaceDefinition | RequestError
    ) -> RequestError | None:
        if isinstance(keyspace, RequestError):
            return keyspace
        if keyspace.policy != LWW:
            advice = (
                "increment the value in a transaction"
                if keyspace.voters
                else "that policy does not support counters"
            )
            text = f"the keyspace {request.keyspace!r} is {keyspace.policy}: {advice}"
            return RequestError(
                "invalid", text, "or use an lww keyspace" if keyspace.voters else "use an lww keyspace"
            )
        if request.ttl_ms is not None and (names := self._cluster.members_below(REFRESH_SINCE)):
            return outdated_members_error(names, "cannot read a counter with a TTL")
        return self.check_available() or check_item(request.key, b"", request.ttl_ms)
