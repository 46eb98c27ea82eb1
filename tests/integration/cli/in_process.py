"""Runs CLI commands in the test's own process, against real daemons.

This suits cases that only vary an input. Signals, terminals, pipes and imports need a process: see tests/e2e/cli.
"""

import io
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from peernode.cli.root import prepare_streams, run

from ...e2e.harness.daemons import Daemons, environment
from ...e2e.harness.shell import CommandResult, Shell, shell_in


class InProcessShell(Shell):
    """A `Shell` that starts no process for a command."""

    def __call__(
        self, *arguments: str | bytes, stdin: bytes = b"", home: Path | None = None, **variables: str
    ) -> CommandResult:
        return run_with_streams(arguments, stdin, environment(home or self.home) | variables)


@contextmanager
def in_process_shell(home: Path) -> Iterator[Shell]:
    """Start two connected daemons in `home`, and yield an `InProcessShell` for them."""
    with shell_in(home) as shell:
        yield InProcessShell(home, shell.a, shell.b)


def run_command(daemons: Daemons, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Like `Daemons.command`, but start no process."""
    code, out, err = run_with_streams(arguments, b"", environment(daemons.home))
    return subprocess.CompletedProcess(arguments, code, out.decode(), err)


def run_with_streams(arguments: tuple[str | bytes, ...], stdin: bytes, env: dict[str, str]) -> CommandResult:
    """Run a command with these environment variables, and with standard streams in memory."""
    source, out, err = (io.TextIOWrapper(io.BytesIO(it), write_through=True) for it in (stdin, b"", b""))
    with patch.dict(os.environ, env, clear=True), patch.multiple(sys, stdin=source, stdout=out, stderr=err):
        prepare_streams()
        code = run([*map(os.fsdecode, arguments)])
    return CommandResult(code, out.buffer.getvalue(), err.buffer.getvalue().decode())
