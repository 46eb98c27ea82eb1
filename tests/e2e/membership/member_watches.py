"""Watches the list of members."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ...waiting import wait_until
from ..harness.daemons import Daemons, environment


@contextmanager
def watching(daemons: Daemons, *options: str) -> Iterator[tuple[Path, subprocess.Popen[bytes]]]:
    """Run `members watch` on node a. Once it has subscribed, yield its stdout file and its process."""
    out, err = daemons.home / "watch.out", daemons.home / "watch.err"
    command = [sys.executable, "-P", "-m", "peernode", "members", "watch", "--node", "a", *options]
    with out.open("w") as stdout, err.open("w") as stderr:
        process = subprocess.Popen(command, stdout=stdout, stderr=stderr, env=environment(daemons.home))
        try:
            wait_until(lambda: "watching" in err.read_text(), what="the subscription")
            yield out, process
        finally:
            process.kill()
            process.wait()
