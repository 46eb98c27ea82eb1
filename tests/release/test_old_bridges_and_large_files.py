"""Large files wait for released members to be upgraded, and released bridges never damage them."""

from zlib import crc32

import pytest

from peernode.bridges.files.comparison.convergence_check import directory_statuses

from ..e2e.bridges.large_pairs import checksums
from ..waiting import wait_until
from .bridged_machines import DEADLINE_S, await_contents, machines

__all__ = ["machines"]

pytestmark = pytest.mark.slow

LARGE = b"large " * 50_000


@pytest.mark.long
def test_large_file_survives_each_step_of_an_upgrade(machines):
    """A large file is skipped until all daemons are upgraded. A released bridge then skips it, and preserves it."""
    a, b = machines

    def skipped_on(machine):
        with a.daemon.connect() as node:
            return str(
                [it["left_out"] for it in directory_statuses(node, None) if it["node"] == machine.daemon.name]
            )

    def await_files(machine, files):
        await_contents(checksums, [machine.directory], {name: crc32(data) for name, data in files.items()})

    a.upgrade()
    (a.directory / "photo").write_bytes(b"small")
    for machine in machines:
        machine.start_bridge("files", machine.directory)
    await_files(b, {"photo": b"small"})
    (a.directory / "photo").write_bytes(LARGE)
    wait_until(lambda: "the file is larger than the limit of 232 KiB" in skipped_on(a), DEADLINE_S)

    b.upgrade()  # only the daemon: the released bridge reconnects
    wait_until(lambda: "photo" in skipped_on(b), DEADLINE_S)
    assert checksums(b.directory) == {"photo": crc32(b"small")}
    a.stop_bridge()  # so that the released bridge resolves the conflict
    (b.directory / "photo").write_bytes(b"edited")
    wait_until(lambda: "photo.conflict-a" in skipped_on(b), DEADLINE_S)

    b.stop_bridge()
    for machine in machines:
        machine.start_bridge()
    for machine in machines:
        await_files(machine, {"photo": b"edited", "photo.conflict-a": LARGE})
