"""Keeps the sums of recently used counters up to date, so that an increment or a read usually reads no row.

The replica logs the key of each row of such a counter that is staged or dropped, by a client, a merge or
reconciliation. The next lookup reads only those rows again. Correctness does not depend on the cache: any sum can be
discarded and computed again. Sums include staged rows, because a client may have made those increments through
another node.
"""

import msgspec

from ...core.rows import Entry
from ...core.turn import Turn
from ...errors import RequestError
from ...keyspaces.definitions import COUNTERS_KEYSPACE
from ...replica.replica import Replica
from ...replica.store import CorruptRow
from ...types import FullKey
from .layout import (
    RESET_SUFFIX,
    CounterShare,
    amount_of,
    counter_id,
    counter_prefix,
    increment_key,
    shares_in,
)
from .reset import CounterReset

CACHED_SHARES_MAX = 20_000
"""The maximum number of cached shares, of about 100 bytes each."""
SHARES_PER_SUM = 8
"""The memory of a cached sum without its shares, as the equivalent number of shares."""

RUN_TAG_BYTES = 4
"""How many bytes of a run's writer id the ids of its drafts (replica/draft.py) begin with."""
SEQ_BYTES = 6
"""The length of the sequence number in an increment row's name.

The name consists of the writer id and the sequence number of the row's first entry.
"""


class CounterSum(msgspec.Struct):
    """The value of one generation of a counter, and the parts that it consists of."""

    counter: Entry
    encoded_id: bytes
    prefix: bytes
    total: int
    amounts: dict[bytes, int] = {}
    """The net amount of each share, by the key of its increment row."""
    changed_keys: set[bytes] = set()
    """The rows that the other fields do not reflect yet."""
    own: dict[bytes, CounterShare] = {}
    """The shares that this node increments, by their writer id. Drafts have ids of their own."""


class CounterSums:
    """The cached sums of one store. `writer_id` uniquely identifies this start of the node."""

    is_enabled = True
    """Whether sums are kept between lookups. Tests turn it off to compare the results."""

    def __init__(self, replica: Replica, counter_reset: CounterReset, writer_id: bytes) -> None:
        self._replica = replica
        self._counter_reset = counter_reset
        self._writer_id, self._run_tag = writer_id, writer_id[:RUN_TAG_BYTES]
        self._sums: dict[FullKey, CounterSum] = {}
        self._share_count = 0
        self._quota = replica.memory.quota("counter sums", CACHED_SHARES_MAX, lambda: self._share_count)

    def sum_of(self, full_key: FullKey, counter: Entry) -> CounterSum:
        """Return the up-to-date sum of the counter entry under a key. Raise `CorruptRow` if a row is corrupt."""
        cached = self._sums.get(full_key) if self.is_enabled else None
        if cached is None or (cached.counter is not counter and cached.encoded_id != counter_id(counter)):
            return self._compute(full_key, counter)
        if cached.counter is not counter:
            cached.total += amount_of(counter) - amount_of(cached.counter)
            cached.counter = counter
        if cached.changed_keys:
            if not self._quota.has_room():
                return self._compute(full_key, counter)
            for key in sorted({*map(increment_key, cached.changed_keys)}):
                self._set_share(cached, key, self._read_share(key))
            cached.changed_keys.clear()
        return cached

    def add(self, turn: Turn, current: CounterSum, by: int, id_suffix: bytes) -> None:
        """Stage an increment of this node's row of a counter. `current` must be the latest result of `sum_of`."""
        replica, writer_id = self._replica, self._writer_id
        if replica.draft is not None:
            writer_id = (
                self._run_tag + replica.draft.alias[1].to_bytes(8, "big")[RUN_TAG_BYTES - len(writer_id) :]
            )
        if (own := current.own.get(writer_id)) is None:
            name = writer_id + (replica.versions.next_seq % (1 << 8 * SEQ_BYTES)).to_bytes(SEQ_BYTES, "big")
            replica.put(turn, (COUNTERS_KEYSPACE, current.prefix + name), b"%d%b" % (by, id_suffix), 0)
            return
        (row, reset), amounts = own, current.amounts
        amount = by + (amounts[row.key] if reset is None else amount_of(row))
        row = replica.put_over(turn, (COUNTERS_KEYSPACE, row.key), row, b"%d%b" % (amount, id_suffix), 0)
        own = current.own[writer_id] = CounterShare(row, reset)
        net_amount = amount if reset is None else own.amount
        current.total += net_amount - amounts[row.key]
        amounts[row.key] = net_amount
        current.changed_keys.clear()

    def clear(self) -> None:
        self._sums.clear()
        self._replica.staging.changed_counters.clear()
        self._share_count = 0

    def _compute(self, full_key: FullKey, counter: Entry) -> CounterSum:
        shares, logs = shares_in(self._counter_reset.rows(counter)), self._replica.staging.changed_counters
        if not self._quota.has_room():
            self.clear()
        if (replaced := self._sums.get(full_key)) is not None:
            self._share_count -= SHARES_PER_SUM + len(replaced.amounts)
            del logs[replaced.prefix]
        computed = CounterSum(counter, counter_id(counter), counter_prefix(counter), amount_of(counter))
        self._sums[full_key], logs[computed.prefix] = computed, computed.changed_keys
        self._share_count += SHARES_PER_SUM
        for share in shares:
            self._set_share(computed, share.row.key, share)
        return computed

    def _read_share(self, key: bytes) -> CounterShare | None:
        rows = [
            self._replica.newest_or_damage((COUNTERS_KEYSPACE, row_key))
            for row_key in (key, key + RESET_SUFFIX)
        ]
        if any(isinstance(row, RequestError) for row in rows):
            raise CorruptRow
        return next(iter(shares_in(row for row in rows if isinstance(row, Entry))), None)

    def _set_share(self, cached: CounterSum, key: bytes, share: CounterShare | None) -> None:
        self._share_count += (share is not None) - (key in cached.amounts)
        cached.total -= cached.amounts.pop(key, 0)
        if share is not None:
            cached.amounts[key] = share.amount
            cached.total += cached.amounts[key]
        if key.startswith(self._run_tag, len(cached.prefix)):
            writer_id = key[len(cached.prefix) : -SEQ_BYTES]
            if writer_id in cached.own and cached.own[writer_id].row.key == key:
                del cached.own[writer_id]
            if share is not None:
                cached.own.setdefault(writer_id, share)
