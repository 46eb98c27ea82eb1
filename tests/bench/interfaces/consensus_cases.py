"""Transactions and locks on three members, against etcd."""

import time
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from itertools import pairwise
from random import Random
from statistics import mean, median
from threading import Barrier, Event

from peernode import Client, Transaction

from ..coordinated import KEYSPACE, etcd, has_etcd, voters
from ..distance import proxy, separate
from ..servers import free_ports
from .lab import SERVER_CPU, Case, Gateway, Lab, Side, base64, in_threads, pids_of, put_operation, repeated

SITES_APART_MS = 80
PAUSE_S = 0.15
"""The time between two transfers, in which the first reaches all sites."""
FIRST_HOLD_S, HOLD_S = 0.6, 0.02
LOOP_S, LOOP_HOLD_S = 3.0, 0.002

Increment = Callable[[Sequence[str]], object]
Lock = Callable[[], AbstractContextManager[object]]


def increment(client: Client, keys: Sequence[str]) -> None:
    def work(transaction: Transaction) -> None:
        for key in keys:
            transaction.put(key, str(int(transaction.get(key) or 0) + 1))

    client.transact(KEYSPACE, work, wait=120)


def increment_in_etcd(gateway: Gateway, keys: Sequence[str], *, reads_locally: bool = False) -> None:
    """Do what etcd's library for transactions does: its first read is linearizable, and it retries at once."""
    while True:
        checks, writes = [], []
        for key in keys:
            found = gateway.post("kv/range", key=base64(key), serializable=reads_locally or key != keys[0])
            (item,) = found.get("kvs", [{"mod_revision": 0, "value": base64("0")}])
            checks.append({"key": base64(key), "target": "MOD", "mod_revision": item["mod_revision"]})
            writes.append(put_operation(key, b"%d" % (int(b64decode(item["value"])) + 1)))
        if gateway.post("kv/txn", compare=checks, success=writes).get("succeeded"):
            return


