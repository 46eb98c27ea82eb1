"""Runs `peernode reply` and `peernode request` for a daemon."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO

from ...waiting import DEADLINE_S, wait_until
from .daemons import Daemon


def command_for(daemon: Daemon, *arguments: str) -> list[str]:
    return [sys.executable, "-P", "-m", "peernode", "--socket", str(daemon.directory / "sock"), *arguments]


@contextmanager
def replying(daemon: Daemon, topic: str, script: str, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Reply to a topic with a shell script during the block, which starts once the responder has subscribed."""
    command = command_for(daemon, "reply", topic, *options, "--", "sh", "-c", script)
    with NamedTemporaryFile() as log, subprocess.Popen(command, stderr=log) as process:
        try:
            wait_until(lambda: b"answering requests" in Path(log.name).read_bytes(), what="the responder")
            yield process
        finally:
            process.kill()


def request(
    daemon: Daemon, *arguments: str, stdin: IO[str] | int = subprocess.DEVNULL
) -> subprocess.CompletedProcess[str]:
    command = command_for(daemon, "request", *arguments)
    return subprocess.run(
        command, stdin=stdin, capture_output=True, text=True, timeout=2 * DEADLINE_S, check=False
    )


def statuses(done: subprocess.CompletedProcess[str]) -> dict[str, str]:
    """Return each member's status in the output of a request with a selection and `--json`."""
    return {result["member"]: result["status"] for result in json.loads(done.stdout)}
