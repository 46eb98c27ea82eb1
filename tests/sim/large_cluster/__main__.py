"""`python -m tests.sim.large_cluster`: run scenarios on large simulated clusters, in virtual time."""

import argparse
import gc
import sys
import time

from . import scenarios, sharding

SCENARIOS = scenarios.SCENARIOS | {"shards": sharding.moves, "shard-traffic": sharding.traffic}


def main() -> int:
    options = read_options()
    gc.disable()  # a run is short and creates little garbage
    has_failed = False
    for seed in range(options.seed, options.seed + options.seeds):
        for name in options.scenarios or SCENARIOS:
            began_s = time.process_time()
            outcome = SCENARIOS[name](seed, options.size)
            print(f"{outcome} ({time.process_time() - began_s:.0f} s of CPU)", flush=True)
            if outcome.violations:
                has_failed = True
                print(
                    f"  replay: python -m tests.sim.large_cluster {name} --size {options.size} --seed {seed}"
                )
            gc.collect()
    return 1 if has_failed else 0


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.large_cluster", description=__doc__)
    parser.add_argument(
        "scenarios", nargs="*", choices=[*SCENARIOS, []], help="scenarios to run (default: all)"
    )
    parser.add_argument("--size", type=int, default=200, help="number of members")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds to run")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
