"""Starts real daemon processes for tests, and always stops them by process id."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from peernode.client import Client, PeernodeError
from peernode.sandbox.launch import has_just_started

from ...waiting import DEADLINE_S, wait_until

IS_MEASURING_COVERAGE = any(name.startswith("COVERAGE_PROCESS_") for name in os.environ)
"""Whether coverage is measured. Daemons then get SIGTERM instead of SIGKILL, so they can write their data."""


class ShortTimeoutClient(Client):
    """A client whose requests carry a short timeout while its connection waits until DEADLINE_S.

    An ordinary client leaves the daemon a fifth of its timeout to report a failure, which a busy machine can exceed.
    """

    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__(path, timeout_s=DEADLINE_S)
        self._request_timeout_s = timeout_s

    @property
    def timeout_s(self) -> float:
        return self._request_timeout_s

    @timeout_s.setter
    def timeout_s(self, timeout_s: float) -> None:
        self._request_timeout_s = timeout_s


class Daemon:
    """A `peernode run` process, with its log file and the `ready` line that it printed."""

    def __init__(self, home: Path, name: str, cluster: str = "dev") -> None:
        self.home, self.name, self.cluster = home, name, cluster
        self.out, self.log = home / f"{name}.out", home / f"{name}.log"
        self.directory = home / cluster / name
        self.faults = home / f"{name}.faults"
        """The file that configures fault injection for this daemon, if it exists when the daemon starts."""
        self.process: subprocess.Popen[bytes] | None = None
        self.ready = ""

    def launch(self, *options: str, listen: str | None = "127.0.0.1:0", prefix: tuple[str, ...] = ()) -> None:
        """Start the daemon without waiting until it is ready."""
        command = [*prefix, sys.executable, "-P", "-m", "peernode", "run", "--name", self.name]
        command += ["--cluster", self.cluster, *options, *(["--listen", listen] if listen else [])]
        with self.log.open("a") as log, self.out.open("w") as out:
            env = environment(self.home)
            if self.faults.exists():
                env["PEERNODE_FAULTS"] = str(self.faults)
            self.process = subprocess.Popen(command, stdout=out, stderr=log, env=env)

    def start(
        self, *options: str, listen: str | None = "127.0.0.1:0", prefix: tuple[str, ...] = ()
    ) -> Daemon:
        """Start the daemon and wait until it is ready."""
        self.launch(*options, listen=listen, prefix=prefix)
        return self.await_ready()

    def await_ready(self) -> Daemon:
        """Wait until the daemon is ready, and the daemon that it has synced from serves requests too."""
        self.ready = wait_until(self._ready_line, what=f"{self.name} to be ready: {self.log.read_text()}")
        if source := re.search(r"\(through (.+)\)$", self.ready):
            Daemon(self.home, source[1], self.cluster).await_serving()
        return self

    def await_serving(self) -> None:
        """Wait until the daemon, if it has a link and runs in this home directory, has synced since its start.

        Its `ready` line does not show that. A seed that was alone stops serving when the first daemon joins, until
        it has pulled from that daemon, and the joiner can be ready earlier. A daemon that refuses clients is skipped.
        """
        with suppress(PeernodeError), self.connect() as node:
            wait_until(lambda: not has_just_started(node), what=f"{self.name} to sync with a peer")

    @property
    def address(self) -> str:
        return self.ready.split(" peers ")[1].split()[0]

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def connect(self, timeout_s: float = DEADLINE_S) -> Client:
        return Client(self.directory / "sock", timeout_s=timeout_s)

    def connect_hurried(self, timeout_s: float) -> Client:
        """Connect a client that asks the daemon to give up within `timeout_s`, but accepts a late answer."""
        return ShortTimeoutClient(self.directory / "sock", timeout_s)

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def terminate(self) -> int:
        """Send SIGTERM to the daemon, wait for it to exit, and return its exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(DEADLINE_S)

    def wait(self, timeout_s: float = DEADLINE_S) -> int:
        assert self.process is not None
        return self.process.wait(timeout_s)

    def state_of(self, name: str) -> str | None:
        """Return the state of the member `name` as this daemon sees it, or None if the member is unknown."""
        with self.connect() as node:
            return next((m["state"] for m in node.members() if m["name"] == name), None)

    def _ready_line(self) -> str:
        assert self.process is not None
        assert self.process.poll() is None, f"{self.name} ended: {self.log.read_text()}"
        line = self.out.read_text()
        return line.strip() if line.endswith("\n") else ""


def cut(daemon: Daemon, *others: Daemon) -> None:
    """Make `daemon` drop all packets from `others`. Without `others`, remove the fault.

    Call this for both ends to cut a path completely. A running daemon must have been started with a fault file. A
    stopped daemon applies the fault at its next start.
    """
    daemon.faults.write_text(json.dumps({"deaf_to": [other.address for other in others]}))
    if daemon.process is not None and daemon.process.poll() is None:
        with daemon.connect() as client:
            client.call("faults.reload")


def environment(home: Path) -> dict[str, str]:
    """Return the environment variables for a process that uses only the peernode home directory `home`."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PEERNODE_")}
    return {**inherited, "PEERNODE_HOME": str(home)}


class Daemons:
    """A factory for test daemons that share one peernode home directory."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.all: list[Daemon] = []

    def __call__(self, name: str, cluster: str = "dev") -> Daemon:
        daemon = Daemon(self.home, name, cluster)
        self.all.append(daemon)
        return daemon

    def start(self, names: Iterable[str], *, may_be_cut: bool = False) -> list[Daemon]:
        """Start a fully connected cluster with one daemon per name.

        `may_be_cut` enables fault injection, so that `cut` can partition the daemons later.
        """
        for name in names:
            daemon = self(name)
            if may_be_cut:
                daemon.faults.write_text("{}")
            daemon.start(*(("--seed", self.all[0].address) if daemon is not self.all[0] else ()))
        self.await_links()
        return self.all

    def await_links(self) -> None:
        """Wait until every daemon has a link to every other, and serves requests."""
        for daemon in self.all:
            with daemon.connect() as client:
                wait_until(lambda c=client: c.status()["links"] == len(self.all) - 1, what="all links")
            daemon.await_serving()

    def command(self, *arguments: str, timeout_s: float = DEADLINE_S) -> subprocess.CompletedProcess[str]:
        """Run a `peernode` command against these daemons, and capture its output."""
        return subprocess.run(
            [sys.executable, "-P", "-m", "peernode", *arguments],
            capture_output=True,
            text=True,
            env=environment(self.home),
            timeout=timeout_s,
            check=False,
        )


@contextmanager
def daemons_in(home: Path) -> Iterator[Daemons]:
    """Yield a daemon factory for `home`, and kill all its daemons at the end of the block."""
    daemons = Daemons(home)
    try:
        yield daemons
    finally:
        for daemon in daemons.all:
            if daemon.process is not None and daemon.process.poll() is None:
                if IS_MEASURING_COVERAGE:
                    daemon.process.send_signal(signal.SIGCONT)
                    with suppress(subprocess.TimeoutExpired):
                        daemon.terminate()
                daemon.kill()
