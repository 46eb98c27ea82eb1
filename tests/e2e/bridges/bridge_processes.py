"""Starts a bridge as a process beside a daemon."""

import subprocess
import sys
from contextlib import contextmanager

from ..harness.daemons import environment

SHORT_RETRY = (
    "import sys, peernode.bridges.main_loop, peernode.cli.root\n"
    "peernode.bridges.main_loop.BRIDGE_RETRY_S = 0.5\npeernode.cli.root.main(sys.argv[1:])"
)


@contextmanager
def bridge_process(daemons, *words):
    process = subprocess.Popen([sys.executable, "-c", SHORT_RETRY, *words], env=environment(daemons.home))
    try:
        yield process
    finally:
        process.kill()
        process.wait()
