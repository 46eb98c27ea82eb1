"""Helpers for tests of restores, volumes and verification: two bridges that synchronize one directory."""

import json
import shutil
import signal
import stat
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from peernode.bridges.files.comparison.convergence_check import directory_statuses
from peernode.bridges.files.ignore.rules import TEMP_PREFIX

from ...waiting import wait_until
from .files import contents
from .running import TIMEOUT_S, BridgeProcess, Bridges


def texts(root: Path) -> dict[str, str]:
    """Return the text of each file, and the target of each link.

    A bridge has a temporary file while it replaces or deletes a path. The directory is read again until no such file
    is in it, so a temporary file that stays fails the test.
    """

    def read_between_writes():
        paths = contents(root)
        return None if any(TEMP_PREFIX.decode() in name for name in paths) else [paths]

    (paths,) = wait_until(read_between_writes, TIMEOUT_S, f"the temporary files in {root} to disappear")
    return {name: text.decode() for name, (mode, text) in paths.items() if not stat.S_ISDIR(mode)}


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def restore_data_directory(backup: Path, data_dir: Path) -> None:
    """Replace the content of a data directory. The directory stays, because a bridge exits if it disappears."""
    for entry in list(data_dir.iterdir()):
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    shutil.copytree(backup, data_dir, dirs_exist_ok=True)


class DirectoryPair:
    """The directory `sites`, synchronized between n1 and n2.

    Administrative actions happen on n2, whose bridge process is `bridge`. It gets `words` as further arguments.
    """

    def __init__(
        self,
        bridges: Bridges,
        files: dict[str, str],
        view: Callable[[Path], Path] = Path,
        words: tuple[str, ...] = (),
        **options: Any,
    ) -> None:
        self.bridges, self.node = bridges, bridges.cluster.clients("n1")[0]
        self.one, self.two = (bridges.directory / node / "sites" for node in ("n1", "n2"))
        write(self.one, files)
        bridges.start("n1", "files", self.one)
        self.bridge = bridges.start("n2", "files", self.two, *words, **options)
        self.two = view(self.two)
        self.wait_for_files(files)

    def shell(self, line: str) -> None:
        """Run a shell command on n2, in the parent of the directory."""
        subprocess.run(["sh", "-ec", line], cwd=self.bridges.directory / "n2", check=True)

    def status(self) -> list[dict[str, Any]]:
        """Return what `files status --json` prints, without the cost of a process."""
        return directory_statuses(self.node, self.bridges.keyspace)

    def wait_for_files(self, expected: dict[str, str]) -> None:
        """Wait until both directories have these files, and the bridges have nothing left to do."""

        def is_reached() -> bool:
            if not texts(self.one) == texts(self.two) == expected:
                return False
            status = self.status()
            return len(status) >= 2 and status[0]["equal"] and texts(self.one) == texts(self.two) == expected

        try:
            wait_until(is_reached, TIMEOUT_S, "the expected files")
        except AssertionError:
            assert texts(self.one) == texts(self.two) == expected, (texts(self.one), texts(self.two))
            raise

    def saved(self) -> dict[str, str]:
        """Return the files that the last bridge has moved out of its directory."""
        directory = Path(wait_until(lambda: self.status()[-1]["saved_in"], TIMEOUT_S))
        return {name.partition("/")[2]: text for name, text in texts(directory).items()}

    def verify(self, root: Path, *options: str) -> tuple[int, dict[str, str]]:
        """Return the exit code of `files verify`, and its differences."""
        result = self.bridges.command("files", "verify", root, "--json", *options)
        return result.returncode, {it["path"]: it["why"] for it in json.loads(result.stdout)["differences"]}


@contextmanager
def suspended(bridge: BridgeProcess) -> Iterator[None]:
    """Suspend the bridge during the block, so that it sees all changes at once even on a slow machine."""
    bridge.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        bridge.process.send_signal(signal.SIGCONT)
