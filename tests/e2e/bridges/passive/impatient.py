"""Runs the command line that follows with a sender that needs long pauses, and reacts to their absence in seconds."""

import sys

from peernode.bridges import file_times
from peernode.bridges.sql_keep.passive import reader
from peernode.bridges.sql_keep.sender import sending_loop
from peernode.cli.root import main

PREFIX = sys.executable, "-m", __name__

if __name__ == "__main__":
    file_times.SETTLE_NS = reader.SETTLE_NS = 400_000_000
    sending_loop.BEHIND_WARNING_S, sending_loop.PAUSE_AFTER_S = 2.0, 1.0
    main(sys.argv[sys.argv.index("--node") :])
