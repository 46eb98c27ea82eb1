"""Kills the voters of a three-node coordinated keyspace during transactions.

    python -m tests.soak.voter_faults takeover --rounds 50
    python -m tests.soak.voter_faults transfer --seconds 60

`takeover` kills a coordinator between the two commit phases, while voters hold its locks, and measures the time
until another node can write the same keys. In `transfer`, clients move money between accounts while random voters
are killed. The total must be unchanged in every snapshot, and finally on every node.
"""

import argparse
import json
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from peernode.client import Client, Conflict, NoDaemon, PeernodeError, UnknownOutcome
from peernode.client.calls.requests import commit
from peernode.client.transport.channel import Channel

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..waiting import DEADLINE_S, wait_until

NAMES = ("a", "b", "c")
KEYSPACE = "bank"
KEYS = [f"key/{number}" for number in range(4)]
ACCOUNTS = [f"account/{number}" for number in range(10)]
BALANCE = 1000
TIMEOUT_S = 20.0
KILL_S = (0.3, 1.2)
DOWN_S = (0.1, 1.0)
PROGRESS_INTERVAL_S = 10


@contextmanager
def voters(home: Path) -> Iterator[Daemons]:
    """Yield three running daemons that are the voters of one coordinated keyspace."""
    with daemons_in(home) as daemons:
        first, *_ = daemons.start(NAMES)
        with first.connect() as client:
            client.create_keyspace(KEYSPACE, "coordinated", voters=NAMES)
        for daemon in daemons.all:
            with daemon.connect() as client:
                wait_until(lambda c=client: any(k["name"] == KEYSPACE for k in c.keyspaces()))
        yield daemons


# A coordinator that dies between the phases


def takeover(daemons: Daemons, number: int) -> float:
    """Kill a coordinator, which is also a voter, mid-commit. Return the seconds until a peer writes its keys."""
    victim, other, third = daemons.all
    victim.faults.write_text(json.dumps({"dies_on_vote": True}))
    victim.kill()
    victim.start()
    daemons.await_links()
    with other.connect(TIMEOUT_S) as survivor:
        die_between_phases(victim, f"{number}")
        began_s = time.monotonic()
        survivor.commit({"writes": write_all(f"{number} after"), "timeout_ms": 10_000})
        took_s = time.monotonic() - began_s
        wait_until(lambda: survivor.transactions() == [], what="nothing in doubt")
        values = {item.value for item in survivor.snapshot(KEYS, keyspace=KEYSPACE) if item}
    assert values == {f"{number} after".encode()}
    victim.faults.unlink()
    victim.start()
    for daemon in (victim, other, third):
        with daemon.connect() as client:
            wait_until(lambda c=client: {v.value for v in c.get_many(KEYS, keyspace=KEYSPACE) if v} == values)
    return took_s


def die_between_phases(victim: Daemon, value: str) -> None:
    with Channel(victim.directory / "sock", timeout_s=TIMEOUT_S) as doomed:
        number = doomed.send(commit({"writes": write_all(value), "timeout_ms": 10_000}))
        try:
            answer = doomed.wait_response(number)
        except NoDaemon:
            victim.wait()
            return
    raise AssertionError(f"it should have died, and answered {answer}")


def write_all(value: str) -> list[dict[str, str]]:
    return [{"keyspace": KEYSPACE, "key": key, "value": value} for key in KEYS]


# Bank transfers


