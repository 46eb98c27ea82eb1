"""Tests of daemons in services and containers: without a home, with a new host name, or with odd settings."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.old_releases import ROOT

NOWHERE = "/dev/null"
"""A path under which no user can create a directory."""


class Machine:
    """Runs peernode with custom environment variables. `stop` terminates the daemons that it started."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.variables: dict[str, str] = {"PEERNODE_HOME": str(root / "home")}
        self.directory = root
        self.prefix: tuple[str, ...] = ()
        self.options: tuple[str, ...] = ("-P",)
        """Options for the Python interpreter."""
        self.started: list[subprocess.Popen[bytes]] = []

    def environment(self) -> dict[str, str]:
        own = ("PEERNODE_", "XDG_", "HOME", "STATE_DIRECTORY")
        return {name: text for name, text in os.environ.items() if not name.startswith(own)} | self.variables

    def python(self) -> tuple[str, ...]:
        return (*self.prefix, sys.executable, *self.options, "-m", "peernode")

    def run(self, *options: str, until: str = "ready ") -> tuple[subprocess.Popen[bytes], str]:
        """Start a daemon and wait until it prints `until` or exits. Return the process and its output."""
        out = self.root / f"{len(self.started)}.log"
        command = [*self.python(), "run", "--listen", "127.0.0.1:0", *options]
        with out.open("w") as log:
            daemon = subprocess.Popen(
                command, stdout=log, stderr=log, env=self.environment(), cwd=self.directory
            )
        self.started.append(daemon)
        wait_until(lambda: until in out.read_text() or daemon.poll() is not None)
        return daemon, out.read_text()

    def command(self, *arguments: str) -> str:
        """Run a client command and return its stdout followed by its stderr."""
        command = [*self.python(), *arguments]
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            env=self.environment(),
            cwd=self.directory,
            timeout=DEADLINE_S,
        )
        return done.stdout + done.stderr

    def stop(self) -> None:
        for daemon in self.started:
            daemon.terminate()
            daemon.wait(DEADLINE_S)
        self.started.clear()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    made = Machine(tmp_path)
    try:
        yield made
    finally:
        made.stop()


def test_state_directory_is_used_without_a_home(machine: Machine) -> None:
    """Without a home, the daemon and commands use STATE_DIRECTORY, as under systemd's DynamicUser=."""
    machine.variables = {"HOME": NOWHERE, "STATE_DIRECTORY": f"{machine.root}/state:/other"}
    machine.run("--name", "a")
    assert (machine.root / "state" / "dev" / "a").is_dir()
    assert machine.command("health") == "healthy\n"


def test_unusable_home_gives_a_hint(machine: Machine) -> None:
    """If the data directory cannot be created, the daemon prints one error line and one hint."""
    machine.variables = {"PEERNODE_HOME": f"{NOWHERE}/state"}
    daemon, output = machine.run("--name", "a")
    assert daemon.wait() == 1
    assert output.splitlines() == [
        f"peernode: error: cannot use the data directory {NOWHERE}/state/dev/a: Not a directory",
        "peernode: hint: set PEERNODE_HOME to a directory on a local disk that this user may write to",
    ]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_finds_the_daemon_of_the_machines_service(machine: Machine) -> None:
    """Root's commands find a service daemon that has no home and therefore uses /var/lib/peernode."""
    script = """
        mount -t tmpfs none /var/lib && mkdir /var/lib/peernode
        HOME=/dev/null "$0" -P -m peernode run --name a --listen 127.0.0.1:0 | {
            read -r ready; HOME=/ "$0" -P -m peernode status --json; kill $(cat /var/lib/peernode/run/a-*.json |
            "$0" -c 'import json, sys; print(json.load(sys.stdin)["pid"])'); }"""
    machine.variables = {}
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-ec", script, sys.executable],
        env=machine.environment(),
        capture_output=True,
    )
    assert b'"name": "a"' in done.stdout, done.stderr


def test_data_dir_option_works_without_a_home(machine: Machine) -> None:
    """With --data-dir, a daemon runs and can be found even if PEERNODE_HOME is unusable."""
    machine.variables = {"PEERNODE_HOME": f"{NOWHERE}/{machine.root.name}"}
    machine.run("--name", "a", "--data-dir", str(machine.root / "data"))
    assert machine.command("health", "--node", "a") == "healthy\n"


def test_directories_are_private(machine: Machine) -> None:
    """The data directory and the parents that the daemon creates are private, even with umask 0."""
    machine.prefix = ("sh", "-c", 'umask 0 && exec "$0" "$@"')
    machine.run("--name", "a")
    home = machine.root / "home"
    assert [
        path for path in (home, home / "dev", home / "dev" / "a", home / "run") if path.stat().st_mode & 0o077
    ] == []


UNREACHABLE_SEED = ("--seed", "127.0.0.1:9")


