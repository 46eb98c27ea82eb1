"""Tells whether a file's timestamps would show another write."""

import time

SETTLE_NS = 20_000_000
"""How old a file's timestamp must be before another write gets a different one: two ticks of the kernel's clock."""
COARSE_SETTLE_NS = 2_000_000_000
"""What is added to `SETTLE_NS` on a file system that stores whole seconds, or pairs of them like FAT."""


def is_recent(timestamp_ns: int, *, is_coarse: bool = True) -> bool:
    """Return whether a file timestamp is so recent that another write could still get the same timestamp."""
    return abs(time.time_ns() - timestamp_ns) <= SETTLE_NS + is_coarse * COARSE_SETTLE_NS
