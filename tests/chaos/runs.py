"""One chaos run: starts a cluster and clients, injects and heals rounds of faults, and checks the results.

After each round, `health` must pass on every node. The only operator actions allowed are to forget a machine that
was lost with its keys, to replace it as a voter, and to choose between two definitions of a keyspace. Coordinated
keyspaces must have been linearizable, and no lock may have had two holders. All nodes must hold every acknowledged
write, or a later one of its key. A write may be lost with a disk only if it had no `acks`, and was accepted after
another node last caught up with that disk.
"""

import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

from peernode.client import PeernodeError
from peernode.sandbox import ClusterError

from ..checkers.appends import check_appends
from ..checkers.history import History, in_order, print_history
from ..checkers.registers import Linearizable, check_registers, register_action
from ..e2e.harness.clusters import Cluster
from ..waiting import wait_until
from .convergence import await_healthy, contents
from .coordinated_clients import (
    BANK,
    LISTS,
    VAULT,
    ListAppendWorker,
    NewKeyspaceWorker,
    RegisterWorker,
    text_of,
)
from .fault_injection import FaultInjector
from .fault_steps import STEPS
from .lock_clients import TTL_S, LockInterval, LockWorker, check_locks
from .lww_clients import LwwWorker, WriteRecord, check_latest, excuse_lost_writes
from .plan import Round, generate_rounds
from .workload import Worker, Workload

CLIENTS: tuple[type[Worker], ...] = (
    RegisterWorker,
    RegisterWorker,
    RegisterWorker,
    NewKeyspaceWorker,
    NewKeyspaceWorker,
    ListAppendWorker,
    ListAppendWorker,
    LwwWorker,
    LwwWorker,
    LockWorker,
    LockWorker,
)

MIN_SUCCESSES_PER_ROUND = {RegisterWorker.kind: 15, ListAppendWorker.kind: 5, LwwWorker.kind: 15}
"""The least number of successful operations of each kind: a run in which nothing works proves nothing.

On a slow machine the clients go on working after the faults until they have reached it.
"""

LOCKS_ROUND = 2
"""The round in which clients start to take locks, unless a partition fault has triggered that earlier."""

ANOMALIES_SHOWN = 3


class RunConfig(NamedTuple):
    """The parameters of a chaos run. If `only` is not empty, just the faults with those numbers are injected."""

    seed: int
    seconds: float
    size: int
    kinds: tuple[str, ...]
    only: tuple[int, ...] = ()

    def rounds(self) -> Iterator[Round]:
        names = [f"n{number}" for number in range(1, self.size + 1)]
        for faults in generate_rounds(self.seed, names, self.kinds):
            yield tuple(fault for fault in faults if not self.only or fault.number in self.only)


class Result(NamedTuple):
    """The result of a chaos run: violations, counts of successes, errors and faults, and the fault timeline."""

    violations: list[str]
    done: Counter[str]
    errors: Counter[str]
    faults: Counter[str]
    timeline: list[str]


def run_chaos(config: RunConfig, home: Path) -> Result:
    """Execute a chaos run in `home`. The daemons are stopped afterwards, but their data and the histories stay."""
    os.environ["PEERNODE_HOME"] = str(home)
    cluster = Cluster()
    try:
        run = ChaosRun(cluster, config)
        try:
            run.execute()
        except ClusterError as error:  # a daemon fails to start although all faults are healed
            run.work.violations.append(f"{error}: see its log")
        finally:
            run.work.stop()
            run.save_histories(home)
        return run.result()
    finally:
        cluster.down()