@pytest.mark.parametrize("options", [(), UNREACHABLE_SEED], ids=["ready", "waiting for its seed"])
def test_ctrl_c_ends_a_background_job(machine: Machine, options: tuple[str, ...]) -> None:
    """SIGINT stops a daemon that inherited it as ignored, as the background jobs of a shell script do."""
    machine.prefix = ("sh", "-c", 'trap "" INT && exec "$0" "$@"')
    daemon, _ = machine.run(*options, until="join.waiting" if options else "ready ")
    daemon.send_signal(signal.SIGINT)
    assert daemon.wait(DEADLINE_S) == (130 if options else 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_container_can_be_stopped_while_it_waits(machine: Machine) -> None:
    """SIGTERM stops a daemon that is waiting for its seed as PID 1, where signals need a handler."""
    machine.prefix = ("unshare", "--pid", "--fork", "--mount-proc")
    outside, _ = machine.run(*UNREACHABLE_SEED, until="join.waiting")
    (first,) = Path(f"/proc/{outside.pid}/task/{outside.pid}/children").read_text().split()
    os.kill(int(first), signal.SIGTERM)
    assert outside.wait(DEADLINE_S) == 0


def test_relative_xdg_state_home_is_ignored(machine: Machine) -> None:
    """A relative XDG_STATE_HOME is ignored, as XDG specifies, because it would vary with the working directory."""
    machine.variables = {"HOME": str(machine.root), "XDG_STATE_HOME": "state"}
    machine.run("--name", "a")
    assert (machine.root / ".local" / "state" / "peernode" / "dev" / "a").is_dir()


def test_a_relative_home_is_found_from_elsewhere(
    machine: Machine, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """A relative PEERNODE_HOME is resolved where the daemon starts, and commands find it from any directory."""
    machine.variables = {"PEERNODE_HOME": f"home-{machine.root.name}"}
    machine.run("--name", "a")
    assert (machine.root / machine.variables["PEERNODE_HOME"] / "dev" / "a").is_dir()
    machine.directory = tmp_path_factory.mktemp("elsewhere")
    assert machine.command("health") == "healthy\n"


@pytest.fixture
def renamed(machine: Machine) -> Machine:
    """A machine whose host name can be changed without touching the real one."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    machine.prefix = with_hostname("first")
    return machine


def with_hostname(name: str) -> tuple[str, ...]:
    return ("unshare", "--uts", "sh", "-c", f'hostname {name} && exec "$0" "$@"')


def test_changed_host_name_keeps_the_cluster(renamed: Machine) -> None:
    """A node keeps its name and cluster when its host name changes, as when a container is recreated."""
    _, first = renamed.run()
    renamed.stop()
    renamed.prefix = with_hostname("second")
    _, output = renamed.run()
    assert "ready first " in output
    assert "starting as first" in output
    assert first.split(" cluster ")[-1].split()[0] == output.split(" cluster ")[-1].split()[0]


def test_a_second_daemon_without_a_name_is_a_new_one(renamed: Machine) -> None:
    """A daemon started without --name does not adopt the name of an existing node that is running."""
    renamed.run("--name", "other")
    assert "ready first " in renamed.run()[1]


def test_a_file_system_without_shared_memory_is_named(machine: Machine) -> None:
    """The daemon explains that a file system lacks shared memory, as some network and FUSE file systems do.

    SQLite itself only reports a disk I/O error.
    """
    if shutil.which("strace") is None:
        pytest.skip("strace is not installed")
    shared = machine.root / "home" / "dev" / "a" / "store.sqlite-shm"
    shared.parent.mkdir(parents=True, mode=0o700)
    shared.touch()
    options = (
        "-f",
        "-o",
        "/dev/null",
        "-P",
        str(shared),
        "-e",
        "trace=mmap",
        "-e",
        "inject=mmap:error=ENODEV",
    )
    machine.prefix = ("strace", *options)
    daemon, output = machine.run("--name", "a")
    assert daemon.wait() == 1
    assert output.splitlines()[-2:] == [
        f"peernode: error: SQLite cannot use shared memory or file locks in {shared.parent}: disk I/O error",
        "peernode: hint: choose a directory on a local disk with PEERNODE_HOME or --data-dir",
    ]


@pytest.mark.parametrize("way", ["the working directory", "PYTHONPATH"])
def test_user_scripts_do_not_shadow_modules(machine: Machine, way: str) -> None:
    """A user's `json.py` or `click.py` in the working directory or on PYTHONPATH does not shadow the real module."""
    scripts = machine.root / "scripts"
    scripts.mkdir()
    for name in ("click", "json", "logging", "msgpack", "random", "socket", "ssl", "trio"):
        (scripts / f"{name}.py").write_text("raise SystemExit('this file was imported')")
    machine.options = () if way == "the working directory" else ("-P",)
    machine.variables["PYTHONPATH"] = "" if way == "the working directory" else str(scripts)
    machine.directory = scripts
    assert "ready " in machine.run("--name", "a")[1]
    assert machine.command("health") == "healthy\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_first_run_in_a_read_only_clone_explains_the_failure(machine: Machine) -> None:
    """`bin/peernode` explains why it cannot create `.venv` in a clone that is not writable."""
    clone = machine.root / "clone"
    shutil.copytree(ROOT / "bin", clone / "bin")
    script = 'mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && "$0/bin/peernode" version'
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, clone], capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert done.stderr == (
        f"peernode: cannot set up {clone}/.venv: permission denied; run this command once as the owner of {clone}\n"
    )
