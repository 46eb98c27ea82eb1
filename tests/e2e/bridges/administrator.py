"""Run the fault schedules of files.py with backup restores, mounts and oversized files added.

    python -m tests.e2e.bridges.administrator

All machines have a backup from before `archive/` was changed. On n3, `volume/` is a bind mount.
"""

import os
import subprocess
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from random import Random

from .directories import suspended
from .files import Schedule, files_of, text_of
from .mounts import Namespace, can_mount, mount_namespace
from .running import BridgeProcess, Bridges, edit_lock, main, pause_for

BEFORE = {
    "archive/same": b"same",
    "archive/edited": b"old",
    "archive/revoked": b"key",
    "volume/file": b"file",
}
AFTER = {"archive/same": b"same", "archive/edited": b"new", "archive/added": b"added", "volume/file": b"file"}
ROOT_RESTORES = (
    "rm -rf etc && tar xf backup.tar",
    "rm -rf etc && cp -a backup etc",
    "cp -a backup copy && rm -rf etc && mv copy etc",
)
SUBDIRECTORY_RESTORES = (
    "rm -rf etc/archive && tar xf backup.tar etc/archive",
    "rm -rf etc/archive && cp -a backup/archive etc/",
    "cp -a backup/archive copy && rm -rf etc/archive && mv copy etc/archive",
    "tar xf backup.tar etc/archive",
)


class Administrator:
    """Simulates an administrator who restores backups, mounts volumes and creates oversized files.

    `actions` are extra faults for `Bridges.inject_faults`. Without a `namespace`, nothing is mounted.
    """

    def __init__(self, schedule: Schedule, rng: Random, namespace: Namespace | None) -> None:
        self._schedule, self._rng, self._namespace = schedule, rng, namespace
        self._mount_point = schedule.roots["n3"] / "volume"
        self._volume = self._mount_point.parent.with_name("disk")
        self.actions: dict[str, Callable[[BridgeProcess], None]] = {
            "restore": self.restore,
            "partial restore": self.restore_subdirectory,
            "oversized": self.enlarge,
        }
        if namespace is not None:
            self._volume.mkdir(), self._mount_point.mkdir()
            namespace.run("mount", "--bind", self._volume, self._mount_point)
            schedule.views["n3"] = namespace.view(schedule.roots["n3"])
            self.actions |= {"unmount": self.unmount, "mount over": self.mount_over}

    def prepare(self) -> None:
        """Make the backups, and then edit, add and delete a file. The bridges must be running."""
        schedule = self._schedule
        Path(os.environ["PEERNODE_HOME"], "calm").touch()  # no crashes yet
        for _ in range(4):
            schedule.users["n1"].work()
        self._write(BEFORE)
        for root in schedule.roots.values():
            subprocess.run(
                ["sh", "-ec", "cp -a etc backup; tar cf backup.tar etc"], cwd=root.parent, check=True
            )
        (schedule.roots["n1"] / "archive/revoked").unlink()
        self._write(dict(AFTER.items() - BEFORE.items()))

    def check(self, files: dict[str, tuple[int, bytes]]) -> None:
        """Assert that no restore or mount has changed the files in `archive/` and `volume/`.

        Old content is allowed in a conflict copy.
        """
        actual = {
            name: it[1].partition(b"\n")[0]
            for name, it in files.items()
            if name.startswith(("archive/", "volume/"))
        }
        actual = {
            name: mark for name, mark in actual.items() if not (".conflict-" in name and mark == b"old")
        }
        assert actual == AFTER, f"a restore or a mount has changed files: {actual}"

    def restore(self, bridge: BridgeProcess) -> None:
        """Restore a machine's whole directory from its backup.

        This destroys the edits that no other machine has yet, and must not destroy any other edit.
        """
        node = "n2" if bridge.node == "n3" else bridge.node  # n3 has a volume below its directory
        schedule, root = self._schedule, self._schedule.roots[node]
        with schedule.users_paused(), edit_lock(root):
            marks = {name: set(it.marks().values()) for name, it in schedule.users.items()}
            schedule.users[node].replaced |= marks.pop(node).difference(*marks.values())
            subprocess.run(["sh", "-ec", self._rng.choice(ROOT_RESTORES)], cwd=root.parent, check=True)

    def restore_subdirectory(self, bridge: BridgeProcess) -> None:
        """Restore `archive/` from the backup.

        The bridge is suspended meanwhile. On a loaded machine, it could otherwise replicate the removal that
        precedes the restore.
        """
        root = self._schedule.roots[bridge.node]
        with edit_lock(root), suspended(bridge):
            subprocess.run(
                ["sh", "-ec", self._rng.choice(SUBDIRECTORY_RESTORES)], cwd=root.parent, check=True
            )

    def enlarge(self, bridge: BridgeProcess) -> None:
        large = self._schedule.roots[bridge.node] / "large"
        with self._schedule.users_paused():
            outside = large.parent.with_name("large")  # the bridge would replicate it while it is still small
            outside.write_bytes(bytes(300_000))
            outside.rename(large)
            self._schedule.check_status()
            large.unlink()

    def unmount(self, _: BridgeProcess) -> None:
        self._namespace.run("umount", "--lazy", self._mount_point)
        self._let_bridge_notice()
        self._namespace.run("mount", "--bind", self._volume, self._mount_point)

    def mount_over(self, _: BridgeProcess) -> None:
        self._namespace.run("mount", "-t", "tmpfs", "tmpfs", self._mount_point)
        self._let_bridge_notice()
        self._namespace.run("umount", "--lazy", self._mount_point)

    def _let_bridge_notice(self) -> None:
        bridges = self._schedule.bridges
        if self._rng.random() < 0.5:
            bridges.all[-1].kill()
            bridges.restart_killed()
        pause_for(1.0)
        with self._schedule.users_paused():
            self._schedule.check_status()

    def _write(self, marks: dict[str, bytes]) -> None:
        root = self._schedule.roots["n1"]
        for name, mark in marks.items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_bytes(text_of(mark))
        self._schedule.settle()


def play(bridges: Bridges, seed: int) -> str:
    schedule = Schedule(bridges, rng := Random(seed))
    with mount_namespace() if can_mount() else nullcontext() as namespace:
        administrator = Administrator(schedule, rng, namespace)
        schedule.start(namespace.prefix if namespace else (), ("--max-file-size", "250KiB"))
        administrator.prepare()
        summary = schedule.run(rng, 5.0, administrator.actions)
        administrator.check(files_of(schedule.roots["n1"]))
    return summary


if __name__ == "__main__":
    main(__doc__, play)
