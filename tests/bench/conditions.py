"""Measures what deciding a conditional Redis request costs, on three nodes.

    python -m tests.bench.conditions --against CHECKOUT_OF_1.0

Both clusters run at once, and take turns in every round. The first node is the decider. CPU time is the sum of all
nodes, with their Lua processes.
"""

import argparse
import os
import time
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from threading import Event

from ..e2e.redis.resp import RespClient, encode
from .application_mix import LIMITER, start, with_children
from .measurements import interleaved
from .results import Table
from .servers import START_S, Peernode, cpu_s, kinds

NUMBERS = count()
REQUESTS = {
    "SET NX": lambda: ("SET", f"lock/{next(NUMBERS)}", "held", "NX", "PX", 600_000),
    "INCR": lambda: ("INCR", f"count/{next(NUMBERS) % 100}"),
    "Lua limiter": lambda: ("EVAL", LIMITER, 1, f"rate/{next(NUMBERS) % 100}"),
    "plain SET": lambda: ("SET", f"plain/{next(NUMBERS) % 1000}", "value"),
}
IDLE_S = 5.0


def latency_us(redis, request, repeats):
    times_us = []
    for _ in range(repeats):
        began_s = time.perf_counter()
        reply = redis(*request())
        times_us.append((time.perf_counter() - began_s) * 1e6)
        assert not reply.startswith(b"-"), reply
    return median(times_us)


def total_cpu_us(cluster):
    return sum(cpu_s(pid) for server in cluster.servers for pid in with_children(server.pid)) * 1e6


def port_of(server):
    return int(server.process.args[server.process.args.index("--redis") + 1])


def measure(servers, home, rounds, repeats, idle_s=IDLE_S):
    table = Table("Conditional requests", "us")
    with ExitStack() as stack:
        clusters = [start(stack, kind, home / str(at), 3) for at, kind in enumerate(servers)]
        for label, request in REQUESTS.items():
            for place, at in (("on the decider", 0), ("elsewhere", 2)):
                row = table.row(f"{label} {place}: latency")
                for cluster in interleaved(clusters, rounds, [row]):
                    with RespClient(port_of(cluster.servers[at]), START_S) as redis:
                        row.add("us", cluster.name, latency_us(redis, request, repeats))
                for cluster in clusters:
                    cluster.clients = [
                        stack.enter_context(RespClient(port_of(cluster.servers[at]), START_S))
                        for _ in range(50)
                    ]
                row = table.row(f"{label} {place}: CPU with 50 clients")
                for cluster in interleaved(clusters, rounds, [row]):
                    before_us = total_cpu_us(cluster)
                    cluster.send([encode(request()) for _ in range(20 * repeats)], depth=1)
                    row.add("us", cluster.name, (total_cpu_us(cluster) - before_us) / (20 * repeats))
        for cluster in clusters:
            cluster.settle()
        row = table.row("idle: CPU in a second")
        for _ in range(rounds):
            before_us = [total_cpu_us(cluster) for cluster in clusters]
            Event().wait(idle_s)
            for cluster, earlier_us in zip(clusters, before_us, strict=True):
                row.add("us", cluster.name, (total_cpu_us(cluster) - earlier_us) / idle_s)
    return table


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.bench.conditions", description=__doc__)
    parser.add_argument("--against", type=Path, metavar="DIR", help="another checkout to measure")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--repeats", type=int, default=150, help="the requests of one client in a round")
    options = parser.parse_args()
    servers = [
        kind for kind in kinds(options.against and options.against.absolute()) if isinstance(kind, Peernode)
    ]
    with TemporaryDirectory() as directory:
        print(
            measure(servers, Path(directory), options.rounds, options.repeats).markdown(
                [it.name for it in servers]
            )
        )
    print(f"Load average: {os.getloadavg()[0]:.1f}.")


if __name__ == "__main__":
    main()
