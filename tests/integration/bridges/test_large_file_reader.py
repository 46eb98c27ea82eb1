"""Tests of the daily pass of `peernode files` over large files."""

from contextlib import closing

from peernode.bridges.files.comparison.verify import LargeFileReader
from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.path_versions import FILE, LargeContent, PathRecord, PathState
from peernode.bridges.files.state_db import StateDb
from peernode.client.blobs import chunk_of, reference_of

HOUR_MS, DATA, PATHS = 3_600_000, bytes(300_000), [b"a", b"b", b"c"]


class RecordingDirectory(SyncedDirectory):
    def __init__(self, root):
        super().__init__(root, "n1")
        self.hashed = []

    def remember(self, path, *_):
        self.hashed.append(path)


def test_each_file_is_read_once_a_day_across_restarts(tmp_path):
    """A restart neither repeats a finished pass nor abandons a running one."""
    directory = RecordingDirectory(tmp_path)
    local = PathState(FILE, LargeContent(reference_of([chunk_of(DATA)]).packed)).summary
    with closing(StateDb(tmp_path / "state")) as state_db:
        for path in PATHS:
            (tmp_path / path.decode()).write_bytes(DATA)
            state_db.update([(path, PathRecord(local=local, signature=directory.signature(path)))])

    def run_at(hour, steps):
        with closing(StateDb(tmp_path / "state")) as state_db:
            reader = LargeFileReader(directory, state_db, lambda: (1000 + hour) * HOUR_MS)
            for now_s in range(steps):
                reader.step(now_s)
        return sorted(directory.hashed)

    assert len(run_at(0, steps=1)) == 1
    assert run_at(1, steps=10) == PATHS
    assert run_at(23, steps=10) == PATHS
    assert run_at(24, steps=10) == sorted(2 * PATHS)
