"""once.py NAME CMD... runs CMD once a day, on one of the machines that have it in their crontab."""

import socket
import subprocess
import sys
from datetime import UTC, datetime

import peernode

name, *command = sys.argv[1:]
key = f"{name}/{datetime.now(UTC):%F}"

with peernode.connect_sync() as node:
    try:
        node.put(key, socket.gethostname(), keyspace="jobs", if_absent=True)
    except peernode.Conflict as conflict:
        if conflict.code != "exists":
            raise
        sys.exit()  # Another machine is running the job, or has already run it.
sys.exit(subprocess.call(command))
