"""Machines whose daemons and bridges run a release or today's code."""

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

from ..e2e.harness.daemons import Daemon, environment
from ..waiting import wait_until
from .released import released, upgrade_together

DEADLINE_S = 60.0


class Machine:
    """A daemon and one bridge. The bridge runs `code`, a PYTHONPATH, or today's code if that is empty."""

    def __init__(self, daemon: Daemon, code: str) -> None:
        self.daemon, self.code = daemon, code
        self.directory = daemon.home / f"{daemon.name}-files"
        self.directory.mkdir(exist_ok=True)
        self.log = daemon.home / f"{daemon.name}-bridge.log"
        self.bridge: subprocess.Popen[bytes] | None = None

    def start_bridge(self, *arguments: object, program: tuple[str, ...] = ("-P", "-m", "peernode")) -> None:
        """Start the bridge; without arguments, with those of its last start."""
        if arguments:
            self._arguments = [*map(str, arguments)]
        command = [sys.executable, *program, "--node", self.daemon.name, *self._arguments]
        with released(self.code) if self.code else nullcontext(), self.log.open("a") as log:
            self.bridge = subprocess.Popen(command, stdout=log, stderr=log, env=environment(self.daemon.home))

    def stop_bridge(self) -> None:
        self.bridge.terminate()
        assert self.bridge.wait(DEADLINE_S) == 0

    def kill_bridge(self) -> None:
        if self.bridge is not None:
            self.bridge.kill()
            self.bridge.wait()

    def versions(self, keyspace: str, containing: bytes) -> dict[bytes, str]:
        """Return the version of each matching key. A key gets a new version whenever it is written."""
        with self.daemon.connect() as node:
            found = {it.key: it.version for it in node.scan(keyspace=keyspace) if containing in it.key}
        assert found, f"no key of {keyspace} contains {containing!r}"
        return found


def upgrade(*machines: Machine) -> None:
    """Restart the daemons together with today's code. Their bridges will start with today's code too."""
    upgrade_together(*(machine.daemon for machine in machines))
    for machine in machines:
        machine.code = ""


def released_machines(daemons, code: str):
    """Yield two machines that run `code`, for a fixture, and then stop their bridges."""
    with released(code):
        both = [Machine(daemon, code) for daemon in daemons.start("ab")]
    yield both
    for machine in both:
        machine.kill_bridge()
        print(machine.log.read_text() if machine.log.exists() else "")  # shown if the test has failed


def await_contents(read, places, expected) -> None:
    for place in places:
        wait_until(lambda it=place: read(it) == expected, DEADLINE_S, f"{expected} in {place}")


def files_in(directory: Path) -> dict[str, str] | None:
    """Return the text of each file, or None if one has disappeared while they were read."""
    try:
        return {str(it.relative_to(directory)): it.read_text() for it in directory.rglob("*") if it.is_file()}
    except FileNotFoundError:
        return None
