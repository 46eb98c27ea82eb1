"""What clients of whole daemons were told under faults: a slice of the histories, and bugs that they must show."""

from __future__ import annotations

import pytest

from .runs import play

LESS = 200
"""Operations of a run that only has to be wrong, or the same twice."""


def test_registers_are_linearizable() -> None:
    """Quorum reads, writes, deletes and compare-and-set while daemons die, stand still and are cut off."""
    result = play(0)
    assert result.wrong == "", f"python -m tests.sim.daemon --seed 0 --history\n{result.wrong}"
    assert result.done[True] >= 0.3 * result.tried[True]
    assert result.done[False] >= 0.8 * result.tried[False]
    assert result.faults.total() > 10


def test_a_keyspace_with_a_primary_is_linearizable() -> None:
    """Reads that want no lag, on any node, while the primary is lost as often as the others."""
    result = play(0, led=True, operations=LESS)
    assert result.wrong == "", (
        f"python -m tests.sim.daemon --led --seed 0 --operations {LESS} --history\n{result.wrong}"
    )
    assert result.done[False] >= 0.8 * result.tried[False]


@pytest.mark.parametrize(("seed", "led"), [(4, False), (0, True)])
def test_two_machines_and_a_witness_are_linearizable(seed: int, led: bool) -> None:
    """It holds only what voters decide, is never a primary, and nobody covers by its word what he lacks."""
    result = play(seed, led=led, witness=True, operations=LESS)
    assert result.wrong == ""
    assert result.done[False] >= 0.8 * result.tried[False]


@pytest.mark.parametrize(
    ("mutant", "words"), [("witness-tells-all-heads", "covered"), ("witness-keeps-everything", "holds keys")]
)
def test_a_broken_witness_shows(mutant: str, words: str) -> None:
    """One vouches for what it has dropped, one drops nothing."""
    assert words in play(4, witness=True, operations=LESS, mutant=mutant).wrong


def test_writes_that_share_a_transaction_are_linearizable() -> None:
    """All clients write one key, on all nodes, with faults and without."""
    result = play(0, crowd=True)
    assert result.wrong == "", f"python -m tests.sim.daemon --crowd --seed 0 --history\n{result.wrong}"


def test_a_shared_version_shows() -> None:
    """Two writers would overwrite each other with `if_version`, and not notice."""
    assert "two writes of x have the version" in play(0, crowd=True, mutant="shares-a-version").wrong


def test_list_appends_are_serializable() -> None:
    """Transactions over several keys, each of which reads what it appends to."""
    result = play(0, appends=True)
    assert result.wrong == "", f"python -m tests.sim.daemon --appends --seed 0 --history\n{result.wrong}"


@pytest.mark.parametrize(("mutant", "seed", "appends"), [("reads-one-voter", 5, False)])
def test_a_planted_bug_shows(mutant: str, seed: int, appends: bool) -> None:
    """Daemons with this bug tell their clients what no correct system could."""
    assert play(seed, appends=appends, mutant=mutant).wrong != ""
    assert play(seed, appends=appends).wrong == "", "and without it all is well"


def test_a_daemon_that_forgives_a_failed_sync_shows() -> None:
    """It has to end: what its disk holds is unknown."""
    assert "went on after its store had failed" in play(0, mutant="forgives-a-failed-sync").wrong


def test_the_same_seed_gives_the_same_history() -> None:
    """All that was sent, logged and told, down to the last nanosecond."""
    one, other = play(3, operations=LESS), play(3, operations=LESS)
    assert (one.trace, one.history) == (other.trace, other.history)