class Transfers:
    """A bank workload: clients transfer money between accounts while an auditor checks the total."""

    def __init__(self, daemons: Daemons, seed: int) -> None:
        self._daemons, self._random = daemons, random.Random(seed)
        self.ended = threading.Event()
        self.results: Counter[str] = Counter()
        self.violations: list[str] = []
        self.kills = 0

    def run(self, seconds: float, clients: int, moves_min: int = 0) -> None:
        """Kill voters for `seconds`, and beyond that until `moves_min` transfers and a snapshot have succeeded."""
        with self._daemons.all[0].connect() as client, client.transaction(KEYSPACE) as opening:
            for account in ACCOUNTS:
                opening.put(account, str(BALANCE))
        workers = [
            threading.Thread(
                target=self._run_client, args=(self._move, random.Random(f"{self._random.random()}"))
            )
            for _ in range(clients)
        ]
        workers.append(threading.Thread(target=self._run_client, args=(self._audit, random.Random(0))))
        for worker in workers:
            worker.start()
        until_s = time.monotonic() + seconds
        reported_s = time.monotonic()
        try:
            while (
                time.monotonic() < until_s
                or self.results["moved"] < moves_min
                or not self.results["snapshots"]
            ):
                assert time.monotonic() < until_s + DEADLINE_S, f"too little progress: {dict(self.results)}"
                self._kill_one()
                if time.monotonic() - reported_s > PROGRESS_INTERVAL_S:
                    reported_s = time.monotonic()
                    print(f"{dict(self.results)}, {self.kills} kills", flush=True)
        finally:
            self.ended.set()
            for worker in workers:
                worker.join()

    def check_end(self) -> None:
        """Check that all replicas have the same balances, and that the total is unchanged."""
        self._daemons.await_links()
        balances: list[list[bytes]] = []
        for daemon in self._daemons.all:
            with daemon.connect() as client:
                wait_until(lambda c=client: c.transactions() == [], what="nothing in doubt")
                wait_until(lambda c=client: c.sync_status()["in_sync"], what="all copies")
        for daemon in self._daemons.all:
            with daemon.connect() as client:
                balances.append([item.value for item in client.get_many(ACCOUNTS, keyspace=KEYSPACE) if item])
        self._check_total(balances[0], "at the end")
        if balances.count(balances[0]) < len(balances):
            self.violations.append(f"the nodes differ: {balances}")

    def _kill_one(self) -> None:
        """Kill and restart one random voter. Only one is down at a time, so a majority remains."""
        self.ended.wait(self._random.uniform(*KILL_S))
        victim = self._random.choice(self._daemons.all)
        victim.kill()
        self.kills += 1
        self.ended.wait(self._random.uniform(*DOWN_S))
        victim.start()

    def _run_client(self, work: object, rng: random.Random) -> None:
        assert callable(work)
        try:
            while not self.ended.is_set():
                daemon = rng.choice(self._daemons.all)
                try:
                    with daemon.connect() as client:
                        while not self.ended.is_set():
                            work(client, rng)
                except NoDaemon:
                    self.ended.wait(0.02)
        except BaseException as error:
            self.violations.append(f"a client failed: {error!r}")
            raise

    def _move(self, client: Client, rng: random.Random) -> None:
        payer, payee = rng.sample(ACCOUNTS, 2)
        try:
            with client.transaction(KEYSPACE) as t:
                amount = min(rng.randint(1, 100), int(t.get(payer) or b""))
                t.put(payer, str(int(t.get(payer) or b"") - amount))
                t.put(payee, str(int(t.get(payee) or b"") + amount))
            self.results["moved"] += 1
        except Conflict:
            self.results["conflicts"] += 1
        except UnknownOutcome:
            self.results["unknown"] += 1
            raise NoDaemon("take another") from None
        except NoDaemon:
            raise
        except PeernodeError as error:
            self.results[error.code] += 1

    def _audit(self, client: Client, rng: random.Random) -> None:
        try:
            items = client.snapshot(ACCOUNTS, keyspace=KEYSPACE)
        except NoDaemon:
            raise
        except PeernodeError as error:
            self.results[f"snapshot {error.code}"] += 1
            return
        self.results["snapshots"] += 1
        self._check_total([item.value for item in items if item], "in a snapshot")

    def _check_total(self, balances: list[bytes], where: str) -> None:
        total = sum(map(int, balances))
        if total != BALANCE * len(ACCOUNTS):
            self.violations.append(f"{total} {where}: {balances}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.voter_faults", description=__doc__)
    what = parser.add_subparsers(dest="what", required=True)
    what.add_parser("takeover").add_argument("--rounds", type=int, default=50)
    moving = what.add_parser("transfer")
    moving.add_argument("--seconds", type=float, default=60)
    moving.add_argument("--clients", type=int, default=8)
    moving.add_argument(
        "--seed", type=int, default=1, help="selects victims and amounts; timing still varies"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as home, voters(Path(home)) as daemons:
        if options.what == "takeover":
            return report_takeovers(daemons, options.rounds)
        transfers = Transfers(daemons, options.seed)
        transfers.run(options.seconds, options.clients)
        transfers.check_end()
    print(f"{dict(transfers.results)}, {transfers.kills} kills")
    print("\n".join(transfers.violations[:10]) or "the total never changed")
    return 1 if transfers.violations else 0


def report_takeovers(daemons: Daemons, rounds: int) -> int:
    took_s: list[float] = []
    for number in range(rounds):
        took_s.append(takeover(daemons, number))
        print(f"round {number + 1}: {took_s[-1] * 1000:.0f} ms", flush=True)
    took_s.sort()
    p99_s = took_s[min(len(took_s) - 1, round(len(took_s) * 0.99))]
    print(f"{rounds} rounds: p50 {median(took_s) * 1000:.0f} ms, p99 {p99_s * 1000:.0f} ms")
    return 0


if __name__ == "__main__":
    sys.exit(main())
