"""Run random fault schedules against `peernode files` while simulated users edit on all three nodes.

    python -m tests.e2e.bridges.files

Each edit writes a unique string, its mark, and records the mark that it overwrote. The invariants are:

- No directory ever contains a partially written file from another node.
- After the faults stop, all directories are equal, and each mark is in a file or was overwritten by an edit that
  had seen it.
- Whenever the status reports directories as equal, their files are equal.

administrator.py adds restores and mounts to these schedules.
"""

import os
import shutil
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random

from peernode.bridges.files.comparison.convergence_check import directory_statuses

from .keep import chaos_enabled
from .running import NODES, BridgeProcess, Bridges, edit_lock, main, repeating

NAMES = ("a.conf", "b.conf", "site/c.conf", "site/d.conf", "site/deep/e.conf", "other")
PATH_ERRORS = (FileNotFoundError, NotADirectoryError, IsADirectoryError, FileExistsError)


def in_place(path: Path, content: bytes) -> None:
    """Save a file by overwriting it in place, as nano and VS Code do."""
    with path.open("wb", buffering=0) as file:
        file.write(content[:10])
        file.write(content[10:])


def as_vim(path: Path, content: bytes) -> None:
    swap, backup = path.with_name(f".{path.name}.swp"), path.with_name(f"{path.name}~")
    swap.write_bytes(b"b0VIM")
    path.with_name("4913").touch()
    path.with_name("4913").unlink()
    with suppress(FileNotFoundError):
        path.rename(backup)
    in_place(path, content)
    backup.unlink(missing_ok=True)
    swap.unlink()


def as_emacs(path: Path, content: bytes) -> None:
    """Save a file as Emacs does, leaving a backup file."""
    lock = path.with_name(f".#{path.name}")
    lock.symlink_to("somebody@somewhere.1")
    with suppress(FileNotFoundError):
        path.rename(path.with_name(f"{path.name}~"))
    in_place(path, content)
    lock.unlink()


def as_gedit(path: Path, content: bytes) -> None:
    in_place(path.with_name(".goutputstream-X1Y2Z3"), content)
    path.with_name(".goutputstream-X1Y2Z3").rename(path)


def as_jetbrains(path: Path, content: bytes) -> None:
    new, old = (path.with_name(f"{path.name}___jb_{it}___") for it in ("tmp", "old"))
    in_place(new, content)
    with suppress(FileNotFoundError):
        path.rename(old)
    new.rename(path)
    old.unlink(missing_ok=True)


EDITORS: tuple[Callable[[Path, bytes], None], ...] = (in_place, as_vim, as_emacs, as_gedit, as_jetbrains)


def contents(root: Path) -> dict[str, tuple[int, bytes]]:
    """Return the mode and content of each path below `root`, except `.git` and editor backups."""
    entries = {}
    for directory, directories, files in os.walk(root):
        directories[:] = [it for it in directories if it != ".git"]
        for path in (Path(directory, it) for it in (*directories, *files) if not it.endswith("~")):
            with suppress(*PATH_ERRORS):
                mode = path.lstat().st_mode
                content = (
                    path.read_bytes()
                    if stat.S_ISREG(mode)
                    else os.fsencode(path.readlink())
                    if stat.S_ISLNK(mode)
                    else b""
                )
                entries[str(path.relative_to(root))] = mode, content
    return entries


def text_of(mark: bytes) -> bytes:
    return (mark + b"\n") * (1 + sum(mark) % 7 * 500)


class User:
    """A simulated user who reads all files in a directory and then makes a random edit.

    A lock keeps the bridge from writing between the read and the edit, which would overwrite a change that the user
    has not seen.
    """

    def __init__(self, root: Path, rng: Random) -> None:
        self._root, self._rng = root, rng
        self.written: set[bytes] = set()
        self.replaced: set[bytes] = set()
        self.busy = threading.Lock()

    def work(self) -> None:
        with self.busy, edit_lock(self._root):
            self._edit()

    def _edit(self) -> None:
        rng, path = self._rng, self._root / self._rng.choice(NAMES)
        draw, before = rng.random(), self.marks()
        with suppress(*PATH_ERRORS):
            if draw < 0.1:
                path.unlink()
            elif draw < 0.14:
                shutil.rmtree(path := self._root / "site", ignore_errors=True)
            elif draw < 0.2:
                path.is_file() and path.chmod(rng.choice((0o600, 0o644, 0o755)))
                return
            elif not path.is_dir():
                path = self._root / "other/f.conf" if draw < 0.25 else path
                path.parent.mkdir(parents=True, exist_ok=True)
                mark = b"%s-%016x" % (self._root.parent.name.encode(), rng.getrandbits(64))
                self.replaced |= {it for at, it in before.items() if at == path}
                rng.choice(EDITORS)(path, text_of(mark))
                self.written.add(mark)
        self.replaced |= {it for at, it in before.items() if at.is_relative_to(path)}

    def marks(self) -> dict[Path, bytes]:
        marks = {}
        for name, (mode, content) in contents(self._root).items():
            if stat.S_ISREG(mode) and not Path(name).name.startswith(".") and "___" not in name:
                mark = marks[self._root / name] = content.partition(b"\n")[0]
                assert text_of(mark) == content or ".conflict-" in name, (
                    f"{name} in {self._root} is not whole"
                )
        return marks


