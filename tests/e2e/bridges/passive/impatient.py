"""Runs the command line that follows with a sender that needs long pauses, and reacts to their absence in seconds."""

import sys

from peernode.bridges.sql_keep.passive import probes, wal_holder
from peernode.bridges.sql_keep.sender import sending_loop
from peernode.cli.root import main

PREFIX = sys.executable, "-m", __name__

if __name__ == "__main__":
    probes.SETTLE_NS = 400_000_000
    sending_loop.BEHIND_WARNING_S, wal_holder.WATCHED_AFTER_S, wal_holder.HELD_AFTER_S = 2.0, 0.2, 1.0
    main(sys.argv[sys.argv.index("--node") :])
