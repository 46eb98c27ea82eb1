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
    claim = f"{PEERNODE} set --json -q -k jobs --if-absent report/$(date -u +%F) x 2>&1"
    crontab = (
        "sh",
        "-c",
        f"""if said=$({claim}); then {job}; else ! echo "$said" | grep -v '"exists"'; fi""",
    )
    night(crontab, "n1", "n2", "n3")
    check(len(ran()) == 1, "exactly one of the three machines runs the job")
    print(f"Three machines start the job at the same time, and only {ran()[0]} runs it.")
    night(crontab, "n1", "n2", "n3")
    check(len(ran()) == 1, "no machine runs the job again")
    print("Machines that start later skip the job.")

    command("cluster", "kill", "n1")
    night((sys.executable, "once.py", "backup", "sh", "-c", job), "n2", "n3")
    check(len(ran()) == 2, "exactly one of the two remaining machines runs the next job")
    print(f"n1 is down, and only {ran()[1]} runs the next job.")
