"""The two sets of tables: one for the root store, and one that all shard replicas share.

Each table of the root store has a counterpart with the prefix `shard_` and an additional column `replica`, which
leads all its indexes. Statements are written once, and completed with the fragments in `Tables`.

A row's checksum is combined with its replica number by exclusive or, so that a corrupt number cannot move the row
to another replica unnoticed.
"""

from typing import NamedTuple

ROOT = 0
"""The replica number that stands for the root store. Shard replicas are numbered from 1."""


class Tables(NamedTuple):
    """The SQL fragments that adapt a statement to one set of tables."""

    prefix: str
    """Precedes the name of each table and index."""
    column: str
    """Precedes a list of columns."""
    placeholder: str
    """Precedes a list of parameters."""
    condition: str
    """Precedes a condition, and restricts it to one replica."""
    replica: str
    """The expression for a row's replica number."""


ROOT_TABLES = Tables("", "", "", "", str(ROOT))
SHARD_TABLES = Tables("shard_", "replica, ", "?, ", "replica = ? AND ", "replica")


def tables_of(replica: int) -> Tables:
    return ROOT_TABLES if replica == ROOT else SHARD_TABLES


def scope_of(replica: int) -> tuple[int, ...]:
    """Return the arguments for the `placeholder` or the `condition` of a replica's tables."""
    return () if replica == ROOT else (replica,)
