"""Measures sites behind NAT on real daemons in network namespaces: `python -m tests.bench.nat`. It needs root."""

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median

from peernode.client import Client, PeernodeError

from ..e2e.bridges.running import pause_for, repeating
from ..e2e.harness.nat import Internet, internet_in
from ..e2e.sharding.zoned_cluster import is_placed
from ..waiting import DEADLINE_S, wait_until
from .__main__ import load_average
from .servers import cpu_s, resident_mib

WRITES = 300
IDLE_S = 15.0
RELAYED_VALUES, VALUE_BYTES = 400, 250_000


@contextmanager
def cluster(*names: str) -> Iterator[Internet]:
    with tempfile.TemporaryDirectory(prefix="pn-") as home, internet_in(Path(home)) as net:
        for name in names:
            net.spawn(name)
            net[name].await_ready()
        for name in names[:5]:  # the members that are measured
            net.await_states(name, dict.fromkeys(names[:5], "alive"))
        yield net


def latency(_: argparse.Namespace) -> Iterator[str]:
    """Measure the time from the start of a write until a watch on another node shows it."""
    with cluster("hub", "a", "b", "c") as net, ExitStack() as stack:
        a = stack.enter_context(net["a"].connect())
        took_ms: dict[str, list[float]] = {"hub": [], "b": []}
        watches = {
            it: stack.enter_context(stack.enter_context(net[it].connect()).watch(it, changes_only=True))
            for it in took_ms
        }
        for _round in range(WRITES):
            for name, watch in watches.items():
                pause_for(0.01)
                began_s = time.monotonic()
                a.put(name, "1")
                watch.hear(DEADLINE_S)
                took_ms[name].append(1000 * (time.monotonic() - began_s))
    direct, relayed = map(median, took_ms.values())
    yield f"A write is visible on another site | {relayed:.1f} ms, {relayed / direct:.1f}x a direct link | 3x"


def fail(net: Internet, name: str, *, is_silent: bool) -> None:
    if is_silent:
        net.hosts[name].run("ip link set eth0 down")
    net[name].kill()


def death(_: argparse.Namespace) -> Iterator[str]:
    """Measure the time until all members report a site as dead and hide its ephemeral key."""
    with cluster("hub", "a", "b", "c", "d") as net:
        for victim, label in (("d", "kill -9"), ("c", "Power loss")):
            others = [it for it in net.nodes if it == "hub" or it < victim]
            with net[victim].connect() as client:
                client.call("kv.put", key=f"up/{victim}", value="1", acks=len(others), **{"while": "node"})
            began_s = time.monotonic()
            fail(net, victim, is_silent=victim == "c")
            for name in others:
                net.await_states(name, {victim: "dead"})
                with net[name].connect() as client:
                    wait_until(lambda client=client: not list(client.scan("up/")))
            yield f"{label} of a site, until it is dead everywhere | {time.monotonic() - began_s:.1f} s | 12 s"


def interruption(_: argparse.Namespace) -> Iterator[str]:
    """Measure the longest time between two successes of each operation, when the hub that relays them is lost."""

    def attempt(operation: Callable[[], object], successes_s: list[float]) -> None:
        with suppress(PeernodeError):
            operation()
            successes_s.append(time.monotonic())

    for is_silent, label in ((False, "kill -9"), (True, "Power loss")):
        with cluster("hub", "hub2", "a", "b", "c") as net, ExitStack() as stack:
            one, two, three = (stack.enter_context(net["a"].connect(5)) for _ in range(3))
            one.create_keyspace("bank", "coordinated", voters="abc")
            one.create_keyspace("big", shards=1, replicas=2, on="site=b,c")
            wait_until(partial(is_placed, one, "big"))
            operations = {
                "commit": partial(one.put, "k", "1", keyspace="bank"),
                "write with acks": partial(two.put, "k", "1", acks=3),
                "write to a shard": partial(three.put, "k", "1", keyspace="big"),
            }
            times_s: dict[str, list[float]] = {it: [] for it in operations}
            with repeating(
                *(partial(attempt, operations[it], times_s[it]) for it in operations), pause_s=0.05
            ):
                wait_until(lambda times_s=times_s: all(times_s.values()))
                fail(net, net.relay("a", "b"), is_silent=is_silent)
                pause_for(IDLE_S)
            for name, at_s in times_s.items():
                gap_s = max(later - it for it, later in zip(at_s, [*at_s[1:], time.monotonic()], strict=True))
                yield f"{label} of one of two hubs interrupts a {name} | {gap_s:.1f} s | 3 s"


def many(options: argparse.Namespace) -> Iterator[str]:
    """Measure the idle hub of many sites, and the rate at which it relays a shard's values between two of them."""
    with cluster("hub", "a", "b", *(f"s{it}x" for it in range(options.sites - 2))) as net:
        hub = net["hub"].pid
        pause_for(IDLE_S)
        before_s, site_before_s, stalls = cpu_s(hub), cpu_s(net["a"].pid), count_stalls(net)
        pause_for(IDLE_S)
        share = (cpu_s(hub) - before_s) / IDLE_S
        yield f"An idle hub with {options.sites} sites | {share:.1%} of a core, {resident_mib(hub):.0f} MiB | -"
        yield f"An idle site | {(cpu_s(net['a'].pid) - site_before_s) / IDLE_S:.1%} of a core | -"
        yield f"Sites that the hub found stalled in {IDLE_S:g} s | {count_stalls(net) - stalls} | 0"
        agreeing = sum(sees_all_alive(net, name) for name in net.nodes)
        yield f"Members that see all others alive | {agreeing} | {len(net.nodes)}"
        with net["a"].connect() as a:
            a.create_keyspace("big", shards=1, replicas=2, on="site=a,b")
            wait_until(partial(is_placed, a, "big"))
            began_s, before_s = time.monotonic(), cpu_s(hub)
            megabytes = send_values(a)
            rate, cost_ms = (
                megabytes / (time.monotonic() - began_s),
                1000 * (cpu_s(hub) - before_s) / megabytes,
            )
        yield f"Relayed writes | {rate:.0f} MB/s, {cost_ms:.1f} ms of the hub's CPU per MB | -"
        yield f"False deaths | {len(net.deaths())} | 0"


def sees_all_alive(net: Internet, name: str) -> bool:
    with net[name].connect() as client:
        return sum(it["state"] == "alive" for it in client.members()) == len(net.nodes)


def count_stalls(net: Internet) -> int:
    return net["hub"].log.read_text().count("member.stalled")


def send_values(client: Client) -> float:
    """Write large values until the other replica has them all, and return their size in megabytes."""
    value = os.urandom(VALUE_BYTES)
    for number in range(1, RELAYED_VALUES + 1):
        client.put(f"key{number}", value, keyspace="big", acks=int(number % 10 == 0))
    return RELAYED_VALUES * VALUE_BYTES / 1e6


MEASURES = {it.__name__: it for it in (latency, death, interruption, many)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.nat", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=MEASURES, help="run only these measurements")
    parser.add_argument("--sites", type=int, default=30, help="number of sites in `many` (30)")
    options = parser.parse_args()
    print(load_average("before"), "| | measured | aim |", "|---|---|---|", sep="\n")
    for name in options.only or MEASURES:
        for row in MEASURES[name](options):
            print(f"| {row} |", flush=True)
    print("", load_average("after"), sep="\n")


if __name__ == "__main__":
    main()
