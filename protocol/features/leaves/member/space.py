"""Divides a member's disk among the users of its leaves, so that none of them can fill it, or the disk of a backup.

Uploads are unlimited while they leave a fifth of the disk free. Below that, each user has an equal daily share of the
rest. What a user has spent is a replicated row, so a new link, a restart or another member gives no new share.

A blob costs only the chunks that the member has to fetch. A backup writes it once for each reference, though, so
references cost their size as far as they exceed `COPIES` times the chunks of their keyspace.
"""

from collections import Counter
from itertools import filterfalse
from math import exp, inf
from typing import NamedTuple

from msgspec.structs import replace

from ....collections.layout import is_header
from ....core.blob_format import BLOB_BYTES_MAX
from ....core.disk import LOW_SPACE_DIVISOR
from ....core.rows import Entry
from ....core.turn import Turn
from ....errors import try_decode
from ....keyspaces.definitions import COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE, SYSTEM_KEYSPACE
from ....kv.conflicts import siblings
from ....kv.conflicts.version_rows import newest_rows
from ....kv.counters.layout import increment_key
from ....store_wiring import StoreComponents
from ....types import Instant
from ...blobs.catalog import BlobCatalog
from ..blobs import blobs_named
from ..link import ChargeLeafChunk
from ..messages import Message, Row, encode
from ..ranges import Ranges

ACCOUNT_PREFIX = b"\0leaf-space"
COPIES = 3
"""How many times an uploaded byte counts against a disk quota: for the store, a synced file, and its history."""
FILE_BYTES = 16 * 1024
"""The bytes that each chunk file counts against a quota, besides its content.

An ext4 disk has one inode for this much space.
"""
KEPT_BYTES_MAX = 64 << 20
"""The free space that is excluded from all users' upload quotas. On a small disk it is a sixteenth of the size."""
SETTLE_S = 60.0
"""The time constant of the exponential decay with which recent uploads are subtracted from the measured free space.

The measurement shows an upload only after a delay.
"""
TURNED_AWAY_S = 120.0
"""How long an upload that did not fit counts as waiting. Its leaf repeats it at least every 30 s."""
DAY_MS = 24 * 3600 * 1000
CONTEXT_SLACK_BYTES = 512
"""By how many bytes a delete may exceed its key's stored versions, and still not count against a disk quota."""
OVER_SHARE = "the member's disk is short of space, and this write exceeds the user's daily share of it"


class Price(NamedTuple):
    """The bytes that uploads count against a disk quota, and whether they add to the blobs or only remove data."""

    total: int = 0
    has_blobs: bool = False
    only_removes: bool = True

    def plus(self, other: Price) -> Price:
        return Price(
            self.total + other.total,
            self.has_blobs or other.has_blobs,
            self.only_removes and other.only_removes,
        )


class Account(Message, frozen=True):
    """How much of one day's disk quota a user has `spent`. `waiting` is the cost of an upload that did not fit."""

    day: int
    spent: int = 0
    waiting: Price | None = None


class Bill:
    """What the uploads of one commit count against a user's disk quota.

    `declared_bytes` has the total size of the blobs that they refer to, by keyspace.
    """

    def __init__(self, user: str, ranges: Ranges) -> None:
        self.user, self.ranges = user, ranges
        self.price = Price()
        self.declared_bytes = Counter[int]()


