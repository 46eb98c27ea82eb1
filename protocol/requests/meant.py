"""Which key changes for clients with an entry: the hidden rows of counters and versions are about others."""

from __future__ import annotations

from ..effects import Entry
from ..keyspaces.names import COUNTERS, VERSIONS
from .counter import counter_of
from .versions import versioned_by


def meant_by(entry: Entry) -> Entry:
    """The entry itself, or for a row the one under its key, without the value."""
    if entry.keyspace == COUNTERS:
        return counter_of(entry) or entry
    return (versioned_by(entry) or entry) if entry.keyspace == VERSIONS else entry
