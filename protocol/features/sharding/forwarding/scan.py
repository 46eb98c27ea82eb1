"""Merges the pages that the shards of a keyspace return for one scan into a single page in key order."""

from collections.abc import Callable, Sequence

from ....limits import SCAN_BYTES_MAX

SPARE_KEYS = 8
SPARE_BYTES = 16 * 1024


def limit_per_shard(limit: int, shards: int) -> int:
    """Return how many keys to ask each shard for, so that evenly spread keys almost always fill a page."""
    return min(limit, 2 * limit // shards + SPARE_KEYS)


def bytes_per_shard(shards: int) -> int:
    """Return the size limit of one shard's page, so that little is read beyond what fits into the merged page."""
    return min(SCAN_BYTES_MAX, 2 * SCAN_BYTES_MAX // shards + SPARE_BYTES)


def merge_pages[T](
    pages: Sequence[tuple[Sequence[T], bytes | None]],
    limit: int,
    key_of: Callable[[T], bytes],
    bytes_of: Callable[[T], int],
) -> tuple[list[T], bytes | None]:
    """Merge pages of (items, cursor) into one. A cursor is the last key that was examined, or None at the end.

    The result ends at the smallest cursor: beyond it one shard has not been read, so its keys would be skipped.
    """
    cursor = min((cursor for _, cursor in pages if cursor is not None), default=None)
    items = sorted(
        (item for page, _ in pages for item in page if cursor is None or key_of(item) <= cursor), key=key_of
    )
    size = 0
    for index, item in enumerate(items):
        size += bytes_of(item)
        if index and (index == limit or size > SCAN_BYTES_MAX):
            return items[:index], key_of(items[index - 1])
    return items, cursor
