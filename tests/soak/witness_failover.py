"""Kills, partitions and rolls back each of two full nodes and a witness in turn, under load.

    python -m tests.soak.witness_failover

It measures the time until locks, transactions and the primary are available again. It checks for lost writes,
mutual exclusion and linearizability, with the clients and checkers of tests/chaos. `--keys N` writes N keys first.
"""

import argparse
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from peernode.client import Client, PeernodeError

from ..chaos.coordinated_clients import BANK, RegisterWorker
from ..chaos.lock_clients import LockWorker, check_locks
from ..chaos.workload import Workload
from ..checkers.history import in_order
from ..checkers.registers import Linearizable, check_registers
from ..e2e.harness.daemons import Daemon, Daemons, cut, daemons_in
from ..waiting import DEADLINE_S, wait_until
from .primary_failover import STOCK, Writers, lost_writes, shared_fences

TIMEOUT_S = DEADLINE_S


class FailoverResult(NamedTuple):
    """The recovery time per fault (`took_s`), the successes per kind of client (`done`), and any violations."""

    took_s: dict[str, float]
    done: Counter[str]
    violations: list[str]


def start_cluster(daemons: Daemons) -> list[Daemon]:
    """Start the nodes a and b and the witness w, and create a primary and a coordinated keyspace."""
    for name in "abw":
        daemons(name).faults.write_text("{}")
        daemons.all[-1].start(
            *(("--seed", daemons.all[0].address) if name != "a" else ()), *["--witness"] * (name == "w")
        )
    daemons.await_links()
    with daemons.all[0].connect() as client:
        client.create_keyspace(STOCK, "primary")
        client.create_keyspace(BANK, "coordinated")
        await_available(client)
    return daemons.all


def await_available(client: Client) -> float:
    """Return the seconds until a lock, a coordinated write and a write to the primary all succeed."""
    began_s = time.monotonic()

    def works() -> bool:
        with suppress(PeernodeError):
            client.release(client.acquire(f"lock {time.monotonic()}"))
            for keyspace in (BANK, STOCK):
                client.put("probe", "", keyspace=keyspace)
            return True
        return False

    wait_until(works, TIMEOUT_S, "locks, transactions and the primary")
    return time.monotonic() - began_s


@contextmanager
def inject_fault(daemons: Daemons, victim: Daemon, fault: str) -> Iterator[None]:
    """Kill or partition `victim` during the block, and then wait until the cluster has recovered.

    With the fault `restored`, the victim returns with its data directory rolled back to the state before the block.
    """
    others, copy = [it for it in daemons.all if it is not victim], victim.home / "copy"
    if fault == "cut":
        cut(victim, *others), [cut(it, victim) for it in others]
    else:
        victim.kill()
    yield
    if fault == "restored":
        shutil.copytree(victim.directory, copy, ignore=shutil.ignore_patterns("sock"))
        victim.start()
        daemons.await_links()
        victim.kill()
        shutil.rmtree(victim.directory)
        copy.rename(victim.directory)
    [cut(it) for it in daemons.all] if fault == "cut" else victim.start()
    for daemon in daemons.all:
        with daemon.connect() as client:
            wait_until(lambda it=client: it.health()["healthy"], TIMEOUT_S, f"{daemon.name} to be healthy")
            if daemon.name != "w":
                await_available(client)


@contextmanager
def clients_on(machines: list[Daemon]) -> Iterator[Workload]:
    work = Workload({it.name: it.directory / "sock" for it in machines})
    work.start(
        [kind(work, number, Random(number)) for number, kind in enumerate([LockWorker, RegisterWorker] * 2)]
    )
    work.locks_enabled.set()
    work.resume()
    try:
        yield work
    finally:
        work.stop()


def check_histories(work: Workload) -> Iterator[str]:
    yield from work.violations
    yield from check_locks(held for it in work.workers if isinstance(it, LockWorker) for held in it.held)
    verdict = check_registers(in_order(one for it in work.workers for one in it.recorder.history()))
    if not isinstance(verdict, Linearizable):
        yield str(verdict)


def await_progress(work: Workload) -> None:
    """Wait until each kind of client has completed another operation, so the histories cover every fault."""
    work.round += 1
    before = work.done.copy()
    wait_until(lambda: len(work.done - before) == 2, TIMEOUT_S, "a lock to be held, and a key to be used")


def run_failovers(daemons: Daemons, faults: tuple[str, ...]) -> FailoverResult:
    full, took_s = SimpleNamespace(all=daemons.all[:2]), {}
    with Writers(full) as writers, clients_on(full.all) as work:
        for fault in faults:
            for victim in daemons.all:
                with next(it for it in full.all if it is not victim).connect() as client:
                    if victim.name != "w":
                        client.primary(STOCK, victim.name)
                    with inject_fault(daemons, victim, fault):
                        took_s[f"{victim.name} {fault}"] = await_available(client)
                        await_progress(work)
    return FailoverResult(
        took_s,
        work.done,
        [*lost_writes(full, writers.acknowledged), *shared_fences(daemons), *check_histories(work)],
    )


def detection_time_s(daemons: Daemons, victim: Daemon) -> float:
    """Partition `victim`, and return the seconds until the other full node declares it dead."""
    other = next(it for it in daemons.all if it is not victim)
    with inject_fault(daemons, victim, "cut"):
        began_s = time.monotonic()
        wait_until(lambda: other.state_of(victim.name) == "dead")
        return time.monotonic() - began_s


def directory_bytes(daemon: Daemon) -> int:
    return sum(it.stat().st_size for it in daemon.directory.iterdir())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.witness_failover", description=__doc__)
    parser.add_argument("--keys", type=int, default=0)
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        a, b, w = start_cluster(daemons)
        with a.connect(TIMEOUT_S) as client:
            client.put_many((f"key/{number}", "value") for number in range(keys))
            wait_until(lambda: client.sync_status()["in_sync"], 10 * TIMEOUT_S)
        took_s, done, violations = run_failovers(daemons, ("killed", "cut", "restored"))
        for fault, seconds in took_s.items():
            print(f"{fault}: all works again after {seconds:.2f} s")
        print("declared dead after", ", ".join(f"{detection_time_s(daemons, it):.2f} s" for it in (a, b) * 3))
        print(
            f"beside {keys} keys the witness has {directory_bytes(w) / 1e6:.1f} MB, "
            f"a has {directory_bytes(a) / 1e6:.1f}"
        )
    print("\n".join(violations) or f"nothing lost, no fence shared, and right histories of {dict(done)}")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
