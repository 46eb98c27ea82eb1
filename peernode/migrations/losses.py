"""Reads a line of the file `losses` whose kind is not stored beside it, as in releases up to 0.4.

The phrases here are the stored ones, so they stay as they are when a current message is reworded.
"""

from __future__ import annotations

from typing import NamedTuple


class LossFacts(NamedTuple):
    """The facts in a line of the file `losses`."""

    description: str
    is_rollback: bool
    is_recoverable: bool


def parse_loss(line: str) -> LossFacts:
    return LossFacts(
        description=line.partition(": ")[2],
        is_rollback="gone from the store" in line,
        is_recoverable=line.endswith("; this node can recover only the data that other members hold"),
    )
