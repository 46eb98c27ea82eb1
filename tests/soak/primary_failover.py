"""Repeatedly kills the primary of a keyspace under load, and measures the failover time.

    python -m tests.soak.primary_failover --rounds 50

It also checks that no acknowledged write is lost, and that no two primaries use the same fencing token.
"""

import argparse
import re
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from statistics import median

from peernode.client import Client, PeernodeError

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..waiting import wait_until

STOCK = "stock"
NODES = ("a", "b", "c")
WRITERS = 6
TIMEOUT_S = 10.0
SERVES = re.compile(r"^.* primary\.serves .*fence=([0-9a-f]+)", re.MULTILINE)


class Writers:
    """Client threads that each write increasing numbers to their own key.

    An unacknowledged write is retried through the next node with the same request id.
    """

    def __init__(self, daemons: Daemons) -> None:
        self._daemons, self._stopped = daemons, threading.Event()
        self.acknowledged: Counter[str] = Counter()
        self.errors: list[PeernodeError] = []
        self._threads = [threading.Thread(target=self._write, args=(number,)) for number in range(WRITERS)]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _write(self, number: int) -> None:
        key, node_index = f"key/{number}", number
        while not self._stopped.is_set():
            daemon = self._daemons.all[node_index % len(self._daemons.all)]
            node_index += 1
            try:
                with daemon.connect() as client:
                    while not self._stopped.is_set():
                        value = self.acknowledged[key] + 1
                        request_id = f"{key} {value}".rjust(16).encode()
                        client.put(key, str(value), keyspace=STOCK, request_id=request_id)
                        self.acknowledged[key] = value
            except PeernodeError as error:
                self.errors.append(error)
                self._stopped.wait(0.01)


def start_cluster(daemons: Daemons) -> None:
    """Start three nodes, and create a keyspace with the `primary` policy."""
    first = daemons(NODES[0]).start()
    for name in NODES[1:]:
        daemons(name).start("--seed", first.address)
    daemons.await_links()
    with first.connect() as client:
        client.create_keyspace(STOCK, "primary", voters=NODES)
        client.put("probe", "0", keyspace=STOCK)


def primary_of(daemons: Daemons) -> Daemon:
    """Return the daemon that the first node considers the primary."""
    with daemons.all[0].connect() as client:
        name = wait_until(lambda: client.primary(STOCK)["primary"])
    return next(daemon for daemon in daemons.all if daemon.name == name)


def kill_primary(daemons: Daemons, number: int) -> float:
    """Kill and restart the primary. Return the seconds from the kill until another node accepted a write."""
    victim = primary_of(daemons)
    other = next(daemon for daemon in daemons.all if daemon is not victim)
    with other.connect(TIMEOUT_S) as client:
        victim.kill()
        began_s = time.monotonic()
        put_until_done(client, f"{number}")
        took_s = time.monotonic() - began_s
    victim.start()
    daemons.await_links()
    return took_s


def put_until_done(client: Client, value: str) -> None:
    def put() -> bool:
        with suppress(PeernodeError):
            client.put("probe", value, keyspace=STOCK, request_id=value.rjust(16, "p").encode())
            return True
        return False

    wait_until(put)


def lost_writes(daemons: Daemons, acknowledged: Counter[str]) -> list[str]:
    """Return a message for each key whose value on some node is older than the last acknowledged write."""
    losses: list[str] = []
    for daemon in daemons.all:
        with daemon.connect() as client:
            wait_until(lambda c=client: c.sync_status()["in_sync"], what="all copies")
            for key, value in acknowledged.items():
                item = client.get(key, keyspace=STOCK)
                if item is None or int(item.value) < value:
                    losses.append(f"{daemon.name} has {item and item.value!r} under {key}, not {value}")
    return losses


def shared_fences(daemons: Daemons) -> list[str]:
    """Return the fencing tokens under which, according to the logs, a primary started serving more than once."""
    served = Counter(fence for daemon in daemons.all for fence in SERVES.findall(daemon.log.read_text()))
    return [fence for fence, times in served.items() if times > 1]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.primary_failover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=50)
    options = parser.parse_args()
    took_s: list[float] = []
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        start_cluster(daemons)
        with Writers(daemons) as writers:
            for number in range(options.rounds):
                took_s.append(kill_primary(daemons, number))
                print(f"round {number + 1}: {took_s[-1] * 1000:.0f} ms", flush=True)
        violations = [*lost_writes(daemons, writers.acknowledged), *shared_fences(daemons)]
    took_s.sort()
    p99_s = took_s[min(len(took_s) - 1, round(len(took_s) * 0.99))]
    times = f"p50 {median(took_s) * 1000:.0f} ms, p99 {p99_s * 1000:.0f} ms"
    print(f"{options.rounds} kills, writes again after {times}; {writers.acknowledged.total()} acknowledged")
    print("\n".join(violations) or "nothing lost, and no fence shared")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
