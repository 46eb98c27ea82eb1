"""The same requests get the same answers as from a real Redis."""

from __future__ import annotations

import pytest

from .same import compare


@pytest.mark.parametrize("seed", [1, 2])
def test_answers_are_those_of_redis(port: int, real: int, seed: int) -> None:
    """Of 1,000 requests and scripts, with all options, in both protocols, each answer has the same bytes."""
    assert not compare(port, real, seed, answers=1000)