class Space:
    """Enforces each user's daily quota for uploads from leaves, while the disk is short of space."""

    def __init__(self, root: StoreComponents, blobs: BlobCatalog) -> None:
        self._root = root
        self._replica = root.replica
        self._blobs = blobs
        self._turned_away = 0, -inf
        """The space that the last upload that did not fit has asked for, and when it was tried."""
        self._unsettled_bytes = self._unsettled_s = 0.0
        self._user_count = -1, 0

    def admits(self, turn: Turn, bill: Bill, rows: list[Row]) -> bool:
        """Add the cost of one key's rows to `bill`, and return whether the total fits into its user's disk quota."""
        bill.price = bill.price.plus(self._price(bill, rows))
        return self._fits(turn, bill)

    def take_chunk(self, turn: Turn, bill: Bill, chunk: ChargeLeafChunk) -> bool:
        """Charge for the next chunk of a blob, and return True, if the rest of that blob fits into the disk quota.

        The chunk takes space even if no row ever refers to it.
        """
        bill.price = _chunks_price(chunk.chunks_left, chunk.bytes_left)
        if fits := self._fits(turn, bill):
            bill.price = _chunks_price(1, chunk.size)
            self.charge(turn, bill)
        return fits

    def charge(self, turn: Turn, bill: Bill) -> None:
        price, now = bill.price, turn.now
        if not (price.total and self._root.disk.state.total_bytes):
            return
        account = old = self._account(bill.user, now)
        if (waiting := old.waiting) and (
            self._is_ample(now, bill, waiting) or self._is_within_share(old, bill, waiting)
        ):
            account = replace(account, waiting=None)
        if not self._is_ample(now, bill, price):
            account = replace(account, spent=account.spent + price.total)
        self._unsettled_bytes, self._unsettled_s = self._unsettled(now) + price.total, now.mono_s
        if account != old:
            self._write(turn, bill.user, account)

    def is_short(self, now: Instant) -> bool:
        """Return whether the quotas apply: to all uploads, or to a large one that is waiting."""
        (cost, tried_s), disk = self._turned_away, self._root.disk.state
        wanted = cost + self._unsettled(now) if now.mono_s < tried_s + TURNED_AWAY_S else 0
        return bool(disk.total_bytes) and disk.free_bytes - wanted < disk.total_bytes // LOW_SPACE_DIVISOR

    def is_over_share(self, user: str, now: Instant) -> bool:
        """Return whether an upload of a user has exceeded today's disk quota, and is not known to fit by now."""
        return self._account(user, now).waiting is not None

    def _fits(self, turn: Turn, bill: Bill) -> bool:
        """Return whether a bill fits into its user's disk quota, and record it as waiting if not."""
        price = bill.price
        if not price.total or self._is_ample(turn.now, bill, price):
            return True
        account = self._account(bill.user, turn.now)
        if self._is_within_share(account, bill, price):
            return True
        self._turned_away = price.total + self._backup_bytes(bill, price), turn.now.mono_s
        if account.waiting is None:
            self._write(turn, bill.user, replace(account, waiting=price))
        return False

    def _price(self, bill: Bill, rows: list[Row]) -> Price:
        """Return what the rows of one key count against a disk quota.

        Rows that only remove what the member holds are free.
        """
        new = [
            row
            for row in rows
            if (old := self._replica.newest(row.full_key)) is None or old.value != row.value
        ]
        price = self._versions_price(list(filter(_is_version, new)))
        for row in filterfalse(_is_version, new):
            price = price.plus(self._row_price(row))
        if refs := blobs_named(new):
            keyspace, declared = rows[0].keyspace, bill.declared_bytes
            before = self._repeated_bytes(keyspace, declared[keyspace])
            # A false size must not overflow an account.
            declared[keyspace] += sum(min(ref.size, BLOB_BYTES_MAX) for ref in refs)
            cost = COPIES * (self._repeated_bytes(keyspace, declared[keyspace]) - before)
            price = price.plus(Price(cost, has_blobs=cost > 0, only_removes=False))
        return price

    def _repeated_bytes(self, keyspace: int, added_bytes: int = 0) -> int:
        """Return by how much a keyspace's references to blobs, with new ones, exceed `COPIES` times its chunks."""
        declared = self._blobs[keyspace].declared_bytes if keyspace in self._blobs else 0
        return max(0, declared + added_bytes - COPIES * self._blobs.bytes_stored[keyspace])

    def _row_price(self, row: Row) -> Price:
        entry, old = row.entry, self._replica.newest(row.full_key)
        is_reset = entry.keyspace == COUNTERS_KEYSPACE and entry.key != increment_key(entry.key)
        if is_reset:
            old = self._replica.newest((COUNTERS_KEYSPACE, increment_key(entry.key)))
        is_removal = is_reset or _has_no_content(entry)
        return (
            Price() if is_removal and old is not None else Price(COPIES * row.size, only_removes=is_removal)
        )

    def _versions_price(self, rows: list[Row]) -> Price:
        """Return what the versions of a key in an `fww` or `manual` keyspace count against a disk quota.

        They are free if they supersede live versions, and have at most half of their size. That includes the deletes
        of `files` and `sql sync`, which are short values.
        """
        if not rows:
            return Price()
        prefix, size = siblings.version_prefix(rows[0].owner), sum(row.size for row in rows)
        stored = newest_rows(self._replica, self._root.store, prefix, corrupt=[])
        before, uploaded = siblings.KeyVersions(stored), siblings.KeyVersions(row.entry for row in rows)
        ended = [
            version for version in before.live if version.counter <= uploaded.superseded.get(version.name, 0)
        ]
        old_bytes, new_bytes = (
            sum(len(version.entry.value or b"") for version in its) for its in (ended, uploaded.all)
        )
        size_max = (
            sum(Row.of(rows[0].owner, entry).size for entry in stored)
            + CONTEXT_SLACK_BYTES
            + len(rows[0].key)
        )
        if ended and 2 * new_bytes <= old_bytes and size <= size_max and not blobs_named(rows):
            return Price()
        return Price(COPIES * size, only_removes=new_bytes < old_bytes or not uploaded.live)

    def _is_ample(self, now: Instant, bill: Bill, price: Price) -> bool:
        total = self._root.disk.state.total_bytes
        left = self._free_bytes(bill, price) - self._unsettled(now) - price.total
        return not total or left >= total // LOW_SPACE_DIVISOR

    def _is_within_share(self, account: Account, bill: Bill, price: Price) -> bool:
        """Return whether an upload fits into its user's daily quota.

        All quotas together are half of the usable free space. The other half is for removals that are not free, such
        as the delete of a key that this member does not hold, which adds a tombstone.
        """
        users = self._root.keyspaces.users
        if self._user_count[0] != users.change_count:
            self._user_count = users.change_count, len(users.users())
        rest = self._free_bytes(bill, price) - min(KEPT_BYTES_MAX, self._root.disk.state.total_bytes // 16)
        share = rest // (2 * max(1, self._user_count[1]))
        return account.spent + price.total <= (2 * share if price.only_removes else share)

    def _free_bytes(self, bill: Bill, price: Price) -> int:
        return self._root.disk.state.free_bytes - self._backup_bytes(bill, price)

    def _backup_bytes(self, bill: Bill, price: Price) -> int:
        """Return the space that an upload must leave for a backup of its user's repeated references to blobs."""
        keyspaces = {keyspace for keyspace, _ in bill.ranges.writable} if price.has_blobs else ()
        return COPIES * sum(map(self._repeated_bytes, keyspaces))

    def _unsettled(self, now: Instant) -> float:
        return self._unsettled_bytes * exp(min(0.0, self._unsettled_s - now.mono_s) / SETTLE_S)

    def _today(self, now: Instant) -> int:
        return self._root.time.time_ms(now) // DAY_MS

    def _account(self, user: str, now: Instant) -> Account:
        entry, day = self._replica.newest((SYSTEM_KEYSPACE, ACCOUNT_PREFIX + user.encode())), self._today(now)
        account = try_decode(entry.value if entry else None, Account)
        return account if account is not None and account.day == day else Account(day)

    def _write(self, turn: Turn, user: str, account: Account) -> None:
        self._replica.put(turn, (SYSTEM_KEYSPACE, ACCOUNT_PREFIX + user.encode()), encode(account), 0)


def _chunks_price(count: int, size: int) -> Price:
    return Price(COPIES * size + count * FILE_BYTES, has_blobs=True, only_removes=False)


def _is_version(row: Row) -> bool:
    return row.hidden_keyspace == SIBLINGS_KEYSPACE and row.value is not None


def _has_no_content(entry: Entry) -> bool:
    return entry.value is None or entry.is_deleted_counter or entry.is_versioned or is_header(entry)
