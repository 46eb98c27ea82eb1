"""Decides which newly added columns of a row take the values that were received before those columns existed here.

A value that the migration has put there is replaced, and one that the application has written is not. This module
does no I/O.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from .row_versions import Row, Value, are_equal


class NewColumns(NamedTuple):
    """The names of a row's new columns, by the origin of their local values."""

    backfilled: list[str]
    """The value comes from the migration, so a received value replaces it."""
    renamed: list[str]
    """The value seems to be the stale one of a dropped column, so the received value replaces it."""
    written: list[str]
    """A value has been received, but the local one stays."""


def classify_new_columns(
    received: Row, current: Row, backfills: dict[str, list[Value]], outdated: list[Value]
) -> NewColumns:
    """Sort the columns in `backfills`, which lists for each the values that a migration may have put there.

    `outdated` has the values of dropped columns that may be stale.
    """
    columns = NewColumns([], [], [])
    for name, values in backfills.items():
        unwritten = values[:2]  # NULL and the default, which never replace a backfilled value
        would_blank = (
            name in received
            and is_among(received[name], unwritten)
            and not is_among(current[name], unwritten)
        )
        if is_among(current[name], values) and not would_blank:
            columns.backfilled.append(name)
        elif name in received and is_among(current[name], outdated):
            columns.renamed.append(name)
        elif name in received:
            columns.written.append(name)
    return columns


def values_of(row: Row, names: Iterable[str]) -> Row:
    return {name: row[name] for name in names}


def is_among(value: Value, values: Collection[Value]) -> bool:
    return any(are_equal(value, other) for other in values)
