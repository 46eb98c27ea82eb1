"""Interprets the messages of version 0.4 and earlier, which lack the fields that now state their kind.

This is the only module that decides by the wording of peernode's own messages. The phrases here are those of the
releases, so they must stay as they are when a current message is reworded. Callers use a message's fields if it has
them.
"""

from __future__ import annotations

from typing import NamedTuple


class LegacyLoss(NamedTuple):
    """The facts in a line of the file `losses`."""

    description: str
    is_rollback: bool
    is_recoverable: bool


def parse_loss(line: str) -> LegacyLoss:
    return LegacyLoss(
        description=line.partition(": ")[2],
        is_rollback="gone from the store" in line,
        is_recoverable=line.endswith("; this node can recover only the data that other members hold"),
    )


def hold_kind(reason: str) -> str:
    """Return the kind of a sentence that `sql sync` has stored with a held row, or any other reason unchanged."""
    if reason.startswith("it has returned to an earlier content without a trigger"):
        return "reverted"
    return "vanished" if reason.startswith("it disappeared without a DELETE that a trigger saw") else reason
