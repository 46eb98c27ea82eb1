"""A machine with a history of files, and the versions in it."""

import os
import time

from peernode.bridges import age_clock
from peernode.bridges.files.history.archive import Archive, ArchivedVersion, KeptVersion, read_archive
from peernode.bridges.files.path_versions import FILE, LargeContent, PathState
from peernode.client.blobs import chunk_of, reference_of


def add(archive, name, size):
    content = os.urandom(size)
    state = PathState(
        FILE, LargeContent(reference_of([chunk_of(content)]).packed) if size > 250_000 else content
    )
    is_kept = archive.add([(KeptVersion(name.encode(), state.summary, size, 0, "n1", True), state.content)])
    if state.large_content:
        archive.content_path(state.summary).write_bytes(content)
        archive.add_content(state.summary)
    return is_kept


def listed(archive):
    return {it.version.path.decode(): it.has_content for it in read_archive(archive.path, [])}


def disk_bytes(archive):
    return sum(it.stat().st_blocks * 512 for it in archive.path.iterdir())


class Machine:
    """The clocks of a machine with a history whose limit is an hour."""

    def __init__(self, directory, monkeypatch):
        self.path, self._boot_id = directory / "a.history", directory / "boot_id"
        self.wall_s = time.time()
        self.reboot(0)
        monkeypatch.setattr(age_clock, "BOOT_ID", self._boot_id)
        monkeypatch.setattr(age_clock, "boot_time_s", lambda: self.boot_s)
        monkeypatch.setattr(time, "time", lambda: self.wall_s)

    def reboot(self, off_s):
        self._boot_id.write_text(os.urandom(8).hex())
        self.boot_s, self.wall_s = 1, self.wall_s + off_s

    def fill(self):
        add(archive := Archive(self.path, 3600, print), "small", 10)
        add(archive, "large", 300_000)

    def files_after(self, elapsed_s):
        self.boot_s, self.wall_s = self.boot_s + elapsed_s, self.wall_s + elapsed_s
        Archive(self.path, 3600, print).step()
        return len(list(self.path.iterdir()))


def version(path, since_ms, at_ms, kind=FILE, **flags):
    kept = KeptVersion(
        path, PathState(kind, b"%d" % since_ms), 0, since_ms, "n1", **{"is_deleted": False} | flags
    )
    return ArchivedVersion(kept, at_ms, None, 0, True)
