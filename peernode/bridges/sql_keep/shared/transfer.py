"""The progress of an operation on many pages, during which `sql keep` must still report its status."""

from collections.abc import Callable, Iterable, Iterator
from typing import Literal, NamedTuple

from ....text.progress import ProgressBar
from .page_checksums import PageReader

Activity = Literal["reading", "storing", "sending", "receiving", "writing"]
"""What a transfer is doing.

That is reading the local file, storing it in the local node, sending it to other voters, receiving the cluster's
version, or writing a local file.
"""

REPORTED_PAGES = 256
"""Progress is reported each time this many pages are done."""


class Transfer(NamedTuple):
    """The progress of one operation. The fields appear under these names in status reports."""

    activity: Activity
    bytes_done: int
    bytes_remaining: int


class TransferCancelled(Exception):
    """A progress listener has cancelled the operation, which has had no effect on the replicated version."""


ProgressListener = Callable[[Transfer], None]
"""A function that is called often during an operation. It must not read the database, and may raise to cancel."""


def ignore_progress(_: Transfer) -> None:
    pass


def show_progress(bar: ProgressBar, name: str, transfer: Transfer) -> None:
    bar.label = f"{transfer.activity} {name}"
    bar.update(transfer.bytes_done, transfer.bytes_done + transfer.bytes_remaining)


def with_progress(
    numbers: Iterable[int], count: int, page_bytes: int, activity: Activity, listener: ProgressListener
) -> Iterator[int]:
    """Yield the `count` page numbers in `numbers`, and tell `listener` how many bytes they have covered."""
    for done, number in enumerate(numbers):
        if done and not done % REPORTED_PAGES:
            listener(Transfer(activity, done * page_bytes, (count - done) * page_bytes))
        yield number


def copy_reader(first_page: bytes, read: PageReader, count: int, listener: ProgressListener) -> PageReader:
    """Return a reader for writing a new file in page order, which substitutes page 1 and reports progress."""
    size = len(first_page)

    def read_copied(number: int) -> bytes:
        if not number % REPORTED_PAGES:
            listener(Transfer("writing", number * size, (count - number) * size))
        return first_page if number == 1 else read(number)

    return read_copied
