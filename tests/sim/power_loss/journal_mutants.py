"""Mutants of `StoreWriter`, each of which breaks one rule of the journal."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

from peernode.store import writer
from peernode.store.changes import Changes
from peernode.store.journal import files, records, recovery
from peernode.store.journal.files import JournalFile, journal_paths
from peernode.store.writer import StoreWriter


class AppendsUnsynced(StoreWriter):
    """Mutant that acknowledges a record without syncing it."""

    def append(self, file: JournalFile, changes: Changes) -> float:
        with patch.object(files, "_sync_data", lambda _: None):
            return super().append(file, changes)


class IgnoresFailedAppends(StoreWriter):
    """Mutant that repeats a failed sync of the journal, and trusts the second result."""

    def append(self, file: JournalFile, changes: Changes) -> float:
        with suppress(OSError):
            return super().append(file, changes)
        file._sync()
        self._count_commit()
        return 0.0


class EmptiesTooEarly(StoreWriter):
    """Mutant that empties a journal file before the database has its commits."""

    def write(self, changes: Changes, last_commit: int) -> float:
        for file in self.journal_files if self.can_append else ():
            if any(
                it.number == last_commit for it in records.find_records(Path(file.path).read_bytes(), None)
            ):
                file.clear()
        return super().write(changes, last_commit)


class EmptiesBeforeReplay(StoreWriter):
    """Mutant that empties the journal at startup as soon as it has read it."""

    def _replay(self) -> None:
        for file in self.journal_files:
            file.clear()
        super()._replay()


class KeepsReplayedRecords(StoreWriter):
    """Mutant that does not empty the journal at startup, so that new records follow those of the previous run."""

    def _replay(self) -> None:
        with patch.object(JournalFile, "clear", lambda _: None):
            super()._replay()


class HasNoChecksums(StoreWriter):
    """Mutant that accepts every record whose first and last bytes have reached the disk."""

    def _open_journal(self) -> recovery.Recovery:
        with patch.object(records, "crc32", lambda *_: 0):
            return super()._open_journal()

    def append(self, file: JournalFile, changes: Changes) -> float:
        with patch.object(records, "crc32", lambda *_: 0):
            return super().append(file, changes)


class SkipsDirectorySync(StoreWriter):
    """Mutant that does not make the names of the journal files durable."""

    def _open_journal(self) -> recovery.Recovery:
        with patch.object(writer, "sync_directory", lambda _: None):
            return super()._open_journal()


class ReplaysOneFile(StoreWriter):
    """Mutant that overlooks the second journal file at startup."""

    def _open_journal(self) -> recovery.Recovery:
        with patch.object(recovery, "journal_paths", lambda path: journal_paths(path)[:1]):
            return super()._open_journal()


class CountsBeforeSync(StoreWriter):
    """Mutant that counts a commit before it is durable, so that a torn tail looks like a loss."""

    def append(self, file: JournalFile, changes: Changes) -> float:
        self._counter.set(self.last_commit + 1)
        with patch.object(self._counter, "set"):
            return super().append(file, changes)


JOURNAL_MUTANTS = (
    AppendsUnsynced,
    IgnoresFailedAppends,
    EmptiesTooEarly,
    EmptiesBeforeReplay,
    KeepsReplayedRecords,
    HasNoChecksums,
    SkipsDirectorySync,
    ReplaysOneFile,
    CountsBeforeSync,
)
