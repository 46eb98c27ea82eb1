"""Measures the traffic of a metered site in use against NATS, rsync and Syncthing, and the load of a small machine.

Run it as root: `python -m tests.bench.real_use`.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from shutil import which
from threading import Semaphore

from ..__main__ import load_average
from ..servers import ROOT
from .rig import Plan
from .rows import ROWS, Outcome, Outcomes, report
from .scenario import Scenario

QUICK = Plan(settle_s=10, window_s=30, repeats=1)
SETUPS_MAX = 4
"""How many scenarios set up at a time. All of them at once would starve the daemons that are being measured."""


def measure(scenarios: list[Scenario]) -> Outcomes:
    """Run the scenarios side by side."""
    setups = Semaphore(SETUPS_MAX)

    def run(scenario: Scenario) -> Outcome:
        with ExitStack() as setup:
            setup.enter_context(setups)
            outcome = scenario.run(on_set_up=setup.close)
        print(f"{scenario.home.name}: {outcome.reason or outcome.figures}", file=sys.stderr)
        return outcome

    with ThreadPoolExecutor(len(scenarios)) as pool:
        outcomes = zip(scenarios, pool.map(run, scenarios), strict=True)
        return {(scenario.row, scenario.program, scenario.origin): outcome for scenario, outcome in outcomes}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.real_use", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, metavar="ROW", help=f"of {', '.join(ROWS)}")
    parser.add_argument(
        "--quick", action="store_true", help="one event after a short pause, with open connections"
    )
    parser.add_argument("--no-peers", action="store_true", help="leave out NATS, rsync and Syncthing")
    parser.add_argument("--poor-link", action="store_true", help="add 150 ms to a round trip, and lose 1 %%")
    parser.add_argument("--tree", type=Path, default=ROOT, help="measure this checkout")
    options = parser.parse_args()
    if os.geteuid() != 0 or not all(map(which, ("ip", "nft", "unshare", "setpriv"))):
        parser.error("this needs root, iproute2, nftables and util-linux")
    if not (options.tree / "peernode" / "__main__.py").exists():
        parser.error(f"{options.tree} is not a checkout of peernode")
    return options


def main() -> None:
    options, began_s = parse_options(), time.monotonic()
    plan = replace(QUICK if options.quick else Plan(), is_link_poor=options.poor_link)
    tree = str(options.tree.resolve())
    links = "poor" if plan.is_link_poor else "perfect"
    describe = ["git", "-C", tree, "describe", "--always", "--dirty"]
    commit = subprocess.run(describe, capture_output=True, text=True, check=False).stdout.strip()
    print(
        f"Measuring {commit or tree}, with {links} links and pauses of {plan.window_s:g} s.",
        load_average("before"),
        flush=True,
    )
    with tempfile.TemporaryDirectory(prefix="pn-") as directory:
        scenarios = [
            Scenario(name, program, origin, plan, tree, directory)
            for name, row in ROWS.items()
            if name in (options.only or ROWS)
            for program in (row.programs[:1] if options.no_peers else row.programs)
            for origin in row.origins
        ]
        outcomes = measure(scenarios)
    print(*report(outcomes), sep="\n")
    if options.quick:
        print("Connections stayed open between events, so these figures may be too low.")
    print(f"\nThis took {time.monotonic() - began_s:.0f} s.", load_average("after"))
    sys.exit(any(outcome.has_failed for outcome in outcomes.values()))


if __name__ == "__main__":
    main()
