"""Starts daemons and commands by forking a process that has already imported them.

Imports are most of the start of a daemon, and nearly all of the cost of a short command. While forking is enabled,
`subprocess` hands each `python -P -m peernode ...` to a fork server. The fork runs `peernode.__main__` and is a child
of the test process, with the streams, directory and environment that `subprocess` would have given it. This relies on
PR_SET_CHILD_SUBREAPER, so it is used only on Linux. tests/conftest.py enables it for each test that is not marked
`fresh_interpreter`, as a test must be that depends on the memory or the command line of such a process.
`--fresh-interpreters` turns it off for a whole run. Benchmarks and soak tests that run as programs never use it.
"""

import ctypes
import inspect
import json
import os
import re
import resource
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from ...waiting import DEADLINE_S

PR_SET_CHILD_SUBREAPER = 36
PEERNODE = [sys.executable, "-P", "-m", "peernode"]
PATCH_COMMAND = [sys.executable, "-P", "-c"]
"""The beginning of a prefix from `patched`. The patch follows it."""
EXECUTE_CHILD = subprocess.Popen._execute_child
"""The method of `Popen` that starts the process, once the pipes exist."""
PLAIN_START = {
    **dict.fromkeys(("executable", "preexec_fn", "gid", "gids", "uid")),
    "shell": False,
    "close_fds": True,
    "pass_fds": (),
    "umask": -1,
    "process_group": -1,
}
"""The arguments of `EXECUTE_CHILD` that a fork server does not implement, with their defaults."""


class ForkServers:
    """The fork servers of one test process. They are started on demand."""

    def __init__(self) -> None:
        self.count = 3
        """How many take turns. Each has its own hash seed, so the nodes of a cluster order sets differently."""
        self._environment: dict[str, str] | None = None
        self._started: list[tuple[subprocess.Popen[bytes], socket.socket]] = []
        self._idle: deque[socket.socket] = deque()
        self._lock = threading.Lock()

    @contextmanager
    def enabled(self) -> Iterator[None]:
        """Fork the daemons and commands that `subprocess` starts within the block."""
        if self._environment is None:
            self._environment = _interpreter_variables(os.environ)

        def execute_child(process: subprocess.Popen, *arguments: object) -> None:
            start = SimpleNamespace(**inspect.signature(EXECUTE_CHILD).bind(process, *arguments).arguments)
            if not self._can_fork(start):
                return EXECUTE_CHILD(process, *arguments)
            process.pid, process._child_created = self._fork(start), True
            return process._close_pipe_fds(
                start.p2cread, start.p2cwrite, start.c2pread, start.c2pwrite, start.errread, start.errwrite
            )

        with patch.object(subprocess.Popen, "_execute_child", execute_child):
            yield

    def close(self) -> None:
        for server, channel in self._started:
            channel.close()
            server.kill()
            server.wait()

    def _can_fork(self, start: SimpleNamespace) -> bool:
        """Return whether this starts a plain or patched `peernode`, without a changed variable such as PYTHONPATH."""
        command = list(start.args) if isinstance(start.args, list | tuple) else []
        if command[: len(PATCH_COMMAND)] == PATCH_COMMAND:
            command = command[len(PATCH_COMMAND) + 1 :]
        return (
            sys.platform == "linux"
            and command[: len(PEERNODE)] == PEERNODE
            and all(getattr(start, name) == default for name, default in PLAIN_START.items())
            and _interpreter_variables(_environment_of(start)) == self._environment
        )

    def _fork(self, start: SimpleNamespace) -> int:
        """Have the next server fork the process, and return its id."""
        request = {
            "command": start.args,
            "env": _environment_of(start),
            "cwd": Path(start.cwd or ".").absolute(),
            "umask": int(re.findall(r"Umask:\s*(\d+)", Path("/proc/self/status").read_text())[0], 8),
            "open_files": resource.getrlimit(resource.RLIMIT_NOFILE),
            "new_session": start.start_new_session,
        }
        encoded = json.dumps(request, default=os.fsdecode).encode()
        redirected = (start.p2cread, start.c2pwrite, start.errwrite)
        streams = [inherited if given == -1 else given for inherited, given in enumerate(redirected)]
        with self._lock, _adopting_orphans():
            channel = self._idle.popleft() if len(self._idle) == self.count else self._start_server()
            socket.send_fds(channel, [encoded], streams)
            pid = channel.recv(32)
            assert pid, "the fork server has exited; use --fresh-interpreters to see the error"
            # Not after a failure, because a late reply would answer the next request.
            self._idle.append(channel)
        return int(pid)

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


def _environment_of(start: SimpleNamespace) -> dict[str, str]:
    return dict(os.environ if start.env is None else start.env)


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
