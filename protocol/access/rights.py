"""Decides whether a user's grants allow a request.

A request declares the permissions that it needs, and each of them must lie within a single grant. A key counts as a
prefix, so one rule covers single keys, scans and watches, and a range is allowed completely or not at all. Grants
only add permissions. The decision never depends on stored data, so a refusal does not reveal whether a key exists.
"""

from collections.abc import Iterable
from enum import IntEnum, StrEnum
from shlex import quote

import msgspec

from ..prefix_index import PrefixIndex

RESERVED_TOPICS = (b"peernode.", b"peernode-")
"""The prefixes of the topics that the daemons use themselves. No grant covers them."""


class Level(IntEnum):
    """How much a permission allows. Each level includes the lower ones."""

    READ = 1
    WRITE = 2
    ADMIN = 3

    @property
    def text(self) -> str:
        return self.name.lower()


class Scope(StrEnum):
    """What a permission applies to. Locks are the `KEYS` of the keyspace `locks`."""

    KEYS = "keys"
    ALL_KEYS = "all-keys"
    TOPICS = "topics"
    CACHE = "cache"
    STATUS = "status"
    SCRIPTS = "scripts"


class Permission(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """A level of access to a range of names. It describes both a grant and the need of a request.

    `keyspace` is set only for `Scope.KEYS`, and is the resolved name of the keyspace, never its id.
    """

    level: Level
    scope: Scope
    keyspace: str = ""
    prefix: bytes = b""

    @property
    def is_grantable(self) -> bool:
        return not (self.scope is Scope.TOPICS and self.prefix.startswith(RESERVED_TOPICS))

    def arguments(self) -> str:
        """Return this permission as arguments of `peernode user grant NAME`, quoted for a shell."""
        prefix = _shell_word(self.prefix)
        match self.scope:
            case Scope.KEYS if self.keyspace == "locks":
                options = f"--locks {prefix}"
            case Scope.KEYS:
                options = f"--keyspace {_shell_word(self.keyspace.encode(errors='replace'))}"
                options += f" --prefix {prefix}" if self.prefix else ""
            case Scope.ALL_KEYS:
                options = "--all-keyspaces"
            case Scope.TOPICS | Scope.CACHE:
                options = f"--{self.scope} {prefix}"
            case Scope.STATUS | Scope.SCRIPTS:
                options = f"--{self.scope}"
        return f"{self.level.text} {options}"


class Rights:
    """The grants of one user, indexed so that a decision does not get slower with their number."""

    def __init__(self, grants: Iterable[Permission] = ()) -> None:
        self.grants = frozenset(grants)
        self._levels: dict[tuple[Scope, str], PrefixIndex[Level]] = {}
        for grant in self.grants:
            self._levels.setdefault((grant.scope, grant.keyspace), PrefixIndex()).add(
                grant.prefix, grant.level
            )
        self._all_keys_level = max(
            (permission.level for permission in self.grants if permission.scope is Scope.ALL_KEYS), default=0
        )

    def allows(self, need: Permission) -> bool:
        if need.scope is Scope.KEYS and need.level <= self._all_keys_level:
            return True
        levels = self._levels.get((need.scope, need.keyspace))
        return (
            levels is not None
            and need.level <= max(levels.matching(need.prefix), default=0)
            and need.is_grantable
        )

    def covers_part_of(self, keyspace: str) -> bool:
        """Return whether any grant applies to keys of this keyspace."""
        return bool(self._all_keys_level) or (Scope.KEYS, keyspace) in self._levels

    def first_missing(self, needs: Iterable[Permission]) -> Permission | None:
        """Return the first of a request's needs that no grant covers, or None if the request is allowed."""
        return next((need for need in needs if not self.allows(need)), None)


def _shell_word(raw: bytes) -> str:
    """Quote bytes as one shell word that contains no control characters."""
    text = raw.decode(errors="surrogateescape")
    if text.isprintable():
        return quote(text)
    return "$'" + "".join(chr(byte) if bytes([byte]).isalnum() else f"\\x{byte:02x}" for byte in raw) + "'"
