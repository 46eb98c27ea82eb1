"""Reads a line of the file `losses` whose kind is not stored beside it, as in releases up to 0.4.

The phrases here are the stored ones, so they stay as they are when a current message is reworded.
"""


def parse_loss(line: str) -> tuple[str, bool, bool]:
    """Return the description in a line, whether the loss is a rollback, and whether peers may hold the data."""
    is_recoverable = line.endswith("; this node can recover only the data that other members hold")
    return line.partition(": ")[2], "gone from the store" in line, is_recoverable
