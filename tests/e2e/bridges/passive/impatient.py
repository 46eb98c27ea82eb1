"""Runs the command line that follows with a sender that needs long pauses, and reacts to their absence in seconds."""

import sys

from peernode.bridges.sql_keep import fixed_roles
from peernode.bridges.sql_keep.passive import probes, wal_holder
from peernode.cli.root import main

PREFIX = sys.executable, "-m", __name__

if __name__ == "__main__":
    probes.SETTLE_NS = 400_000_000
    fixed_roles.BEHIND_WARNING_S, wal_holder.WATCHED_AFTER_S, wal_holder.HELD_AFTER_S = 2.0, 0.2, 1.0
    main(sys.argv[sys.argv.index("--node") :])
