"""Starts daemons by forking a process that has already imported them, because imports are most of a start.

A forked daemon runs `peernode.__main__` and is a child of the test process, like one that `subprocess` starts. This
relies on PR_SET_CHILD_SUBREAPER, so it is used only on Linux. tests/conftest.py enables it for each test that is not
marked `fresh_interpreter`. Benchmarks and soak tests that run as programs never use it.
"""

from __future__ import annotations

import ctypes
import json
import os
import resource
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO
from unittest.mock import patch

from peernode.sandbox import launch, process
from peernode.system.daemon_registry import process_started

from ...waiting import DEADLINE_S

SERVERS = 5
"""How many fork servers take turns. Each has its own hash seed, so the nodes of a cluster order sets differently."""
PR_SET_CHILD_SUBREAPER = 36
DAEMON_COMMAND = [sys.executable, "-P", "-m", "peernode", "run"]
PATCH_COMMAND = [sys.executable, "-P", "-c"]
"""The beginning of a prefix from `patched`. The patch follows it."""


class ForkServers:
    """The fork servers of one test process. They are started on demand."""

    def __init__(self) -> None:
        self._environment: dict[str, str] | None = None
        self._is_enabled = False
        self._started: list[tuple[subprocess.Popen[bytes], socket.socket]] = []
        self._idle: deque[socket.socket] = deque()
        self._lock = threading.Lock()

    @contextmanager
    def enabled(self) -> Iterator[None]:
        """Fork the daemons that `Daemon.start` and `LocalCluster` start within the block."""
        if self._environment is None:
            self._environment = _interpreter_variables(os.environ)
        self._is_enabled = sys.platform == "linux"
        try:
            with patch.object(launch, "spawn", self._spawn):
                yield
        finally:
            self._is_enabled = False

    def can_fork(self, command: list[str], env: dict[str, str]) -> bool:
        """Return whether `command` is a plain or patched daemon, without a changed variable such as PYTHONPATH."""
        if command[: len(PATCH_COMMAND)] == PATCH_COMMAND:
            command = command[len(PATCH_COMMAND) + 1 :]
        return (
            self._is_enabled
            and command[: len(DAEMON_COMMAND)] == DAEMON_COMMAND
            and _interpreter_variables(env) == self._environment
        )

    def fork(
        self,
        command: list[str],
        env: dict[str, str],
        out: IO[str],
        log: IO[str],
        *,
        new_session: bool = False,
    ) -> subprocess.Popen[bytes]:
        """Start a daemon with `out` as its standard output and `log` as its standard error."""
        request = {
            "command": command,
            "env": env,
            "cwd": Path.cwd(),
            "open_files": resource.getrlimit(resource.RLIMIT_NOFILE),
            "new_session": new_session,
        }
        encoded = json.dumps(request, default=os.fsdecode).encode()
        with self._lock, _adopting_orphans():
            channel = self._idle.popleft() if len(self._idle) == SERVERS else self._start_server()
            socket.send_fds(channel, [encoded], [out.fileno(), log.fileno()])
            pid = channel.recv(32)
            assert pid, "the fork server has exited; use --fresh-interpreters to see the daemon's error"
            self._idle.append(
                channel
            )  # not after a failure, because a late reply would answer the next request
        return AdoptedProcess(command, int(pid))

    def close(self) -> None:
        for server, channel in self._started:
            channel.close()
            server.kill()
            server.wait()

    def _start_server(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        ours.settimeout(DEADLINE_S)
        with theirs:
            server = subprocess.Popen(
                [sys.executable, "-P", Path(__file__).with_name("fork_server.py"), str(theirs.fileno())],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        self._started.append((server, ours))
        return ours

    def _spawn(self, command: list[str], env: dict[str, str], log: Path) -> process.DetachedProcess:
        if not self.can_fork(command, env):
            return process.spawn(command, env, log)
        log.touch(0o600)
        with log.open("a") as output:
            child = self.fork(command, env, output, output, new_session=True)
        process._started.append(child)
        return process.DetachedProcess(child.pid, process_started(child.pid) or "ended")


class AdoptedProcess(subprocess.Popen[bytes]):
    """A `Popen` for a child process that is already running."""

    def __init__(self, command: list[str], pid: int) -> None:
        super().__init__(command)
        self.pid = pid

    def _execute_child(self, *_: object) -> None:
        self._child_created = True


def _interpreter_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that might affect Python's startup or an import."""
    return {name: value for name, value in env.items() if not name.startswith(("PEERNODE_", "PYTEST_"))}


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Become the parent of descendants that are orphaned within the block."""
    prctl = ctypes.CDLL(None).prctl
    assert prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)) == 0, "prctl failed; use --fresh-interpreters"
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))


FORK_SERVERS = ForkServers()
