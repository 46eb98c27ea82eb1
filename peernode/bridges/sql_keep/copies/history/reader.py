"""Finds and rebuilds the past states of a database copy, whether or not `sql keep` and the daemon are running."""

import os
import sqlite3
import tempfile
from array import array
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import reduce
from operator import xor
from pathlib import Path
from typing import Literal, NamedTuple

from ....history_space import GAP_MS_MIN
from ...shared.database import SqliteFile
from ...shared.page_checksums import FileHead, PageChecksums, PageReader, page_checksum
from ...shared.page_collections import PageSet
from ...shared.tamper_detection import FileTampered
from ...shared.transfer import ProgressListener
from ...shared.wal import write_all
from .records import Mark, ReplacedPages, difference
from .segments import PINNED, SOUND, history_path, list_pinned, list_segments, read_segment

Position = tuple[str, int]
"""A position in the undo log: the name of a segment file, and the offset of a record in it."""


class State(NamedTuple):
    """A past state of a database copy, from its history.

    `next_ms` is when the next state was published, or None. `has_gap` means that the database may have had unrecorded
    states before the next one or, for the newest state, since. `precedes_eviction` means that the history has dropped
    the next states. `pinned` is the directory with a full copy of the state, if the undo log cannot supply its pages.
    """

    mark: Mark
    position: Position
    is_recoverable: bool
    next_ms: int | None
    has_gap: bool
    precedes_eviction: bool = False
    pinned: Path | None = None


class Period(NamedTuple):
    """One line of `sql history`: consecutive `recoverable` or `lost` states, or a gap of `missed` ones."""

    status: Literal["recoverable", "lost", "missed"]
    from_ms: int
    until_ms: int | None
    states: int


@contextmanager
def open_history(database: Path, listener: ProgressListener) -> Iterator[HistoryReader]:
    """Yield a reader for the history of the resolved path `database`, and hold a snapshot of that file.

    A file that is missing or corrupt supplies no pages. Raises OSError, sqlite3.Error and FileTampered.
    """
    directory = history_path(database)
    settled = max(list_segments(directory).items(), default=("", 0))
    with closing(SqliteFile(database)) as file, ExitStack() as stack:
        file.on_progress = listener
        try:
            read = _snapshot(file, stack)
        except FileNotFoundError, FileTampered, sqlite3.OperationalError:
            file.close()  # `sql keep` may just have replaced the file, as it does for a new page size
            read = _snapshot(file, stack)
        yield HistoryReader(directory, file.checksums, read, settled)


def _snapshot(file: SqliteFile, stack: ExitStack) -> PageReader:
    """Return a reader for a snapshot that lasts as long as `stack`. A missing or corrupt file has no pages."""
    try:
        if file.path.exists():
            return stack.enter_context(file.snapshot())
    except sqlite3.DatabaseError as error:
        if isinstance(error, sqlite3.OperationalError):
            raise
    return file.read_page


