"""A machine with a disk and services, which are restarted exactly when their systemd units say so.

A power cut kills the processes, but loses no unsynced write, and their connections are reset.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from peernode.client import Client

from ...waiting import DEADLINE_S
from ..docs.machines import write_program
from ..harness.daemons import environment
from ..harness.forking import PEERNODE
from ..harness.patched_daemon import SAME_INODES, patched
from .hardware import FORGOTTEN_LEASES, RESTED_RATE_LIMITS, THROTTLED_LINK, Hardware, patch_for

EVENTS_APART = "from peernode.text import leaves\nleaves.CALM_MAX_S = 2.0\n"
"""Code that makes a site count as recovered sooner. The events of a real year are days apart."""
PATCHES_BY_WORD = {
    "run": SAME_INODES + RESTED_RATE_LIMITS,
    "--leaf": THROTTLED_LINK,
    "runserver": FORGOTTEN_LEASES,
}
"""The further code for each `peernode` command that has a certain word."""
STOP_S = 90
"""How long systemd waits for a service to stop."""


class Service:
    """A command under supervision. `unit` is the text of its systemd unit."""

    def __init__(self, machine: Machine, name: str, words: Sequence[str], unit: str) -> None:
        self.machine, self.name, self.words = machine, name, words
        self.log = machine.root / f"{name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        """The latest process, or None while the service is stopped on purpose."""
        self._settings = dict(re.findall(r"^(\w+)=(.*)", unit, re.MULTILINE))
        self._ended_s: float | None = None
        self._lock = threading.RLock()

    @property
    def is_running(self) -> bool:
        return (process := self.process) is not None and process.poll() is None

    def start(self) -> None:
        with self._lock:
            if not self.is_running:
                self.process = self.machine.spawn(self.words, self.log)
                self._ended_s = None

    def stop(self) -> None:
        """Send SIGTERM to the main process, and then kill what remains, as `KillMode=mixed` does."""
        with self._lock:
            family, process = self.family(), self.process
            self.process = None
        try:
            if process is not None:
                process.terminate()
                process.wait(STOP_S)
        finally:
            send(family, signal.SIGKILL)

    def kill(self) -> None:
        with self._lock:
            send(self.family(), signal.SIGKILL)
            if self.process is not None:
                self.process.wait()
            self.process = None

    def restart(self) -> None:
        self.stop()
        self.start()

    def supervise(self) -> None:
        """Start the service again if it has ended by itself, and its unit asks for that."""
        with self._lock:
            if self.process is None or (code := self.process.poll()) is None:
                return
            self._ended_s = self._ended_s or time.monotonic()
            is_final = str(code) in self._settings.get("RestartPreventExitStatus", "").split()
            is_wanted = {"always": True, "on-failure": code != 0}[self._settings["Restart"]] and not is_final
            if is_wanted and time.monotonic() > self._ended_s + float(self._settings.get("RestartSec", 0)):
                self.start()

    def family(self) -> list[int]:
        """Return the ids of the running process and its descendants."""
        family = [self.process.pid] if self.is_running else []
        for pid in family:
            with suppress(OSError):
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    family += map(int, (thread / "children").read_text().split())
        return family


class Machine:
    """A machine whose files are in `disk`. Its daemon is the service called `daemon`."""

    def __init__(self, directory: Path, name: str, mutation: str = "") -> None:
        self.name, self.root = name, directory / name
        self.disk = self.root / "disk"
        self.srv = self.disk / "srv"
        self.srv.mkdir(parents=True)
        self.hardware = Hardware.create(self.root / "hardware")
        self.hardware.reset()
        self.patch = f"{patch_for(self.root / 'hardware')}{EVENTS_APART}{mutation}\n"
        self.variables = environment(self.disk / "home")
        self.services: dict[str, Service] = {}
        self.is_on = True
        (self.root / "bin").mkdir()
        write_program(
            self.root / "bin/peernode", f'#!/bin/sh\nexec {shlex.join(self._patched(PEERNODE))} "$@"\n'
        )

    def __repr__(self) -> str:
        return self.name

    def install(self, name: str, *words: str) -> None:
        """Do what `peernode service --install` does, without waiting for the service."""
        unit = self.run("service", *words, is_patched=False)
        self.services[name] = Service(self, name, [*PEERNODE, *words], unit)
        self.services[name].start()

    def boot(self, order: Iterable[str] = ()) -> None:
        """Switch the machine on, and start all services, or the named ones."""
        self.hardware.reset()
        self.is_on = True
        for name in order or self.services:
            self.services[name].start()

    def shut_down(self) -> None:
        self.is_on = False
        for service in reversed(self.services.values()):
            service.stop()

    def cut_power(self) -> None:
        self.is_on = False
        self.signal_all(signal.SIGSTOP)  # no process may see another one end
        for service in self.services.values():
            service.kill()

    def signal_all(self, number: int) -> None:
        send([pid for service in self.services.values() for pid in service.family()], number)

    def connect(self) -> Client:
        return Client(self.disk / "home/dev" / self.name / "sock", timeout_s=10)

    def spawn(self, words: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
        """Start a program. If it is `peernode` or has the form `python -c CODE`, it sees the machine's hardware."""
        with log.open("a") as output:
            return subprocess.Popen(
                self._patched(words),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self.disk,
                env=self.variables,
                start_new_session=True,
            )

    def run(self, *arguments: object, is_patched: bool = True) -> str:
        """Run a `peernode` command that must succeed, and return its output."""
        words = [*PEERNODE, *map(str, arguments)]
        return self.run_program(*(self._patched(words) if is_patched else words))

    def run_program(self, *words: object) -> str:
        done = subprocess.run(
            [*map(str, words)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            cwd=self.disk,
            env=self.variables,
            timeout=3 * DEADLINE_S,
            check=False,
        )
        shown = " ".join(word for word in map(str, words) if "\n" not in word)
        assert done.returncode == 0, f"{self}$ {shown}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def _patched(self, words: Sequence[str]) -> list[str]:
        if words[:2] == [sys.executable, "-c"]:
            return [*words[:2], self.patch + words[2], *words[3:]]
        if words[: len(PEERNODE)] != PEERNODE:
            return [*words]
        additions = "".join(code for word, code in PATCHES_BY_WORD.items() if word in words)
        return [*patched(self.patch + additions), *words]


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
