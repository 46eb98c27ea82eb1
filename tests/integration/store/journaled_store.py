"""A real store with its journal, and with a clock and a SQLite thread that tests control."""

from peernode.memory_budget import FULL_BUDGET
from peernode.protocol.core.effects import Stage
from peernode.store.changes import Changes
from peernode.store.journal.files import journal_paths
from peernode.store.journal.pipeline import CommitPipeline
from peernode.store.reader import StoreReader
from peernode.store.writer import StoreWriter

from ...sim.stepped_worker import SteppedWorker


class JournaledStore:
    def __init__(self, path, memory=FULL_BUDGET):
        self.path, self.memory, self.now_s, self.stalls = path, memory, 0.0, []
        self.open()

    def open(self):
        self.writer, self.reader, self.worker = (
            StoreWriter(self.path, memory=self.memory),
            StoreReader(self.path, self.memory),
            SteppedWorker(),
        )
        self.writer.apply([])
        self.pipeline = CommitPipeline(self.writer, self.worker, self, lambda: self.now_s)
        self.on_applied, self.on_stalled = self.reader.on_applied, self.stalls.append
        self.reader.on_slow_scans = self.pipeline.hurry

    def close(self):
        """Close the files as a killed process would."""
        self.reader.close()
        self.writer.close()

    def wait_for_reader(self):
        pass

    def commit(self, *rows):
        """Commit rows, and return their segment."""
        changes = Changes([Stage(1, rows)])
        segment, _ = self.pipeline.commit(changes)
        self.reader.on_durable(changes, segment)
        self.pipeline.maintain()
        return segment

    def advance(self, seconds):
        """Let time pass, and complete the background work that is due."""
        self.now_s += seconds
        self.pipeline.maintain()
        while self.worker.is_busy:
            self.worker.step()
            self.pipeline.maintain()

    def journal(self):
        return b"".join(path.read_bytes() for path in journal_paths(self.path))