class HistoryReader:
    """Rebuilds a database's past states from the undo log in `directory` and a snapshot of the file.

    The snapshot's pages have `checksums`. The log must be read after the snapshot was taken. States that were logged
    before the position `settled` precede the snapshot.
    """

    def __init__(
        self, directory: Path, checksums: PageChecksums, read: PageReader, settled: Position
    ) -> None:
        self._directory = directory
        self._checksums = checksums
        self._read = read
        self._settled = settled
        self._segments = list(list_segments(directory))

    def states(self) -> Iterator[State]:
        """Yield each state in the history once, from the newest to the oldest."""
        marks = ((pinned_mark(pinned), pinned) for pinned in list_pinned(self._directory, (PINNED, SOUND)))
        pinned = {(mark.at_ms, mark.total): (mark, path) for mark, path in marks if mark}
        later: Mark | None = None
        for state in self.logged_states():
            later = state.mark
            if (found := pinned.pop((later.at_ms, later.total), None)) and not state.is_recoverable:
                yield state._replace(is_recoverable=True, pinned=found[1])
            else:
                yield state
        for mark, path in reversed(pinned.values()):
            is_followed = is_next(mark, later) if later else mark.total == self._checksums.total
            next_ms = later.at_ms if later else None
            yield State(mark, ("", 0), True, next_ms, False, not is_followed, path)
            later = mark

    def logged_states(self) -> Iterator[State]:
        """Yield the states in the undo log, newest first, without consulting the full copies of old states."""
        later: State | None = None
        for mark, position, is_recoverable in self._marks():
            if later is None:
                later = State(mark, position, is_recoverable, None, mark.total != self._checksums.total)
            elif (mark.at_ms, mark.total) == (later.mark.at_ms, later.mark.total):
                later = later._replace(mark=mark)
                if not later.is_recoverable:
                    later = later._replace(position=position, is_recoverable=is_recoverable)
            else:
                yield later
                later = State(mark, position, is_recoverable, later.mark.at_ms, is_gap(mark, later.mark))
        if later is not None:
            yield later

    def with_checksum(self, total: int | None) -> State | None:
        """Return the newest recoverable state that has the file checksum `total`, or None."""
        return next(
            (state for state in self.states() if state.is_recoverable and state.mark.total == total), None
        )

    def last_before(self, before_ms: int) -> tuple[State | None, State | None]:
        """Return the last recoverable state published before `before_ms`, and the last lost one if that is later.

        Either may be None. States are compared by their times and not by their order in the log, so that a step of
        the writer's clock hides no state.
        """
        best: dict[bool, State] = {}
        for state in self.states():
            rival = best.get(state.is_recoverable)
            if state.mark.at_ms < before_ms and (rival is None or state.mark.at_ms > rival.mark.at_ms):
                best[state.is_recoverable] = state
        last = max(best.values(), key=lambda state: (state.mark.at_ms, state.position), default=None)
        return best.get(True), None if last is best.get(True) else last

    def last_arrived(self, before_ms: int) -> tuple[State | None, State | None]:
        """Return the last recoverable state received before `before_ms`, and the last lost one if that is later.

        Either may be None. Unlike `last_before`, this uses the time at which the database copy received each state,
        so that no writer's clock matters.
        """
        lost = None
        for state in self.states():
            if state.mark.arrived_ms < before_ms:
                if state.is_recoverable:
                    return state, lost
                lost = lost or state
        return None, lost

    def pages(self, state: State, directory: Path) -> Iterator[tuple[int, bytes]]:
        """Yield the numbers and contents of a state's pages, in any order. The caller must verify them.

        Pages that were saved as differences are rebuilt in a temporary file in `directory`.
        """
        if state.pinned:
            for name in list_segments(state.pinned):
                for _, saved in read_segment(state.pinned, name):
                    yield from saved.unpacked() if isinstance(saved, ReplacedPages) else ()
            return
        found, chained = PageSet(), PageSet()
        for record in self._saved_after(state):
            wanted = {
                number for number in record.numbers if number <= state.mark.pages and number not in found
            }
            if record.bases:
                chained.update(wanted)
            elif wanted:
                yield from (
                    numbered_page for numbered_page in record.unpacked() if numbered_page[0] in wanted
                )
            found.update(wanted)
        if chained:
            yield from self._undo_differences(state, chained, directory)
        for number in range(1, min(state.mark.pages, len(self._checksums)) + 1):
            if number not in found:
                yield number, self._read(number)

    def _undo_differences(
        self, state: State, numbers: PageSet, directory: Path
    ) -> Iterator[tuple[int, bytes]]:
        """Yield the content that some pages had in `state`, by undoing their later changes one at a time."""
        size, spooled = state.mark.page_bytes, PageSet()
        with tempfile.TemporaryFile(dir=directory) as spool:

            def read(number: int) -> bytes:
                if number in spooled:
                    return os.pread(spool.fileno(), size, number * size)
                return self._read(number) if number <= len(self._checksums) else b""

            for record in self._saved_after(state, is_newest_first=True):
                saved = record.unpacked() if any(number in numbers for number in record.numbers) else ()
                for at, (number, page) in enumerate(saved):
                    if number not in numbers or len(page) != size:
                        continue
                    if record.bases:
                        if page_checksum(number, base := read(number)) != record.bases[at]:
                            continue
                        page = difference(page, base)
                    write_all(spool.fileno(), page, number * size)
                    spooled.update([number])
            yield from ((number, read(number)) for number in numbers)

    def _saved_after(self, state: State, *, is_newest_first: bool = False) -> Iterator[ReplacedPages]:
        step = -1 if is_newest_first else 1
        for name in [segment for segment in self._segments if segment >= state.position[0]][::step]:
            for offset, record in read_segment(self._directory, name)[::step]:
                if isinstance(record, ReplacedPages) and (name, offset) > state.position:
                    yield record

    def _marks(self) -> Iterator[tuple[Mark, Position, bool]]:
        """Yield each state in the undo log, newest first, with its position and whether it can be recovered.

        This applies the undo log to the page checksums alone, and tests whether they add up to the state's checksum.
        """
        checksums: array[int] = self._checksums.of_range(range(1, len(self._checksums) + 1))
        count, total = len(checksums), self._checksums.total
        for name in reversed(self._segments):
            for offset, record in reversed(read_segment(self._directory, name)):
                if isinstance(record, Mark):
                    total = reduce(xor, checksums[min(count, record.pages) : max(count, record.pages)], total)
                    count = record.pages
                    if total == record.total or (name, offset) < self._settled:
                        yield record, (name, offset), total == record.total
                    continue
                checksums.frombytes(bytes(checksums.itemsize * max(0, record.numbers[-1] - len(checksums))))
                for at, (number, checksum) in enumerate(zip(record.numbers, record.checksums, strict=True)):
                    if record.bases and record.bases[at] != checksums[number - 1]:
                        continue
                    if number <= count:
                        total ^= checksums[number - 1] ^ checksum
                    checksums[number - 1] = checksum


