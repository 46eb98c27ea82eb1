"""A worker that appends the data of each job to a file. Usage: SOCKET FILE LEASE [acknowledges-first]"""

import os
import sys

import peernode

socket, path, lease, *mutation = sys.argv[1:]
log = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
done = []


def handle(job):
    done.append(job.data + b"\n")
    if not mutation or len(done) >= 50:  # the mutant has acknowledged the jobs whose work it does later
        os.write(log, b"".join(done))
        done.clear()


queue = peernode.connect_sync(socket, lazy=True).queue("storm")
queue.work(handle, lease=None if lease == "default" else float(lease), tries=1000, backoff=0)
