"""The replica: the current entry of each key, and how much this node has of what each origin wrote.

The last write wins: an entry replaces another one of its key iff its rank is greater (`Entry.rank`).
Rows are staged first, and count when their commit is durable. Until then only later decisions of this node see them,
in the *overlay*, and what they cover in `reached` (origins.py). A failed commit takes everything with it that is
staged (see `Stage`), so it is undone by forgetting both. Sequence numbers are never used again.

Invariants, which the simulator checks after every event:
- S1: a dot names one entry for ever
- S2: what is covered is held durably, or what supersedes it is
- S3: an arriving entry whose dot is covered, but which is not here, was superseded: it is dropped
- S4: merging is idempotent, commutative and associative
- S5: an entry from the future is neither merged nor covered, unless voters have decided on it
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import TypeGuard

import msgspec

from ..clock import COUNTER_BITS, HybridClock
from ..effects import Altered, Entry, HeadRow, MarkRow
from ..errors import Fault, Refused, RemoteFault
from ..keyspaces.names import SYSTEM_KEYSPACE, Keyspaces
from ..limits import ORIGINS_KNOWN_MAX, RESERVED_MS, RESERVED_SEQS, STAGED_BYTES_MAX
from ..part import Part
from ..turn import Turn
from ..types import CommitNumber, Instant, LinkId, NodeId, Slot, node_text
from .coverage import NOTHING, Coverage
from .entry import from_rows, outranks, row_bytes
from .folds import is_fold
from .messages import Batch, batches_of
from .moments import Moments
from .origins import Origins
from .pending import Block, Overlay, Pending, Staged
from .store import DamagedRow, Origin, Store, damaged_row
from .tally import Census, Tally, TallySum
from .voids import Voids
from .walk import Walk

HLC_MARK = "hlc"
TALLY_MARK = "tally"
LINEAGE_MARK = "lineage"
RESERVED_MARK = "reserved"
ERASED_MARK = "erased"


STEP_BACK_MS = 1000
"""When cluster time goes back by less than this, it is noise of the measurement."""

CENSUS_AGAIN_S = 24 * 3600.0
"""How often everything that is stored is counted again: a disk may lose something while the node runs."""


class Replica(Origins, Part):
    """The entries of all keys, as this node has them. `origin` is the one under which it writes now."""

    def __init__(self, origin: Origin, store: Store, clock: HybridClock, keyspaces: Keyspaces) -> None:
        super().__init__(store)
        self.origin, self._store, self._clock = origin, store, clock
        self._reserved = self._durable_block = Block.decode(store.mark(RESERVED_MARK))
        self._written = {lineage: head for (node, lineage), head in self.vector.items() if node == origin[0]}
        self.next_seq = self.own_head + 1
        if (
            self._reserved.lineage == self.lineage
        ):  # entries of the last block may have been answered, and lost
            self.next_seq = max(self.next_seq, self._reserved.seq + 1)
            clock.observe(self._reserved.hlc)
        self._skipped = (self.origin, self.own_head, self.next_seq)
        """Numbers between these two were used by nobody, or for what this store has lost."""
        self.overlay = Overlay()
        self._pending: deque[Pending] = deque()
        self._staged_bytes = 0
        self._current: Pending | None = None
        self.fresh: tuple[list[Entry], dict[Origin, int]] = ([], {})
        """What the last commit has brought: our own entries, and what is new in the heads that are told."""
        self.current: list[Entry] = []
        """All entries that it made current, in their order."""
        self.tally = Tally(store.mark(TALLY_MARK))
        self.moments = Moments(self.vector, self.tops)
        self._census_s = 0.0
        """When the next census is due."""
        self.erased_ms = int.from_bytes(store.mark(ERASED_MARK) or b"", "big")
        """What has expired by this time has no value here (see erasing.py)."""
        self.latest_erased_ms = self.erased_ms
        """The same for some entries: the clock may have been set back since."""
        self.hides: Callable[[Entry], bool] = lambda _: False
        """Whether the run in which an entry was to live is over."""
        self.on_replaced: Callable[[Entry, Entry], None] = lambda entry, current: None
        """Hears that an entry takes the place of that of another node."""
        self.on_lost: Callable[[Entry, Entry], None] = lambda entry, current: None
        """Hears that an entry has come from another node that is older than the current one."""
        self.blank: Refused | None = None
        """Why this node cannot say that something is not there; None: it can (see first_sync.py)."""
        self.held_back: dict[Origin, Entry] = {}
        """For each origin the first entry that lies too far in the future to be merged, without its value. Neither it
        nor any later one is covered."""
        self._keyspaces = keyspaces
        """They are told of each entry that defines one."""
        self.voids = Voids(self._keyspaces.has_voters)
        for entry in store.scan(SYSTEM_KEYSPACE, b"", None):
            self._keyspaces.note(entry.key, entry.value, entry.hlc)
            self.folds.note(entry.key, entry.value, is_durable=True)
        self.folds.moved({})
        self.walks: dict[LinkId, Walk] = {}
        """Walks under way, by the link of their reader. They are told of every entry that is replaced."""

    # What this node writes

    @property
    def lineage(self) -> int:
        """The lineage under which this node writes. It also names this store."""
        return self.origin[1]

    def begin_lineage(self, turn: Turn, lineage: int) -> None:
        """Number our entries from 1 again, under a lineage that nobody can have entries of."""
        self.origin = (self.origin[0], lineage)
        self.next_seq = 1
        self._commit_of(turn)
        turn.stage(MarkRow(LINEAGE_MARK, lineage.to_bytes(8, "big")))

    @property
    def own_head(self) -> int:
        """Up to which number our entries are durable."""
        return self.vector.get(self.origin, 0)

    def written(self, lineage: int) -> int:
        """The last number of ours that is durable in a lineage.

        Peers were sent everything up to it. What they have given back to this node since does not count.
        """
        return self._written.get(lineage, 0)

    def has_lost(self, heads: Mapping[Origin, int]) -> bool:
        """Whether somebody who knows these heads knows what is not here any more, as the whole disk was set back."""
        origin, head, first = self._skipped
        return head < self.folds.head_in(heads, origin) < first

    def put(self, turn: Turn, slot: Slot, value: bytes | None, expires_ms: int, renews: int = 0) -> Entry:
        """Stage a write of this node. `value` None: a delete. `renews`: see `Entry`."""
        current = self.newest(slot)
        if current is not None and not self.voids.is_void(current):
            self._clock.observe(current.hlc)
        return self._write(turn, slot, current, value, self._clock.tick(turn.now), expires_ms, renews)

    def record(self, turn: Turn, slot: Slot, value: bytes | None, stamp: int) -> None:
        """Stage a value that voters have decided on, under their stamp. It spreads like any write of this node."""
        self._clock.follow(stamp, turn.now)
        self._write(turn, slot, self.newest(slot), value, stamp, 0, can_wait=True)

    def write_again(self, turn: Turn, entry: Entry) -> None:
        """Stage an entry of this node under its present lineage, with the stamp that it had."""
        slot = entry.keyspace, entry.key
        self._write(turn, slot, self.newest(slot), entry.value, entry.hlc, entry.expires_ms, entry.renews)

    def is_reserved(self, entry: Entry) -> bool:
        """Whether no later start can use the number or the stamp of this entry of ours again."""
        block = self._durable_block
        return entry.lineage == block.lineage and entry.seq <= block.seq and entry.hlc <= block.hlc

    def reserve(self, turn: Turn) -> None:
        """Reserve the next block of numbers and stamps. It is staged when half of the last one is used."""
        block, time_ms = self._reserved, self._clock.time.time_ms(turn.now)
        is_ample = block.lineage == self.lineage and block.seq >= self.next_seq + RESERVED_SEQS // 2
        if is_ample and block.hlc >= (time_ms + RESERVED_MS // 2) << COUNTER_BITS:
            return
        # From the clock, not from the last stamp: quick restarts would add up to a stamp that peers hold back.
        hlc = max((time_ms + RESERVED_MS) << COUNTER_BITS, self._clock.last + RESERVED_SEQS)
        self._reserved = Block(self.lineage, self.next_seq + RESERVED_SEQS, hlc)
        self._commit_of(turn).reserved = self._reserved
        turn.stage(MarkRow(RESERVED_MARK, msgspec.msgpack.encode(self._reserved)))

    # What is here

    @property
    def is_behind(self) -> bool:
        """Whether too much is staged: the disk may be slower than clients and peers together."""
        return self._staged_bytes > STAGED_BYTES_MAX

    def is_durable(self, entry: Entry) -> bool:
        return entry.seq <= self.vector.get(entry.origin, 0)

    def newest(self, slot: Slot) -> Entry | None:
        """The newest entry of a key, stored or staged, also a delete."""
        staged = self.overlay.by_slot.get(slot)
        return staged.entry if staged is not None else self._stored(slot)

    def known(self, slot: Slot) -> Entry | Refused | None:
        """The same for who decides by it: refused where the row is damaged, or there may be one that has not come."""
        try:
            staged = self.overlay.by_slot.get(slot)
            return (staged.entry if staged is not None else self._store.get(*slot)) or self.blank
        except DamagedRow:
            return damaged_row(slot[1])

    def is_newest(self, entry: Entry) -> bool:
        newest = self.newest((entry.keyspace, entry.key))
        return newest is not None and newest.version == entry.version

    def exists(self, slot: Slot, time_ms: int) -> bool:
        return self.lives(self.newest(slot), time_ms)

    def lives(self, entry: Entry | None, time_ms: int) -> TypeGuard[Entry]:
        """Whether clients see this entry."""
        return entry is not None and entry.live_at(time_ms) and not entry.is_lease and not self.hides(entry)

    @property
    def has_staged(self) -> bool:
        return bool(self.overlay.by_slot)

    def is_staged(self, slot: Slot) -> bool:
        return slot in self.overlay.by_slot

    def is_under_way(self, entry: Entry) -> bool:
        """Whether this very entry is on its way to the disk. It may be there already, before its commit says so."""
        staged = self.overlay.by_slot.get((entry.keyspace, entry.key))
        return staged is not None and staged.entry == entry

    def staged(self) -> list[Entry]:
        """The staged entry of each key that has one. There may be many: this is not for every request."""
        return [staged.entry for staged in self.overlay.by_slot.values()]

    def staged_in(self, keyspace: int) -> list[Entry]:
        """The same, of one keyspace."""
        return [entry for entry in self.staged() if entry.keyspace == keyspace]

    # What peers ask for and send

    def walk(self, reader: LinkId, heads: dict[Origin, int], above: int = 0) -> Walk:
        """Begin to read everything that a peer with these heads lacks. Replaces an earlier walk for that reader."""
        floor = self.beyond(heads)
        walk = Walk(self.vector, floor, self.overlay.by_slot, above)
        self.walks[reader] = walk
        return walk

    def merge(
        self, turn: Turn, origin: Origin, entries: Iterable[Entry], *, covered_too: bool = False
    ) -> int:
        """Stage those entries that are newer than what is here; returns how many. Raises RemoteFault QUOTA.

        Leaves out those from the future (see `held_back`). `covered_too`: what superseded a row here may be void now.
        """
        self.advance(turn, origin, 0)  # known from its first row on, not only when its head moves
        covered = self.reached[origin]
        merged = 0
        for entry in entries:
            if covered.has(entry.seq) and not covered_too:
                continue
            if not self._is_mergeable(entry, turn.now):
                self._hold_back(turn, origin, entry)
                break  # whatever its author wrote later is further ahead still
            if entry.value is not None and 0 < entry.expires_ms <= self.erased_ms:
                entry = msgspec.structs.replace(entry, value=None)
            current = self.newest((entry.keyspace, entry.key))
            if current is None or self._beats(entry, current):
                self._stage(turn, entry, current)
                for tops in (self.tops, self._commit_of(turn).tops):
                    tops[origin] = max(entry.seq, tops.get(origin, 0))
                if entry.seq > self.vector.get(origin, 0):
                    self.ahead[origin] = None
                if entry.keyspace == SYSTEM_KEYSPACE:  # the cut of this very session may name it
                    self.folds.note(entry.key, entry.value, is_durable=False)
                merged += 1
            else:
                self.on_lost(entry, current)
        return merged

    def merge_batch(self, turn: Turn, author: NodeId, batch: Batch) -> bool:
        """Merge a batch, and cover its range. Returns False when something before its end is missing."""
        if self.is_behind:
            return False
        origin = (author, batch.lineage)
        self.merge(turn, origin, from_rows(origin, batch.rows, batch.renews))
        held = self.held_back.get(origin)
        if held is not None and held.seq <= batch.last:
            return False  # what the held entry supersedes in this batch is not among its rows
        self._cover(turn, origin, batch.first, batch.last)
        return self.reached_head(origin) >= batch.last

    def advance(self, turn: Turn, origin: Origin, head: int) -> None:
        """Cover everything up to `head`: all of it is staged here, or superseded. Raises RemoteFault QUOTA."""
        self._cover(turn, origin, 0, head)

    # Commits

    def seal(self, turn: Turn) -> None:
        """End the turn: add the rows that must be stored along with the entries."""
        if self._current is None:
            return
        pending, self._current = self._current, None
        for (node, lineage), coverage in pending.covered.items():
            row = HeadRow(node, lineage, coverage.head, coverage.beyond)
            turn.stage(row, can_wait=bool(pending.entries))
        if pending.entries:
            turn.stage(MarkRow(HLC_MARK, self._clock.last.to_bytes(8, "big")), can_wait=True)
            turn.stage(MarkRow(TALLY_MARK, self.tally.encode()), can_wait=True)
        self._pending.append(pending)

    def stored(self, turn: Turn, number: CommitNumber) -> None:
        self.fresh = self.committed(number)

    def committed(self, number: CommitNumber) -> tuple[list[Entry], dict[Origin, int]]:
        """Everything staged up to `number` is durable. Returns our own entries among it, and the heads that moved."""
        own: list[Entry] = []
        self.current = []
        covered: dict[Origin, Coverage] = {}
        while self._pending and self._pending[0].number <= number:
            pending = self._pending.popleft()
            self._staged_bytes -= pending.size
            self.tally.commit(pending.change, pending.expires_ms)
            for origin, coverage in pending.covered.items():
                self.moments.cover(origin, self.vector.get(origin, 0), coverage.head)
                self.vector[origin] = coverage.head
            for origin, seq in pending.tops.items():
                self.moments.hold(origin, seq, self.vector.get(origin, 0))
            self.moments.note(self.tally.durable.rows)
            covered.update(pending.covered)
            self._durable_block = pending.reserved or self._durable_block
            own += pending.own
            self.current += pending.entries
            for entry in pending.entries:
                self._drop_staged((entry.keyspace, entry.key), pending.number)
        self.durable.update(covered)
        for origin, coverage in covered.items():
            if self.top_of(origin) <= coverage.head:
                self.ahead.pop(origin, None)
        return own, self.folds.moved({origin: coverage.head for origin, coverage in covered.items()})

    def failed(self, turn: Turn, refusal: Refused) -> None:
        self.tally.roll_back()
        self._staged_bytes = 0
        self._reserved = self._durable_block
        self.overlay = Overlay()
        self._pending.clear()
        self.reached = dict(self.durable)

    def batches(self, own: list[Entry], *, confirm: bool = False) -> list[Batch]:
        """Messages with our entries that became durable, for all other members, in pieces that fit a frame.

        `confirm`: they are to answer at once. The ranges leave no gaps, so numbers that were never stored are
        covered.
        """
        batches: list[Batch] = []
        for lineage in sorted({entry.lineage for entry in own}):
            entries = [entry for entry in own if entry.lineage == lineage]
            batches += batches_of(lineage, self.written(lineage) + 1, entries, confirm=confirm)
            self._written[lineage] = entries[-1].seq
        return batches

    # Counting

    def count_on(self, turn: Turn) -> None:
        """Go on with the census of the store, if there is one, or it is time for the next."""
        if self.tally.census.is_complete:
            if turn.now.mono_s < self._census_s:
                return
            self.tally.census = Census()
        wrong = self.tally.count_on(self._store, self.staged())
        if wrong is None:
            return
        self._census_s = turn.now.mono_s + CENSUS_AGAIN_S
        self.moments.forget()
        self.moments.note(self.tally.durable.rows)
        if wrong.keys or wrong.digest:
            note = "the disk holds something else than was written there; peers bring back what they have"
            turn.log("store.altered", keys=f"{wrong.keys:+}", note=note)
            turn.stage(MarkRow(TALLY_MARK, self.tally.encode()))
            turn.do(Altered(wrong.keys))

    def tick(self, turn: Turn) -> None:
        self.sweep(self._clock.time.time_ms(turn.now))

    def sweep(self, time_ms: int) -> None:
        """Take expired entries out of the digest, but for those of a commit under way. They stay as tombstones.

        When cluster time was corrected backwards, entries that are alive again are added again.
        """
        under_way = [*self._pending, *filter(None, [self._current])]
        time_ms = min([time_ms, *(pending.expires_ms - 1 for pending in under_way)])
        if time_ms > self.tally.swept_ms:
            self.tally.expire(self._store, time_ms)
        elif time_ms < self.tally.swept_ms - STEP_BACK_MS and not under_way:
            self.tally.revive(self._store, time_ms)

    def release(self, now: Instant) -> bool:
        """Whether the time of entries that were held back has come. Then they have to be pulled again."""
        due = [origin for origin, held in self.held_back.items() if self._is_mergeable(held, now)]
        for origin in due:
            del self.held_back[origin]
        return bool(due)

    def _is_mergeable(self, entry: Entry, now: Instant) -> bool:
        """Whether an entry may be merged now. One from the future must wait, unless voters have decided on it: they
        give the next value of that key a later stamp."""
        is_harmless = self.voids.is_void(entry) or self._clock.follow(entry.hlc, now)
        return is_harmless or self._keyspaces.has_voters(entry.keyspace)

    def _hold_back(self, turn: Turn, origin: Origin, entry: Entry) -> None:
        """Leave out an entry from the future. It is not covered, so it comes again later."""
        held = self.held_back.get(origin)
        if held is None:
            turn.log("entry.held_back", author=node_text(entry.node)[:8], why="its stamp lies in the future")
        if held is None or entry.seq < held.seq:
            self.held_back[origin] = msgspec.structs.replace(entry, value=None)

    def _cover(self, turn: Turn, origin: Origin, first: int, last: int) -> None:
        if origin == self.origin:
            last = min(last, self.next_seq - 1)  # nobody else says what we have written
        if last < first:
            return
        before = self.reached.get(origin)
        if before is None and is_fold(origin):
            raise RemoteFault(Fault.MALFORMED, "entries under the name of a fold")
        if before is None and len(self.reached) >= ORIGINS_KNOWN_MAX:
            raise RemoteFault(Fault.QUOTA, f"more than {ORIGINS_KNOWN_MAX} origins")
        after = (before or NOTHING).with_range(first, last)
        if after != before:
            self._commit_of(turn).covered[origin] = self.reached[origin] = after
            self.ahead[origin] = None

    def _commit_of(self, turn: Turn) -> Pending:
        if self._current is None:
            self._current = Pending(turn.number, TallySum(), [], {}, [])
        return self._current

    def _write(
        self,
        turn: Turn,
        slot: Slot,
        current: Entry | None,
        value: bytes | None,
        hlc: int,
        expires_ms: int,
        renews: int = 0,
        *,
        can_wait: bool = False,
    ) -> Entry:
        entry = Entry(*slot, hlc, *self.origin, self.next_seq, value, expires_ms, renews)
        self.next_seq += 1
        self._stage(turn, entry, current, can_wait=can_wait)
        pending = self._commit_of(turn)
        pending.own.append(entry)
        pending.covered[self.origin] = self.reached[self.origin] = Coverage(entry.seq)
        self.ahead[self.origin] = None
        return entry

    def _stage(self, turn: Turn, entry: Entry, current: Entry | None, *, can_wait: bool = False) -> None:
        slot = (entry.keyspace, entry.key)
        if current is not None:
            for walk in self.walks.values():
                walk.replaced(current)
            if current.node != entry.node:
                self.on_replaced(entry, current)
        pending = self._commit_of(turn)
        pending.change += self.tally.replace(current, entry)
        if entry.expires_ms or (current is not None and current.expires_ms):
            ends = [it.expires_ms for it in (current, entry) if it is not None and self.tally.counts(it)]
            pending.expires_ms = min([pending.expires_ms, *filter(None, ends)])
        size = row_bytes(entry)
        pending.size += size
        self._staged_bytes += size
        pending.entries.append(entry)
        self.overlay.add(slot, Staged(turn.number, entry))
        turn.stage(entry, can_wait=can_wait)

    def _drop_staged(self, slot: Slot, number: CommitNumber) -> None:
        self.overlay.drop(slot, number)
        if slot[0] == SYSTEM_KEYSPACE:
            entry = self._stored(slot)
            value, stamp = (entry.value, entry.hlc) if entry is not None else (None, 0)
            self._keyspaces.note(slot[1], value, stamp)
            self.folds.note(slot[1], value, is_durable=True)

    def _beats(self, entry: Entry, other: Entry) -> bool:
        """Whether an entry replaces another one: the later version wins, but a void entry loses against any other."""
        voids = self.voids.is_void(entry), self.voids.is_void(other)
        if voids[0] != voids[1]:
            return voids[1]
        return outranks(entry, other)

    def _stored(self, slot: Slot) -> Entry | None:
        try:
            return self._store.get(*slot)
        except DamagedRow:
            return None  # any intact version is better than a damaged one
