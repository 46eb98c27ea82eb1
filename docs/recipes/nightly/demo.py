"""Three machines run the same crontab lines, first simultaneously and then with a delay."""

import sys
from contextlib import ExitStack

from stage import PEERNODE, check, command, nodes, program

with nodes(3) as home, ExitStack() as machines:
    command("keyspace", "create", "jobs", "--policy", "coordinated")
    done = home / "done"

    def ran() -> list[str]:
        return done.read_text().split() if done.exists() else []

    def night(line: tuple[object, ...], *names: str) -> None:
        jobs = [machines.enter_context(program(*line, PEERNODE_NODE=name)) for name in names]
        for job in jobs:
            job.process.wait()

    job = f"echo $PEERNODE_NODE >>{done}"
    crontab = ("sh", "-c", f"{PEERNODE} set -q --keyspace jobs --if-absent report/$(date -u +%F) x && {job}")
    night(crontab, "n1", "n2", "n3")
    check(len(ran()) == 1, "one of three runs the job")
    print(f"Three machines start the job at once, and {ran()[0]} alone runs it.")
    night(crontab, "n1", "n2", "n3")
    check(len(ran()) == 1, "nobody runs it again")
    print("Those whose clocks are late find it done.")

    command("cluster", "kill", "n1")
    night((sys.executable, "once.py", "backup", "sh", "-c", job), "n2", "n3")
    check(len(ran()) == 2, "one of the two that live runs another job")
    print(f"n1 is dead, and {ran()[1]} alone runs the next job.")
