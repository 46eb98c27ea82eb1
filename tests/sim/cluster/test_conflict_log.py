"""Simulation tests that the conflict log holds the values that lost against concurrent writes, and no others."""

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from random import Random

import pytest

from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import Put
from peernode.protocol.kv.conflicts import lww_log
from peernode.protocol.outcomes import Written
from peernode.protocol.replica.replica import Replica

from ..mutation import Seeded, caught_by, mutants_of, noop
from .checks import require
from .hosts import Host, Plan
from .simulation import Swarm

INTERVAL_S = 0.3
KEYS = 5
Version = tuple[int, bytes, int, int]


class Writers:
    """Clients that write the same few keys on all nodes, and record which version each write replaced."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm, self._random = swarm, Random(f"writers {swarm.seed}")
        self.written: set[Version] = set()
        self.full_keys: defaultdict[bytes, set[Version]] = defaultdict(set)
        self.predecessors: dict[Version, Version] = {}
        """For each written version, the version that it replaced on the writing node."""
        swarm.at(1.0, self._write)

    def _write(self) -> None:
        for host in self._swarm.hosts.values():
            if host.node is None or host.is_paused or self._swarm.now > self._swarm.plan.faults_s:
                continue
            if self._random.random() < 0.3:
                key = f"shared{self._random.randrange(KEYS)}".encode()
                self._note_replaced(host.node.components.replica)
                self._swarm.handle(host, Put(self._on_response, "default", key, self._random.randbytes(8)))
        self._swarm.at(INTERVAL_S, self._write)

    def _note_replaced(self, replica: Replica) -> None:
        if "record_replacement" in vars(replica):
            return
        record = replica.record_replacement

        def noted(pending: object, entry: Entry, current: Entry) -> None:
            if entry.node == replica.origin[0]:
                self.predecessors[entry.version] = current.version
            record(pending, entry, current)

        replica.record_replacement = noted  # type: ignore[method-assign]

    def _on_response(self, outcome: object) -> None:
        if isinstance(outcome, Written):
            self.written.add(outcome.entry.version)
            self.full_keys[outcome.entry.key].add(outcome.entry.version)

    def lost(self, host: Host) -> set[Version]:
        """Return the acknowledged writes that `host` lacks although no node overwrote them after seeing them."""
        return (
            self.written
            - set(self.predecessors.values())
            - {entry.version for entry in host.disk.entries.values()}
        )

    def is_seen_by_all(self, lost: Entry, later: set[Version]) -> bool:
        """Return whether every write in `later` replaced `lost`, directly or through a chain of overwrites."""
        return all(lost.version in self._seen(version) for version in later)

    def _seen(self, version: Version) -> Iterator[Version]:
        while (before := self.predecessors.get(version)) is not None:
            yield before
            version = before


def run_seed(seed: int, *, cuts: bool = True) -> None:
    rare_s = 1e9
    plan = Plan(
        nodes=3,
        faults_s=15,
        quiet_s=10,
        writes_per_s=1,
        full_every_s=rare_s,
        restore_every_s=rare_s,
        crash_every_s=rare_s,
        cut_every_s=4 if cuts else rare_s,
        link_loss_every_s=3 if cuts else rare_s,
        pause_every_s=6 if cuts else rare_s,
    )
    swarm = Swarm(seed, plan)
    writers = Writers(swarm)
    swarm.run()
    for host in (host for host in swarm.hosts.values() if host.node is not None):
        conflicts = host.node.components.conflict_log.list_conflicts(b"shared", 0)
        logged = {entry.version for keys in conflicts.values() for lost in keys.values() for entry in lost}
        for lost in (entry for keys in conflicts.values() for entries in keys.values() for entry in entries):
            later = {version for version in writers.full_keys[lost.key] if version > lost.version}
            require(
                cuts or not writers.is_seen_by_all(lost, later), f"L3: {lost.key!r} was replaced knowingly"
            )
        missing = writers.lost(host) - logged
        require(not missing, f"L2: {len(missing)} writes were silently lost on {host.name}")


@pytest.mark.long
def test_every_losing_concurrent_write_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every value that lost against a concurrent write is in the conflict log of every node."""
    monkeypatch.setattr(lww_log, "CONFLICT_LOG_PER_S", 1000)
    for seed in range(8):
        run_seed(seed)


@pytest.mark.long
def test_sequential_overwrites_are_not_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    """While all nodes are connected, a value overwritten by a node that had seen it is not logged as a conflict.

    During partitions the log errs on the side of reporting too much.
    """
    monkeypatch.setattr(lww_log, "CONFLICT_LOG_PER_S", 1000)
    for seed in range(8):
        run_seed(seed, cuts=False)


@caught_by(Seeded(run_seed, range(20)), "L2")
def omits_unreplicated_losers(patch):
    """A locally written value that lost a conflict before any peer received it is not logged."""
    patch.setattr(lww_log.ConflictLog, "_queue_unless_delivered", noop)


@caught_by(Seeded(partial(run_seed, cuts=False), range(20)), "L3")
def logs_every_overwrite(patch):
    """A node logs every remote overwrite of its own values as a conflict, without asking the writer."""
    patch.setattr(lww_log.ConflictLog, "_queue_unless_delivered", lambda self, _, entry: self._queue(entry))


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant, monkeypatch):
    """The checks catch a mutant that logs too few conflicts, and one that logs too many."""
    monkeypatch.setattr(lww_log, "CONFLICT_LOG_PER_S", 1000)
    mutant.assert_caught()
