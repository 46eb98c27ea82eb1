"""The interface through which replication learns which entries must reach a peer together."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from ..core.rows import Entry
from ..types import NodeId
from .messages import Batch


class Companions(Protocol):
    """Relates the entry of a counter to its *companions*, its rows (see kv/counters/companions.py)."""

    def owner(self, entry: Entry) -> Entry | None:
        """Return the stored entry of the counter that `entry` is a part of, if any."""

    def rows(self, owner: Entry) -> Iterable[Entry]:
        """Return the intact stored rows of a counter, including tombstones."""

    def involves_counter(self, entries: list[Entry]) -> bool:
        """Return whether any of the entries is a part of a counter, or would hide stored increments."""

    def is_partial(self, author: NodeId, batch: Batch) -> bool:
        """Return whether a batch has a row that cancels a counter's increments, but not the counter's entry."""
