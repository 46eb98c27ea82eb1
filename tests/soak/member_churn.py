"""Short-lived members with new data directories join, write and exit: `python -m tests.soak.member_churn`.

Half of them leave gracefully, and the others are killed. The last joiner's writes must still reach all permanent
members.
"""

import argparse
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from ..e2e.harness.clusters import digests
from ..e2e.harness.daemons import daemons_in
from ..waiting import wait_until


def run_churn(home: Path, containers: int) -> int:
    """Churn through `containers` members, assert convergence, and return the final session token's length."""
    with daemons_in(home) as daemons:
        staying = list(daemons.start("abc"))
        for number in range(containers):
            container = daemons(f"job-{number}").start("--seed", staying[number % 2].address)
            done = daemons.command("set", container.name, "done", "--acks", "1", "--node", container.name)
            assert done.returncode == 0, done.stderr
            if number % 2:
                container.kill()
            else:
                assert container.terminate() == 0
            shutil.rmtree(container.directory)
        last = daemons("last").start("--seed", staying[0].address)
        nodes = [daemon.connect() for daemon in (*staying, last)]
        for name in ("last", "c"):  # also check the first write of a long-standing member
            assert daemons.command("set", name, "done", "--node", name).returncode == 0
            wait_until(lambda name=name: all(node.get(name) for node in nodes), what=f"the write of {name}")
        wait_until(
            lambda: (
                len(digests(nodes)) == 1 and all(node.status()["keys"] == containers + 2 for node in nodes)
            )
        )
        token = nodes[-1].token()
        for node in nodes:
            assert node.get("c", after=token), f"{node.status()['name']} lacks what the token names"
            refused = node.status()["refused"]
            assert refused.keys() <= {"wrong_peer"}, refused  # a new member may reuse the port of a dead one
            node.close()
        return len(token)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.soak.member_churn", description=__doc__)
    parser.add_argument("--containers", type=int, default=300)
    count = parser.parse_args().containers
    with TemporaryDirectory() as directory:
        print(
            f"{count} containers: all hold the same; a token has {run_churn(Path(directory), count)} characters"
        )
