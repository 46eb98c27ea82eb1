"""Random schedules in which the claims of the nodes are judged, and scripted ones that they rarely reach."""

import pytest

from .claim_runs import ClaimRun


@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.fast), *range(5, 13)])
def test_all_claims_are_true_in_a_random_schedule(seed):
    """Replay a failure with `python -m tests.sim.shards --only claims --first SEED --trace`."""
    ClaimRun(seed).play()


def test_a_seed_always_gives_the_same_claims():
    """A failure can be replayed."""
    first, second = ClaimRun(2), ClaimRun(2)
    assert first.play() == second.play()
    assert repr(first.cluster.trace) == repr(second.cluster.trace)
