"""A daemon never refuses a directory that an earlier start has created as the parent of another."""

import stat
import subprocess
import sys
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemons, environment
from ..harness.patched_daemon import patched


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def environment_with(home: Path, temporary: Path) -> tuple[str, ...]:
    """Return a prefix for a daemon with this peernode home, for which `temporary` stands for /tmp/peernode-UID."""
    return patched(f"""
import os, pathlib
from peernode.system import daemon_registry
os.umask(0o022)
os.environ.pop("XDG_RUNTIME_DIR", None)
os.environ["PEERNODE_HOME"] = {str(home)!r}
daemon_registry._short_directory = lambda: pathlib.Path({str(temporary)!r})
daemon_registry.memory_directory = lambda uid: pathlib.Path({str(temporary.with_name("memory"))!r})
""")


def without_home(daemons: Daemons) -> tuple[Path, tuple[str, ...]]:
    """Return the temporary directory and the prefix of a daemon whose peernode home cannot be created."""
    (file := daemons.home / "file").touch()
    temporary = daemons.home / "peernode-1"
    return temporary, environment_with(file / "home", temporary)


@pytest.mark.parametrize("left_mode", [None, 0o755, 0o775], ids=["missing", "755", "775"])
def test_a_user_without_a_home_starts_two_daemons(daemons: Daemons, left_mode: int | None) -> None:
    """The first registers below /tmp, and the second has its socket there. Version 0.6 left the umask's mode."""
    temporary, prefix = without_home(daemons)
    if left_mode is not None:
        temporary.mkdir()
        temporary.chmod(left_mode)
    daemons("a").start("--data-dir", str(daemons.home / "a"), prefix=prefix)
    daemons("b").start("--data-dir", str(daemons.home / ("b" * 100)), prefix=prefix)
    assert mode_of(temporary) == 0o700
    assert len([*temporary.glob("*.sock")]) == 1


def test_a_temporary_directory_that_all_can_write_is_not_used(daemons: Daemons) -> None:
    """Another user may have put anything there, so the daemon registers in its last fallback."""
    temporary, prefix = without_home(daemons)
    temporary.mkdir()
    temporary.chmod(0o777)
    daemons("a").start("--data-dir", str(daemons.home / "a"), prefix=prefix)
    assert (mode_of(temporary), [*temporary.iterdir()]) == (0o777, [])
    assert [*daemons.home.glob("memory/*.run/a-*.json")]


def test_a_home_that_a_command_has_created_can_hold_the_socket(daemons: Daemons) -> None:
    """`cluster down` creates the home as the parent of its lock's directory."""
    home = daemons.home / "lib" / "peernode"
    prefix = environment_with(home, daemons.home / "peernode-1")
    command = [*prefix, sys.executable, "-P", "-m", "peernode", "cluster", "down"]
    subprocess.run(command, env=environment(home), capture_output=True, timeout=DEADLINE_S, check=False)
    assert mode_of(home) == 0o700
    daemons("a").start("--socket", str(home / "s"), prefix=prefix)
