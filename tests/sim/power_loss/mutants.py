"""Mutants of `StoreWriter`, each of which breaks one rule of the database or of the journal."""

import sqlite3
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from peernode.store import writer
from peernode.store.changes import Changes
from peernode.store.journal import files, records, recovery
from peernode.store.journal.files import JournalFile, journal_paths
from peernode.store.tables import ROOT
from peernode.store.writer import StoreWriter

from ..mutation import after_init, bugs_of, caught_by, during, noop, planted, wrap
from .cuts import scratch_directory, violations
from .recording import failed_checkpoints, failed_syncs, record
from .stores import MovesOften
from .workload import DIRECT, JOURNALS, Case, FailedCall

CUTS = range(80)
CORRUPTION = "opens|integrity"
CHECKPOINT_GROUPS = 4


def power_cuts(case: Case) -> Iterator[str]:
    with scratch_directory() as directory:
        recording = record(case, directory / "recording")
        yield from (str(it) for _, it in violations(recording, CUTS, directory / "image"))


def all_violated_guarantees(case: Case) -> Iterator[str]:
    yield ", ".join(sorted({it.partition(":")[0] for it in power_cuts(case)}))


def each_failed_checkpoint() -> Iterator[str]:
    with scratch_directory() as directory:
        cases = failed_checkpoints(DIRECT, directory)
    for case, _ in cases:
        yield from power_cuts(case)


def failed_append() -> Iterator[str]:
    with scratch_directory() as directory:
        cases = failed_syncs(Case(44, 20), 0, directory)
    _emptying, first_append, *_ = (case for case, name in cases if name == JOURNALS[1])
    return power_cuts(first_append)


def set_journal_mode(store: StoreWriter, mode: str) -> None:
    store.wal._guard_connection.close()
    store._connection.execute(f"PRAGMA journal_mode={mode}")
    store._inodes[f"{store.path}-wal"] = 0


# The database


@caught_by(partial(power_cuts, Case(1, 15, store="Sharded")), "whole")
def commits_shards_separately(patch):
    """The rows of shard replicas are committed after those of the root store, in a second transaction."""

    def transact(original, self, changes):
        root = Changes()
        root.stores[ROOT] = changes.stores[ROOT]
        return original(self, root) + original(self, changes)

    wrap(patch, StoreWriter, "_transact", transact)


@caught_by(partial(all_violated_guarantees, Case(2, 80)), "acknowledged$")
def syncs_only_at_checkpoints(patch):
    """`synchronous=NORMAL` loses acknowledged commits without corruption."""
    after_init(patch, StoreWriter, lambda self: self._connection.execute("PRAGMA synchronous=NORMAL"))


@caught_by(partial(all_violated_guarantees, Case(2, 120, is_read=False)), "acknowledged, .*(opens|integrity)")
def never_syncs(patch):
    """`synchronous=OFF` corrupts the database, in addition to losing acknowledged commits."""
    after_init(patch, StoreWriter, lambda self: self._connection.execute("PRAGMA synchronous=OFF"))


@caught_by(partial(power_cuts, Case(1, 40)), "acknowledged")
def acknowledges_open_transaction(patch):
    """Writes are acknowledged while their transaction is open. The next write, or `close`, commits it."""

    def commit(self):
        if self._connection.in_transaction:
            self._connection.execute("COMMIT")

    def transact(original, self, changes):
        if not self.can_append:
            return original(self, changes)
        commit(self)
        self._connection.execute("BEGIN IMMEDIATE")
        self._tables.write(changes)
        return 0.0

    after_init(patch, StoreWriter, lambda self: setattr(self.wal, "truncate", partial(commit, self)))
    wrap(patch, StoreWriter, "close", lambda original, self: commit(self) or original(self))
    wrap(patch, StoreWriter, "_transact", transact)


@caught_by(partial(power_cuts, Case(1, 40)), "whole")
def commits_in_halves(patch):
    """Each commit is split into two transactions, and acknowledged when both are durable."""

    def transact(original, self, changes):
        metadata = Changes()
        metadata.stores[ROOT].metadata = changes.stores[ROOT].metadata
        return original(self, metadata) + original(self, changes)

    wrap(patch, StoreWriter, "_transact", transact)


@caught_by(partial(power_cuts, Case(2, 40)), CORRUPTION)
def checkpoints_without_sync(patch):
    """Each commit is synced, but the database is not synced at a checkpoint before the WAL is reused."""

    def transact(original, self, changes):
        sync_s = original(self, changes)
        self.groups += 1
        if self.groups % CHECKPOINT_GROUPS == 0:
            self._connection.execute("PRAGMA synchronous=OFF")
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
            self._connection.execute("PRAGMA synchronous=FULL")
        return sync_s

    patch.setattr(StoreWriter, "groups", 0, raising=False)
    wrap(patch, StoreWriter, "_transact", transact)