def pinned_mark(directory: Path) -> Mark | None:
    """Return the description of the state whose full copy is in `directory`, or None if it is damaged."""
    records = (
        record for name in list(list_segments(directory))[:1] for _, record in read_segment(directory, name)
    )
    return next((replaced for replaced in records if isinstance(replaced, Mark)), None)


def is_gap(mark: Mark, following: Mark | FileHead) -> bool:
    """Return whether the history may have missed database states between the states `mark` and `following`.

    States that are less than `GAP_MS_MIN` apart never count as having a gap.
    """
    return not is_next(mark, following) and abs(following.at_ms - mark.at_ms) >= GAP_MS_MIN


def is_next(mark: Mark, following: Mark | FileHead) -> bool:
    """Return whether the state `following` is the direct successor of the state `mark`.

    A sender's version names its predecessor. With failover, the positions in the page log are compared instead.
    """
    if following.previous_ms is None:
        return (following.fence, following.end) == (mark.fence, mark.end + 1)
    return following.previous_ms == mark.at_ms


def periods(states: Iterable[State]) -> list[Period]:
    """Group states, given newest first, into periods, oldest first. A step back in time also ends a period."""
    found: list[Period] = []
    for state in states:
        at_ms = state.mark.at_ms
        period = Period("recoverable" if state.is_recoverable else "lost", at_ms, at_ms, 1)
        if state.has_gap or state.precedes_eviction:
            found.append(Period("missed" if state.has_gap else "lost", at_ms, state.next_ms, 0))
        if found and found[-1].status == period.status and at_ms <= found[-1].from_ms:
            found[-1] = found[-1]._replace(from_ms=at_ms, states=found[-1].states + 1)
        else:
            found.append(period)
    return found[::-1]