class ChaosRun:
    """The cluster, the clients and the fault injector of one chaos run."""

    def __init__(self, cluster: Cluster, config: RunConfig) -> None:
        cluster.up(config.size)
        self.cluster, self.config = cluster, config
        self.work = Workload({node["name"]: Path(node["socket"]) for node in cluster.nodes()})
        self.names = sorted(self.work.sockets)
        self.injector = FaultInjector(cluster, self.work)
        random = Random(f"clients/{config.seed}")
        self.workers = [
            kind(self.work, number, Random(random.random())) for number, kind in enumerate(CLIENTS, start=1)
        ]
        self.registers, self.founder = (
            RegisterWorker(self.work, 0, random),
            NewKeyspaceWorker(self.work, 0, random),
        )
        self.lists, self.locks = ListAppendWorker(self.work, 0, random), LockWorker(self.work, 0, random)
        """Clients that verify every node between rounds, while no fault is active."""
        self.faults: Counter[str] = Counter()
        self.seconds = 0.0
        """The total time for which the clients have been running."""

    def execute(self) -> None:
        self._create_keyspaces()
        self.work.start(self.workers)
        for number, faults in enumerate(self.config.rounds()):
            self.work.round = number
            if "split" not in self.config.kinds or number >= LOCKS_ROUND:
                self.work.locks_enabled.set()
            self.work.resume()
            began_s = time.monotonic()
            self.injector.inject(faults, STEPS)
            self.faults.update(fault.kind for fault in faults)
            self.injector.check_alive()
            self.injector.heal_all()
            with suppress(AssertionError):  # `_check_histories` reports the shortfall
                wait_until(lambda: not self._kinds_below_minimum())
            self.work.pause()
            self.seconds += time.monotonic() - began_s
            self.work.violations += (
                await_healthy(self.cluster, self.names, self.injector.act_as_operator) or self._read_all()
            )
            if self.work.violations or self.seconds >= self.config.seconds:
                break
        self.work.violations += self._check_histories()

    def result(self) -> Result:
        return Result(
            self.work.violations, self.work.done, self.work.errors, self.faults, self.injector.timeline
        )

    def save_histories(self, home: Path) -> None:
        """Write the fault timeline and the client histories to files in `home`."""
        (home / "faults.txt").write_text("\n".join(self.injector.timeline) + "\n")
        (home / "registers.jsonl").write_text(print_history(self._history(RegisterWorker)))
        (home / "lists.jsonl").write_text(print_history(self._history(ListAppendWorker)))
        (home / "plain.txt").write_text("".join(f"{one}\n" for one in self._written()))
        (home / "locks.txt").write_text("".join(f"{one}\n" for one in self._held()))

    def _create_keyspaces(self) -> None:
        with self.cluster.connect(self.names[0]) as client:
            client.create_keyspace(BANK, "coordinated", voters=self.names[:3])
            client.create_keyspace(VAULT, "coordinated", voters=self.names[-3:])
        for name in self.names:
            with self.cluster.connect(name) as client:
                wait_until(lambda c=client: len(c.keyspaces()) == 2, what="the keyspaces to be known")  # type: ignore[misc]

    def _read_all(self) -> Iterator[str]:
        """Read all data through every node, and yield a violation for each failed read or incorrect replica.

        The reads are also added to the histories.
        """
        written = excuse_lost_writes(self._written(), self.injector.losses)
        copies, plain = contents(self.cluster, self.names, BANK), contents(self.cluster, self.names)
        for name in self.names:
            with self.cluster.connect(name) as client:
                try:
                    agreed = {
                        key: text_of(self.registers.read(client, key)) for key in self.registers.active_keys()
                    }
                    self.lists.transact(client, sorted(LISTS), [])
                    if self.work.locks_enabled.is_set():
                        self.locks.hold_lock(client, name, wait_s=5 * TTL_S)
                    if self.work.new_keyspace:
                        self.founder.ensure_keyspace(client)
                        for key in self.founder.active_keys():
                            self.founder.read(client, key)
                except PeernodeError as error:
                    yield f"{name} refuses to read in peace: {error.code}: {error.message}"
                    continue
            if wrong := {key: value for key, value in agreed.items() if copies[name].get(key) != value}:
                yield f"{name} holds {copies[name]}, and the voters say {wrong}"
        for held in {frozenset(held.items()) for held in plain.values()}:
            yield from check_latest(written, dict(held))

    def _check_histories(self) -> Iterator[str]:
        """Yield the consistency violations in the histories, and a violation if too few operations succeeded."""
        registers = [
            one
            for one in self._history(RegisterWorker)
            if register_action(one).key.partition("/")[0] not in self.work.conflicting_keyspaces
        ]
        verdict = check_registers(registers)
        if not isinstance(verdict, Linearizable):
            yield str(verdict)
        yield from (
            str(anomaly) for anomaly in check_appends(self._history(ListAppendWorker))[:ANOMALIES_SHOWN]
        )
        yield from check_locks(self._held())
        for kind in self._kinds_below_minimum():
            yield f"only {self.work.done[kind]} {kind} in {self.seconds:.0f} s: {dict(self.work.errors)}"

    def _kinds_below_minimum(self) -> list[str]:
        rounds = self.work.round + 1
        return [
            kind
            for kind, minimum in MIN_SUCCESSES_PER_ROUND.items()
            if self.work.done[kind] < minimum * rounds
        ]

    def _written(self) -> list[WriteRecord]:
        return [one for worker in self.workers if isinstance(worker, LwwWorker) for one in worker.written]

    def _held(self) -> list[LockInterval]:
        workers = [*self.workers, self.locks]
        return [one for worker in workers if isinstance(worker, LockWorker) for one in worker.held]

    def _history(self, kind: type[Worker]) -> History:
        """Return the merged history of all clients of one class. Their recorders share a clock."""
        workers = [*self.workers, self.registers, self.founder, self.lists]
        return in_order(
            one for worker in workers if isinstance(worker, kind) for one in worker.recorder.history()
        )