@caught_by(partial(power_cuts, Case(1, 40)), "acknowledged")
def deletes_wal_at_startup(patch):
    """The WAL is deleted at startup, as if it were a stale temporary file."""

    def init(original, self, path):
        path.with_name(f"{path.name}-wal").unlink(missing_ok=True)
        original(self, path)

    wrap(patch, StoreWriter, "__init__", init)


@caught_by(partial(power_cuts, Case(1, 40, is_read=False)), "acknowledged")
def uses_rollback_journal(patch):
    """Deleting SQLite's rollback journal commits a transaction, but is not synced with `synchronous=FULL`."""
    after_init(patch, StoreWriter, partial(set_journal_mode, mode="DELETE"))


@caught_by(partial(power_cuts, Case(1, 40, is_read=False)), CORRUPTION)
def keeps_rollback_journal_in_memory(patch):
    """Pages are overwritten in place, with no copy of their old content on disk."""
    after_init(patch, StoreWriter, partial(set_journal_mode, mode="MEMORY"))


@caught_by(each_failed_checkpoint, CORRUPTION)
def ignores_failed_checkpoints(patch):
    """A failed checkpoint is ignored, as SQLite does for automatic ones, in the hope that the next succeeds."""

    def shorten(original, self):
        with suppress(sqlite3.OperationalError):
            original(self)

    wrap(patch, MovesOften, "shorten", shorten)


# The journal


@caught_by(partial(power_cuts, Case(1, 20)), "acknowledged")
def appends_without_sync(patch):
    """A record is acknowledged without being synced."""
    during(patch, StoreWriter, "append", files, "sync_file", noop)


@caught_by(failed_append, "acknowledged")
def repeats_failed_sync(patch):
    """A failed sync of the journal is repeated. The second one succeeds without writing the record."""

    def append(original, self, file, changes):
        with suppress(OSError):
            return original(self, file, changes)
        file._sync()
        self._count_commit()
        return 0.0

    wrap(patch, StoreWriter, "append", append)


@caught_by(partial(power_cuts, Case(1, 20)), "acknowledged")
def empties_journal_before_commit(patch):
    """A journal file is emptied before the database has its commits."""

    def write(original, self, changes, last_commit, *rest):
        for file in self.journal_files if self.can_append else ():
            if any(
                it.number == last_commit for it in records.find_records(Path(file.path).read_bytes(), None)
            ):
                file.clear()
        return original(self, changes, last_commit, *rest)

    wrap(patch, StoreWriter, "write", write)


@caught_by(partial(power_cuts, Case(44, 20, failed_call=FailedCall(1, "fsync", 1))), "acknowledged")
def empties_journal_before_replay(patch):
    """The journal is emptied at startup as soon as it has been read."""

    def replay(original, self):
        for file in self.journal_files:
            file.clear()
        original(self)

    wrap(patch, StoreWriter, "_replay", replay)


@caught_by(partial(power_cuts, Case(1, 20)), "goes on")
def keeps_replayed_records(patch):
    """The journal is not emptied at startup, so that new records follow those of the previous run."""
    during(patch, StoreWriter, "_replay", JournalFile, "clear", noop)


@caught_by(partial(power_cuts, Case(1, 40)), "opens|whole")
def ignores_record_checksums(patch):
    """Every record whose first and last bytes have reached the disk is accepted."""
    patch.setattr(records, "crc32", lambda *_: 0)


@caught_by(partial(power_cuts, Case(1, 20)), "acknowledged")
def skips_directory_sync(patch):
    """The names of the journal files are not made durable."""
    during(patch, StoreWriter, "_open_journal", writer, "sync_directory", noop)


@caught_by(partial(power_cuts, Case(1, 20)), "acknowledged")
def replays_one_file(patch):
    """The second journal file is overlooked at startup."""
    during(
        patch, StoreWriter, "_open_journal", recovery, "journal_paths", lambda path: journal_paths(path)[:1]
    )


@caught_by(partial(power_cuts, Case(1, 20)), "no alarm")
def counts_commit_before_sync(patch):
    """A commit is counted before it is durable, so that a torn tail looks like a loss."""

    def append(original, self, file, changes):
        self._counter.set(self.last_commit + 1)
        with planted(lambda inner: inner.setattr(self._counter, "set", noop)):
            return original(self, file, changes)

    wrap(patch, StoreWriter, "append", append)


BUGS = bugs_of(__name__)