def counter(clients: int, lab: Lab) -> Iterator[Side]:
    """Clients on all members increment one key."""

    def run(increments: Sequence[Increment]) -> int:
        return sum(in_threads([repeated(max(5, 40 // clients), each, ["counter"]) for each in increments]))

    ours = [partial(increment, lab.connect(lab.nodes[number % 3])) for number in range(clients)]
    yield Side("peernode", partial(run, ours), pids_of(lab.nodes))
    if members := lab.etcds:
        gateways = [lab.gateway(members.ports[number % 3]) for number in range(clients)]
        yield Side(
            members.name, partial(run, [partial(increment_in_etcd, it) for it in gateways]), members.pids
        )


def transfer(lab: Lab) -> Iterator[Side]:
    """A client at each of three sites reads and writes two keys of its own. A figure is the mean of the sites."""

    def duration_ms(site: int, work: Increment) -> float:
        Event().wait(PAUSE_S)
        began_s = time.perf_counter()
        work([f"from{site}", f"to{site}"])
        return (time.perf_counter() - began_s) * 1000

    def run(sites: Sequence[Increment]) -> float:
        return mean(median(duration_ms(*site) for _ in range(3)) for site in enumerate(sites))

    with sites_apart(lab) as (addresses, pids):
        nodes = lab.case.enter_context(voters(lab.directory(), replace(lab.kind, ports=addresses))).nodes
        pids += pids_of(nodes)
    yield Side("peernode", partial(run, [partial(increment, lab.connect(node)) for node in nodes]))
    if has_etcd():
        with sites_apart(lab) as (addresses, pids):
            members = lab.case.enter_context(etcd(lab.directory(), peer_ports=addresses))
            pids += members.pids
        gateways = [lab.gateway(port) for port in members.ports]
        for suffix, is_local in (("", False), (" with local reads", True)):
            theirs = [partial(increment_in_etcd, gateway, reads_locally=is_local) for gateway in gateways]
            yield Side(members.name + suffix, partial(run, theirs))


@contextmanager
def sites_apart(lab: Lab) -> Iterator[tuple[list[tuple[int, int]], list[int]]]:
    """Yield the listening and advertised ports of three servers, and a list for their ids. Then separate them."""
    ports, pids = free_ports(6), list[int]()
    between = lab.case.enter_context(proxy(ports[3:], ports[:3]))
    yield list(zip(ports[:3], ports[3:], strict=True)), pids
    separate(between, pids, [[SITES_APART_MS * (a != b) for b in range(3)] for a in range(3)])


def contenders(lab: Lab, clients: int) -> Iterator[tuple[str, list[Lock]]]:
    """Yield each system's name, and the same lock for clients on all its members."""
    yield "peernode", [partial(lab.connect(lab.nodes[number % 3]).lock, "job") for number in range(clients)]
    if members := lab.etcds:
        gateways = [lab.gateway(members.ports[number % 3]) for number in range(clients)]
        yield members.name, [partial(etcd_lock, it, it.post("lease/grant", TTL=600)["ID"]) for it in gateways]


@contextmanager
def etcd_lock(gateway: Gateway, lease: str) -> Iterator[None]:
    key = gateway.post("lock/lock", name=base64("job"), lease=lease)["key"]
    yield
    gateway.post("lock/unlock", key=key)


def handover(waiters: int, lab: Lab) -> Iterator[Side]:
    """How long a lock stands idle between two holders, against acquiring and releasing an uncontended one."""
    (name, ours), *others = contenders(lab, waiters + 1)
    random = Random(1)
    yield Side(name, partial(idle_ms, ours, random))
    yield Side("an uncontended lock", lambda: median(uncontended_ms(ours[0]) for _ in range(5)))
    for name, locks in others:
        yield Side(name, partial(idle_ms, locks, random))


def idle_ms(locks: Sequence[Lock], random: Random) -> float:
    """Let all other clients ask once while the first holds the lock, and return the mean gap between holders."""
    is_held = Event()

    def hold(lock: Lock, hold_s: float) -> tuple[float, float]:
        with lock():
            began_s = time.perf_counter()
            is_held.set()
            Event().wait(hold_s)
            return began_s, time.perf_counter()

    def queue(lock: Lock, delay_s: float) -> tuple[float, float]:
        assert is_held.wait(60)
        Event().wait(delay_s)  # so that a client that polls is not in step with the release
        return hold(lock, HOLD_S)

    waiters = [partial(queue, lock, random.uniform(0, 0.25)) for lock in locks[1:]]
    spans = sorted(in_threads([partial(hold, locks[0], FIRST_HOLD_S), *waiters]))
    gaps_s = [began_s - ended_s for (_, ended_s), (began_s, _) in pairwise(spans)]
    assert min(gaps_s) > 0, "two clients have held the lock at once"
    return mean(gaps_s) * 1000


def uncontended_ms(lock: Lock) -> float:
    Event().wait(HOLD_S)
    began_s = time.perf_counter()
    with lock():
        pass
    return (time.perf_counter() - began_s) * 1000


def shares(lab: Lab) -> Iterator[Side]:
    """Nine clients take one lock in a loop."""
    for name, locks in contenders(lab, 9):
        yield Side(name, partial(smallest_share, locks))


def smallest_share(locks: Sequence[Lock]) -> float:
    start = Barrier(len(locks))

    def count_turns(lock: Lock) -> int:
        start.wait()
        turns, end_s = 0, time.perf_counter() + LOOP_S
        while True:
            with lock():
                if time.perf_counter() > end_s:
                    return turns
                turns += 1
                Event().wait(LOOP_HOLD_S)

    turns = in_threads([partial(count_turns, lock) for lock in locks])
    return min(turns) / mean(turns)


CASES = {
    "transact": Case(SERVER_CPU, partial(counter, 1)),
    "transact-10-clients": Case(SERVER_CPU, partial(counter, 10)),
    "transact-between-sites": Case("ms", transfer, "0.4x at most"),
    "lock-handover": Case("idle ms", partial(handover, 1), "3x at most"),
    "lock-handover-10-waiters": Case("idle ms", partial(handover, 10), "2.5x at most"),
    "lock-shares": Case("the smallest share of turns, of an equal one", shares, "0.7 at least"),
}
