"""Says whether this node may repair or purge a key. A member always may, but a leaf mostly may not."""

from typing import Protocol

from ..core.rows import Entry
from ..types import FullKey


class Custody(Protocol):
    """Says which keys a store may repair or purge in the background. Members and leaves implement it differently."""

    def is_mirrored(self, full_key: FullKey) -> bool:
        """Return whether a key is a leaf's copy of the members' data, which only the members may repair."""

    def must_keep(self, entry: Entry) -> bool:
        """Return whether this node may not purge a deleted or expired entry yet, although it is old enough."""


class MemberCustody(Custody):
    """A member repairs and purges all keys that it stores."""

    def is_mirrored(self, full_key: FullKey) -> bool:
        return False

    def must_keep(self, entry: Entry) -> bool:
        return False
