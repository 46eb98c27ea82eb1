"""The items of the change feed, and the interface of the watchers that read them."""

from collections.abc import Hashable
from typing import Protocol

import msgspec

from ..core.rows import Entry
from ..replica.store import Origin
from ..types import NodeId

LiveRuns = dict[NodeId, int]
"""For each live node, its run id (which identifies one start) and how long it has been silent, packed into one
integer.

This determines which ephemeral keys are visible; see membership/node_ephemeral_keys.py.
"""


class StoreChange(msgspec.Struct, frozen=True, gc=False):
    """One item of the change feed, which is one of three things:

    - A commit: the `entries` that it made current, and the version vector `heads` that it advanced.
    - An expiry: the `entries` that have expired up to `swept_ms`.
    - A change in node liveness: the new `live_runs`, and the ephemeral `entries` that appear or disappear as a
      result.
    """

    entries: list[Entry]
    heads: dict[Origin, int]
    swept_ms: int
    live_runs: LiveRuns | None = None


class FeedReader(Hashable, Protocol):
    """A reader of the changes to all keys with one prefix. `Watcher` implements it."""

    @property
    def keyspace(self) -> int: ...

    @property
    def prefix(self) -> bytes: ...

    def wake(self, feed_index: int) -> None:
        """Resume reading at the change with the feed index `feed_index`, after a period without relevant changes."""
