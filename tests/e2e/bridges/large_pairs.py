"""Two synchronized directories with large files."""

import stat
from pathlib import Path
from random import Random
from zlib import crc32

from peernode.bridges.files.large.large_format import file_version_store

from .directories import DirectoryPair
from .files import contents
from .running import wait_for_value

SIZE = 2_000_000
A, B, C = (Random(seed).randbytes(SIZE) for seed in range(3))


def checksums(root):
    return {name: crc32(data) for name, (mode, data) in contents(root).items() if stat.S_ISREG(mode)}


class LargePair(DirectoryPair):
    """A directory pair that has one small file, `small`, besides the files that a test expects."""

    def __init__(self, bridges, **options):
        super().__init__(bridges, {"small": ""}, **options)

    def wait_for(self, files):
        """Wait until both directories have exactly these files, and are reported as equal."""
        expected = {name: crc32(data) for name, data in ({"small": b""} | files).items()}
        wait_for_value(
            lambda: ([it["equal"] for it in self.status()], checksums(self.one), checksums(self.two)),
            ([True, True], expected, expected),
        )

    def versions(self, node, path):
        with self.bridges.cluster.connect(node) as client:
            return file_version_store(client, self.bridges.keyspace).read([path])[path].versions

    def data_dir(self, node):
        return next(Path(it["data_dir"]) for it in self.bridges.cluster.nodes() if it["name"] == node)
