"""Starts the nodes of the Compose file and of the StatefulSet in namespaces, and operates them under load.

    python -m tests.soak.deployment --starts 20

This needs root, `ip`, `nft` and util-linux. The starts alternate between the two files.
"""

import argparse
import random
import time

from . import manifests, scenarios
from .containers import deployed

FILES = {"kubernetes": manifests.kubernetes, "compose": manifests.compose}
OPERATIONS = (
    scenarios.rolling_restart,
    scenarios.lost_volume,
    scenarios.change_of_secret,
    scenarios.lost_volume,  # the replacement now joins with the new secret
    scenarios.crash_of_all,
    scenarios.scale_down_and_up,
)


def start(file: str, seed: int) -> None:
    with deployed(FILES[file]()) as deployment:
        began_s = time.monotonic()
        scenarios.start_in_random_order(deployment, random.Random(seed))
        scenarios.check_members(deployment)
        took_s = time.monotonic() - began_s
        scenarios.check_locks(deployment)
        scenarios.check_health(deployment)
        print(
            f"{file}, seed {seed}: one cluster of {len(deployment.containers)} in {took_s:.1f} s", flush=True
        )


def operate(file: str) -> None:
    with deployed(FILES[file]()) as deployment:
        deployment.start(*deployment.containers)
        scenarios.check_members(deployment)
        with deployment.containers[0].connect() as client:
            client.create_keyspace("bank", "coordinated")
        fence, acknowledged = scenarios.check_locks(deployment), []
        for operation in OPERATIONS:
            with scenarios.writing(deployment, acknowledged):
                operation(deployment)
                scenarios.check_members(deployment)
            scenarios.check_health(deployment)
            scenarios.check_writes(deployment, acknowledged)
            fence = scenarios.check_locks(deployment, fence)
            result = f"healthy, locks work, every node has all {len(acknowledged)} acknowledged writes"
            print(f"{file}, {operation.__name__.replace('_', ' ')}: {result}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--starts", type=int, default=20, help="number of new clusters to start")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first start")
    parser.add_argument("--file", choices=FILES, help="use only this file")
    options = parser.parse_args()
    files = [options.file] if options.file else list(FILES)
    for number in range(options.starts):
        start(files[number % len(files)], options.seed + number)
    for file in files:
        operate(file)


if __name__ == "__main__":
    main()
