"""once.py NAME CMD... runs CMD on one machine a day, however many have it in their crontab."""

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
    except peernode.Conflict:
        sys.exit()  # another machine does it, or has done it
sys.exit(subprocess.call(command))
