"""Sends every method, Redis command and HTTP route its largest, longest and most numerous inputs.

    python -m tests.soak.largest_inputs [PATTERN] [--every N] [--caller NAME]

PATTERN is a regular expression that selects cases by name, and `--every` takes a sample. Each case is sent by three
callers to a daemon with 1 GiB of address space. The command prints each case that pauses the event loop for more than
100 ms of CPU time, and then each frontend's longest pause and peak memory. It exits with 1 if a daemon has failed.
"""

import argparse
import re
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from peernode.client.errors import PeernodeError

from .cases import Case, all_cases
from .node import CALLERS, MeasuredNode, Pause

TARGET_S = 0.1


def run(frontend: str, cases: list[Case], callers: Sequence[str]) -> bool:
    """Print the figures of one frontend, and return whether no daemon has failed. A failed one is replaced."""
    pauses, remaining, peak_mib, failures = [Pause(0, 0)], iter(cases), 0, 0
    while True:
        with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
            node = MeasuredNode(Path(home), stack)
            try:
                for case in remaining:
                    pauses.append(measure(node, case, callers))
                    peak_mib = max(peak_mib, node.peak_mib)
                break
            except (OSError, PeernodeError) as error:
                failures += 1
                print(f"FAILED {case.name}: {error!r}\n{node.daemon.log.read_text()[-800:]}", flush=True)
    loop_s, silence_s = map(max, zip(*pauses, strict=True))
    print(
        f"{frontend}: {len(cases)} cases, {failures} failed, {sum(it.loop_s > TARGET_S for it in pauses)} slow; "
        f"longest pause {loop_s * 1000:.0f} ms, longest without a keepalive {silence_s * 1000:.0f} ms, "
        f"peak memory {peak_mib} MiB",
        flush=True,
    )
    return not failures


def measure(node: MeasuredNode, case: Case, callers: Sequence[str]) -> Pause:
    request = case.build()
    pauses = {caller: node.send(case, request, caller)[0] for caller in callers}
    longest = Pause(*map(max, zip(*pauses.values(), strict=True)))
    if longest.loop_s > TARGET_S:
        figures = ", ".join(f"{caller} {it.loop_s * 1000:.0f}" for caller, it in pauses.items())
        print(
            f"  {case.name}: {figures} ms; without a keepalive {longest.silence_s * 1000:.0f} ms", flush=True
        )
    return longest


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("pattern", nargs="?", default="")
    parser.add_argument("--every", type=int, default=1)
    parser.add_argument("--caller", choices=CALLERS, action="append")
    options = parser.parse_args()
    cases = [it for it in all_cases() if re.search(options.pattern, it.name)][:: options.every]
    results = [
        run(frontend, list(group), options.caller or CALLERS)
        for frontend, group in groupby(cases, attrgetter("frontend"))
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
