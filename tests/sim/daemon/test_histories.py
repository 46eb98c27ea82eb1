"""Checks client histories of simulated daemons under faults for a few seeds, and that mutants are caught."""

import pytest

from ..mutation import mutants_of
from ..slow_disks import PATHS, count_paths
from . import mutants
from .runs import SHORT_RUN, play

WORKLOADS = ("", "appends", "led", "crowd", "witness", "witness led", "nat")


@pytest.mark.seeds(5 * len(WORKLOADS), sample=1)
def test_random_histories(seed: int) -> None:
    """Under random faults, each workload has a history that its checker accepts."""
    options = WORKLOADS[seed % len(WORKLOADS)].split()
    assert play(seed, operations=SHORT_RUN, **dict.fromkeys(options, True)).violation == ""


def test_slow_disks_enter_every_path(monkeypatch) -> None:
    """In this run with unequal disks, the checker judges each rule for slow disks and distant voters.

    test_shared_syncs.py crashes a coordinator between its outcome and its values, which few runs do.
    """
    paths = count_paths(monkeypatch)
    assert play(3, crowd=True, operations=SHORT_RUN).violation == ""
    assert paths.keys() >= PATHS - {"its values are taken from the record"}


def test_registers_are_linearizable() -> None:
    """Quorum reads, writes, deletes and compare-and-set are linearizable under crashes, pauses and partitions."""
    result = play(0)
    assert result.violation == "", f"python -m tests.sim.daemon --seed 0 --history\n{result.violation}"
    assert result.done[True] >= 0.3 * result.tried[True]
    assert result.done[False] >= 0.8 * result.tried[False]
    assert result.faults.total() > 10


@pytest.mark.long
def test_a_keyspace_with_a_primary_is_linearizable() -> None:
    """Zero-lag reads on any node are linearizable, although the primary fails as often as the other nodes."""
    result = play(0, led=True, operations=SHORT_RUN)
    assert result.violation == "", (
        f"python -m tests.sim.daemon --led --seed 0 --operations {SHORT_RUN} --history\n{result.violation}"
    )
    assert result.done[False] >= 0.8 * result.tried[False]


@pytest.mark.long
@pytest.mark.parametrize(("seed", "led"), [(4, False), (0, True)])
def test_two_machines_and_a_witness_are_linearizable(seed: int, led: bool) -> None:
    """A witness stores only entries committed by voters, and never becomes primary.

    Syncing from the witness must not make a peer's version vector cover entries that the peer lacks.
    """
    result = play(seed, led=led, witness=True, operations=SHORT_RUN)
    assert result.violation == ""
    assert result.done[False] >= 0.8 * result.tried[False]


@pytest.mark.long
def test_writes_that_share_a_transaction_are_linearizable() -> None:
    """The history is linearizable when all clients write one key through all nodes, with and without faults."""
    result = play(0, crowd=True)
    assert result.violation == "", (
        f"python -m tests.sim.daemon --crowd --seed 0 --history\n{result.violation}"
    )


@pytest.mark.long
def test_list_appends_are_serializable() -> None:
    """Transactions that read several lists and append to them are serializable."""
    result = play(0, appends=True)
    assert result.violation == "", (
        f"python -m tests.sim.daemon --appends --seed 0 --history\n{result.violation}"
    )


@pytest.mark.long
def test_the_seed_that_catches_stale_reads_passes() -> None:
    """The history in which `reads_one_voter` causes an anomaly has none without the mutant."""
    assert play(5).violation == ""


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(mutants.__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()


@pytest.mark.long
def test_the_same_seed_gives_the_same_history() -> None:
    """Two runs of one seed have identical traffic, logs and client histories, including all timings."""
    one, other = play(3, operations=SHORT_RUN), play(3, operations=SHORT_RUN)
    assert (one.trace, one.history) == (other.trace, other.history)
