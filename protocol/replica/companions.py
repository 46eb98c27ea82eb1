"""The interface through which replication learns which entries must reach a peer together."""

from collections.abc import Iterable
from typing import Protocol

from ..core.rows import Entry
from ..types import NodeId
from .messages import Batch


class Companions(Protocol):
    """Tells replication which entries make up one counter, and so must reach a peer together.

    A counter consists of the entry under its key and of internal rows. See kv/counters/companions.py.
    """

    def owner(self, entry: Entry) -> Entry | None:
        """Return the entry under a counter's key, if `entry` is that entry or one of the counter's internal rows."""

    def rows(self, owner: Entry) -> Iterable[Entry]:
        """Return the internal rows that hold a counter's increments, including tombstones but no corrupt ones."""

    def involves_counter(self, entries: list[Entry]) -> bool:
        """Return whether any of the entries belongs to a counter, or overwrites a key that has stored increments."""

    def is_partial(self, author: NodeId, batch: Batch) -> bool:
        """Return whether a batch has a row that cancels a counter's increments, but not the entry under its key."""
