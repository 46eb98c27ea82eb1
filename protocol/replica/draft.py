"""A draft: local writes that have been executed and rolled back, so that they can be staged later or never.

features/conditions/drafts.py makes and stages drafts. The writers of the base only have to know of one in two cases:
if a row belongs to one writer, and if a response names the dots of its entries.
"""

from collections.abc import Callable

import msgspec

from ..core.rows import Entry
from ..core.turn import AfterCommit, Turn
from .store import Origin

Written = tuple[Entry, ...]


class Draft(msgspec.Struct, eq=False):
    """The writes and responses of some requests.

    The rows of counters and siblings are named after `alias`, an origin that no version vector has. The node's other
    writes do not see the draft, so they must not share such a row with it.
    """

    alias: Origin
    first_seq: int
    frame_ms: int
    """The frame of cluster time (time_steps.py) in which the expiries were set."""
    entries: list[Entry] = []
    replies: list[AfterCommit] = []
    responders: list[tuple[Callable[[Turn, Written], None], Written]] = []
    """The functions that respond to a write once its entries have their final dots, each with those entries."""
    results: dict[object, Written] = {}
    """The entries of the requests that have an id, for their repetitions in the same draft."""
