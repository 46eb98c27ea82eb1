"""Checks that events reach all real daemons exactly once and in order, and measures their latency.

    .venv/bin/python -m tests.soak.event_delivery --nodes 10 --events 10000 --rate 200

A few nodes publish, waiting for each acknowledgement, and all nodes subscribe. With `--kill`, one publisher is
killed halfway, and its acknowledged events must still reach all other nodes. Times are measured in this process, so
they include its own work of reading the events.
"""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from statistics import median

import trio

import peernode
from peernode.client import NoDaemon
from peernode.sandbox import LocalCluster

from ..waiting import DEADLINE_S

PUBLISHERS = 4
POLL_INTERVAL_S = 0.1
"""The interval between two checks of the progress."""

EventId = tuple[str, int]
"""(origin, seq) of an event."""


@dataclass
class DeliveryLog:
    """The publish time of each event, and its arrivals at the nodes. `victim` is the killed publisher, if any."""

    publishers: list[str]
    sent_s: dict[EventId, float] = field(default_factory=dict)
    received: dict[str, list[EventId]] = field(default_factory=dict)
    received_s: dict[EventId, list[float]] = field(default_factory=dict)
    lagged: int = 0
    victim: str | None = None

    def violations(self) -> Iterator[str]:
        """Yield a message for each case of lost, duplicated or reordered events."""
        if self.lagged:
            yield f"{self.lagged} events were told to be lost"
        for node, received in self.received.items():
            if node == self.victim:
                continue
            for publisher in self.publishers:
                numbers = [seq for origin, seq in received if origin == publisher]
                if any(later <= earlier for earlier, later in pairwise(numbers)):
                    yield f"{node} heard {publisher} out of order, or something twice"
            if missing := self.sent_s.keys() - set(received):
                yield f"{node} did not hear {len(missing)} of {len(self.sent_s)}, such as {min(missing)}"

    def sent_by(self, name):
        return sum(origin == name for origin, _ in self.sent_s)

    def is_complete(self) -> bool:
        return all(self.sent_s.keys() <= set(h) for node, h in self.received.items() if node != self.victim)

    def latencies_ms(self) -> list[float]:
        """Return the sorted latencies from publishing each event until the last node received it."""
        return sorted((max(self.received_s[number]) - at_s) * 1000 for number, at_s in self.sent_s.items())


async def run_delivery(cluster: LocalCluster, events: int, rate: float, *, kill: bool = False) -> DeliveryLog:
    """Publish `events` events at `rate` per second and log their delivery. `kill` kills a publisher halfway."""
    names = [node["name"] for node in cluster.nodes()]
    trial = DeliveryLog(names[:PUBLISHERS])
    trial.victim = trial.publishers[-1] if kill else None
    each = events // len(trial.publishers)
    async with trio.open_nursery() as listeners:
        for name in names:
            await listeners.start(listen, name, trial)
        async with trio.open_nursery() as publishers:
            for name in trial.publishers:
                publishers.start_soon(publish, name, each, rate / len(trial.publishers), trial)
            if trial.victim:
                await poll(lambda: trial.sent_by(trial.victim) >= each // 2, events / rate + DEADLINE_S)
                await trio.to_thread.run_sync(cluster.kill, [trial.victim])
        await poll(trial.is_complete, DEADLINE_S)
        listeners.cancel_scope.cancel()
    return trial


async def poll(condition, timeout_s):
    """Return when the condition is true or the timeout has expired."""
    for _ in range(round(timeout_s / POLL_INTERVAL_S)):
        if condition():
            return
        await trio.sleep(POLL_INTERVAL_S)


async def listen(
    name: str,
    trial: DeliveryLog,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    trial.received[name] = received = []
    with suppress(NoDaemon):  # the daemon was killed
        async with peernode.connect(node=name) as node, node.subscribe("trial") as events:
            task_status.started()
            async for event in events:
                received.append((event.origin, event.seq))
                trial.received_s.setdefault(received[-1], []).append(time.monotonic())
                trial.lagged += event.lost


async def publish(name: str, count: int, rate: float, trial: DeliveryLog) -> None:
    """Publish `count` events at a constant rate, catching up after any delay."""
    with suppress(NoDaemon):
        async with peernode.connect(node=name) as node:
            began_s = time.monotonic()
            for number in range(count):
                await trio.sleep(max(0.0, began_s + number / rate - time.monotonic()))
                at_s = time.monotonic()
                _, _, seq = (await node.publish("trial", "x" * 100)).rsplit("-", 2)
                trial.sent_s[name, int(seq)] = at_s


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.event_delivery", description=__doc__)
    parser.add_argument("--nodes", type=int, default=10)
    parser.add_argument("--events", type=int, default=10_000)
    parser.add_argument("--rate", type=float, default=200, help="total events per second of all publishers")
    parser.add_argument("--kill", action="store_true", help="kill a publisher halfway through")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as home:
        os.environ["PEERNODE_HOME"] = home
        cluster = LocalCluster()
        try:
            cluster.up(options.nodes)
            work = partial(run_delivery, cluster, options.events, options.rate, kill=options.kill)
            trial = trio.run(work)
        finally:
            cluster.down(purge=True)
    times_ms = trial.latencies_ms()
    p99_ms = times_ms[round(len(times_ms) * 0.99) - 1]
    print(
        f"{len(trial.sent_s)} events of {len(trial.publishers)} nodes to {options.nodes}, "
        f"{options.rate:g} a second; to the last node: "
        f"p50 {median(times_ms):.1f} ms, p99 {p99_ms:.1f} ms, worst {times_ms[-1]:.1f} ms"
    )
    violations = list(trial.violations())
    print("\n".join(violations) or "100.000 % delivered, in the order of each publisher, none twice")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