def files_of(root: Path) -> dict[str, tuple[int, bytes]]:
    """Return the mode and content of each file and link below `root`.

    Directories are omitted, because a deleted directory remains on a machine where it contains an editor's backup.
    """
    return {name: it for name, it in contents(root).items() if not stat.S_ISDIR(it[0])}


class Schedule:
    """One random fault schedule: three synchronized directories, each edited by a simulated user.

    `views` holds the paths of the directories as their bridges see them, including private mounts.
    """

    def __init__(self, bridges: Bridges, rng: Random) -> None:
        self.bridges, self.comparisons = bridges, 0
        self.roots = {node: bridges.directory / node / "etc" for node in NODES}
        self.views = dict(self.roots)
        self.users = {node: User(root, Random(rng.random())) for node, root in self.roots.items()}
        for root in self.roots.values():
            root.mkdir()
            (root / "stays").write_bytes(text_of(b"stays"))

    def start(self, prefix: tuple[str, ...] = (), options: tuple[str, ...] = ()) -> None:
        for node, root in self.roots.items():
            self.bridges.start(
                node, "files", root, *options, changes=("crashes", "takes_turns"), prefix=prefix
            )

    @contextmanager
    def users_paused(self) -> Iterator[None]:
        with ExitStack() as stack:
            for person in self.users.values():
                stack.enter_context(person.busy)
            yield

    def check_status(self) -> bool:
        """Return whether the status reports all three directories as equal. No edit may be in progress.

        Also assert that directories reported as equal have the same files, unless a file changed during the check.
        """
        before = self._files()
        with self.bridges.cluster.connect("n1") as node:
            equal = [it["node"] for it in directory_statuses(node, self.bridges.keyspace) if it["equal"]]
        if len(equal) > 1 and before == self._files():
            self.comparisons += 1
            differing = {name for it in equal for name, _ in before[it].items() ^ before[equal[0]].items()}
            assert not differing, (
                f"the status says that {equal} are equal, but these files differ: {differing}"
            )
        return len(equal) == len(NODES)

    def settle(self) -> dict[str, tuple[int, bytes]]:
        """Wait until the directories are equal and are reported as equal. Return their files."""

        def is_equal() -> bool:
            return self.check_status() and (it := self._files())["n1"] == it["n2"] == it["n3"]

        try:
            self.bridges.settle(is_equal, "equal directories")
        except AssertionError as failure:
            raise AssertionError(f"{failure}\n{self._describe()}") from failure
        return files_of(self.roots["n1"])

    def run(self, rng: Random, for_s: float, actions: dict[str, Callable[[BridgeProcess], None]]) -> str:
        """Let the users edit during random faults and `actions`, check the invariants, and return a summary."""
        users = self.users.values()
        with chaos_enabled(), repeating(*(it.work for it in users), pause_s=0.09):
            faults = self.bridges.inject_faults(rng, for_s, 1.0, actions)
        files = self.settle()
        present = {content.partition(b"\n")[0] for _, content in files.values()}
        written = {mark for it in users for mark in it.written}
        lost = written - present - {mark for it in users for mark in it.replaced}
        assert set() == lost, f"edits were lost: {lost} after {faults}"
        torn = [
            name
            for name, (mode, it) in files.items()
            if stat.S_ISREG(mode) and it != text_of(it.partition(b"\n")[0])
        ]
        assert torn == [], f"not whole: {torn}"
        conflicts = sum(".conflict-" in it for it in files)
        return (
            f"{len(written)} edits, {conflicts} conflict files, {self.comparisons} statuses checked; {faults}"
        )

    def _describe(self) -> str:
        """Return the differing files, the status and the logs, because a seed does not repeat exactly."""
        files = self._files()
        names = {name for it in files.values() for name, _ in it.items() ^ files["n1"].items()}
        lines = [f"{name} on {it}: {files[it].get(name)!r:.40}" for name in sorted(names) for it in NODES]
        with self.bridges.cluster.connect("n1") as node:
            lines += map(str, directory_statuses(node, self.bridges.keyspace))
        return "\n".join([*lines, *(f"{it.node}: {it.log.read_text()}" for it in self.bridges.all)])

    def _files(self) -> dict[str, dict[str, tuple[int, bytes]]]:
        return {node: files_of(view) for node, view in self.views.items()}


def play(bridges: Bridges, seed: int) -> str:
    """Run the schedule for `seed`. The users begin editing while the bridges start for the first time."""
    schedule = Schedule(bridges, rng := Random(seed))
    schedule.start()
    return schedule.run(rng, 2.5, {})


if __name__ == "__main__":
    main(__doc__, play)
