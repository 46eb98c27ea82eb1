"""Runs CLI commands as subprocesses against two real daemons, and captures their output as bytes."""

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from ...waiting import DEADLINE_S, wait_until
from .daemons import Daemon, daemons_in, environment

END_OF_OUTPUT = b"<end of output>"


class CommandResult(NamedTuple):
    """The exit code, stdout and stderr of a finished command."""

    code: int
    out: bytes
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def error(self) -> dict[str, str]:
        """Return the JSON error on stderr, and assert that the command printed nothing else."""
        assert self.out == b""
        document: dict[str, dict[str, str]] = json.loads(self.err)
        assert set(document) == {"error"}
        assert set(document["error"]) == {"code", "message", "hint"}
        return document["error"]


class Shell:
    """Runs CLI commands against a cluster of two daemons, `a` and `b`."""

    def __init__(self, home: Path, a: Daemon, b: Daemon) -> None:
        self.home, self.a, self.b = home, a, b

    def __call__(
        self, *arguments: str | bytes, stdin: bytes = b"", home: Path | None = None, **variables: str
    ) -> CommandResult:
        done = subprocess.run(
            [sys.executable, "-P", "-m", "peernode", *arguments],
            input=stdin,
            capture_output=True,
            env={**environment(home or self.home), **variables},
            timeout=DEADLINE_S,
            check=False,
        )
        return CommandResult(done.returncode, done.stdout, done.stderr.decode())

    def on_terminal(self, *arguments: str) -> bytes:
        """Run a command with its stdout on a pseudo-terminal, and return that output."""
        ours, theirs = pty.openpty()
        try:
            command = [sys.executable, "-P", "-m", "peernode", *arguments]
            subprocess.run(command, stdout=theirs, env=environment(self.home), timeout=DEADLINE_S, check=True)
            # The kernel passes the output on in parts, so a known text shows where it ends.
            os.write(theirs, END_OF_OUTPUT)
            output = b""
            while not output.endswith(END_OF_OUTPUT):
                output += os.read(ours, 65536)
            return output.removesuffix(END_OF_OUTPUT)
        finally:
            os.close(theirs)
            os.close(ours)


@contextmanager
def shell_in(home: Path) -> Iterator[Shell]:
    """Start two connected daemons in `home`, and yield a `Shell` for them."""
    with daemons_in(home) as daemons:
        a = daemons("a").start("--tag", "zone=north")
        b = daemons("b").start("--seed", a.address)
        wait_until(lambda: reached(a, "b") and reached(b, "a"))
        yield Shell(home, a, b)


def reached(daemon: Daemon, name: str) -> bool:
    with daemon.connect() as client:
        return any(m["name"] == name and m["state"] == "alive" and m["reached"] for m in client.members())
