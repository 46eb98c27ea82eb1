"""Compares the CPU time of `get` and Redis `GET` with that of another checkout, to within a few percent.

Each run starts two new daemons, and alternates between them in short slices, so that both see the same noise.
"""

import argparse
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from .driver import open_driver
from .measurements import KEYS, SHAPES, load
from .protocols import Resp, key_of
from .servers import cpu_s, free_ports, kinds, running

SLICES, SLICE_S = 30, 0.02


def cpu_per_request(driver, pid):
    before_s = cpu_s(pid)
    responses = driver.run(SLICE_S)
    spent_s = cpu_s(pid) - before_s
    driver.finish()
    return spent_s / responses


def one_run(checkouts, home):
    """Yield the label of each load, and the CPU time of this checkout divided by that of the other."""
    with ExitStack() as stack:
        daemons = []
        for checkout, port in zip(checkouts, free_ports(2), strict=True):
            kind = replace(checkout, options=("--redis", str(port), "--redis-db", "0=default"))
            (server,) = stack.enter_context(running(kind, home / str(port)))
            load(kind, server, KEYS)
            daemons.append((server.pid, {"get": server.path, "GET": port}))
        for (command, wire), shape in product({"get": checkouts[0].wire, "GET": Resp()}.items(), SHAPES[:3]):
            requests = [wire.get(key_of(number)) for number in range(KEYS)]
            with ExitStack() as drivers:
                ours, theirs = (
                    (
                        drivers.enter_context(
                            open_driver(targets[command], requests, shape.clients, shape.depth)
                        ),
                        pid,
                    )
                    for pid, targets in daemons
                )
                ratio = median(cpu_per_request(*ours) / cpu_per_request(*theirs) for _ in range(SLICES))
            yield f"{command}, {shape.label}", ratio


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.read_cost", description=__doc__)
    parser.add_argument("--against", type=Path, required=True, metavar="DIR", help="another checkout")
    parser.add_argument("--runs", type=int, default=5)
    options, ratios = parser.parse_args(), defaultdict(list)
    checkouts = kinds(options.against.absolute())[:2]
    for _ in range(options.runs):
        with TemporaryDirectory() as home:
            for label, ratio in one_run(checkouts, Path(home)):
                ratios[label].append(ratio)
    for label, values in ratios.items():
        print(f"{label}: {median(values):.3f} [{min(values):.3f}-{max(values):.3f}]")


if __name__ == "__main__":
    main()
