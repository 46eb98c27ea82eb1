"""The daemon process: startup, the tree of trio tasks, and shutdown.

The command line calls `run` and `init`. Start reading at main.py, which prepares the data directory and the
sockets, and continue with serve.py, which starts the tasks.
"""

import gc
from pathlib import Path
from signal import SIG_BLOCK, SIG_UNBLOCK, SIGINT, pthread_sigmask

lazy from ..run_options import RunOptions


def run(options: RunOptions) -> int:
    """Run a daemon in the foreground until it is stopped, and return its exit code."""
    gc.disable()
    pthread_sigmask(SIG_BLOCK, {SIGINT})  # a KeyboardInterrupt during an import can be lost
    from .main import run_daemon

    pthread_sigmask(SIG_UNBLOCK, {SIGINT})
    gc.freeze()  # the imported modules never become garbage
    gc.enable()
    return run_daemon(options)


def init(options: RunOptions) -> Path:
    """Create a cluster in an empty data directory without starting the daemon. Return the directory's path."""
    from .main import init_data_dir

    return init_data_dir(options)
