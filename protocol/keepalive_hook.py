"""Lets long loops report that they are still running, so that the daemon can send keepalives to its peers.

A turn runs without a pause. One that writes, rolls back or reads 100,000 rows takes longer than peers wait for a
heartbeat. Nothing that the core decides depends on these reports.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice

ITEMS_PER_REPORT = 16
"""The number of items that a long loop processes between two progress reports."""


class ProgressReporter:
    """Calls `report` periodically during long loops, so that the runtime can send keepalives.

    `report` may send a message on each link. It must therefore not run while another message has a sequence number
    but is not yet queued.
    """

    def __init__(self) -> None:
        self.report: Callable[[], None] = lambda: None

    def track[T](self, items: Collection[T], per_report: int = ITEMS_PER_REPORT) -> Iterable[T]:
        """Iterate over `items`. If there are many, call `report` once per `per_report` items."""
        return items if len(items) <= per_report else chain.from_iterable(self.slices(items, per_report))

    def slices[T](self, items: Iterable[T], size: int) -> Iterator[list[T]]:
        """Yield `items` in lists of at most `size`, and call `report` before each list."""
        rest = iter(items)
        while part := list(islice(rest, size)):
            self.report()
            yield part
