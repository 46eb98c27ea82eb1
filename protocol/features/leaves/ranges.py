"""The keys that a leaf holds: those of its user's grants, except local keys and keys that cannot be replicated."""

from collections.abc import Iterable

from ...access.rights import Level, Rights, Scope
from ...errors import RequestError
from ...keyspaces.definitions import DEFAULT_ID, LOCKS_KEYSPACE, KeyspaceDefinition
from ...keyspaces.index import Keyspaces
from ...types import FullKey
from .messages import Range

LOCAL_KEYSPACE_PREFIX = "local/"
LOCAL_KEYSPACES = (LOCKS_KEYSPACE, "bridges")
SERVICES_PREFIX = b"services/"


def is_local_keyspace(name: str) -> bool:
    return name.startswith(LOCAL_KEYSPACE_PREFIX) or name in LOCAL_KEYSPACES


def is_local_key(full_key: FullKey) -> bool:
    """Return whether a key, such as a service's, stays where it was written even if its keyspace is granted."""
    keyspace, key = full_key
    return not key or (keyspace == DEFAULT_ID and key.startswith(SERVICES_PREFIX))


class Ranges:
    """The keys that one leaf is granted.

    `spans` has the (keyspace, prefix) of each grant that lies within no other.
    """

    def __init__(self, ranges: Iterable[Range] = ()) -> None:
        self.all = list(ranges)
        self.spans: list[FullKey] = []
        for span in sorted({(granted.keyspace, granted.prefix) for granted in self.all}):
            if not is_within(span, self.spans[-1:]):
                self.spans.append(span)
        self.writable = [
            (key_range.keyspace, key_range.prefix) for key_range in self.all if key_range.level >= Level.WRITE
        ]

    def may_read(self, full_key: FullKey) -> bool:
        return is_within(full_key, self.spans) and not is_local_key(full_key)

    def may_write(self, full_key: FullKey) -> bool:
        return is_within(full_key, self.writable) and not is_local_key(full_key)

    def definition(self, keyspace: int) -> KeyspaceDefinition:
        granted = next(key_range for key_range in self.all if key_range.keyspace == keyspace)
        return KeyspaceDefinition(keyspace, granted.name, granted.policy)


def is_within(full_key: FullKey, spans: Iterable[FullKey]) -> bool:
    return any(keyspace == full_key[0] and full_key[1].startswith(prefix) for keyspace, prefix in spans)


def was_dropped(name: str, keyspaces: Keyspaces) -> bool:
    """Return whether a keyspace of this name was dropped, so that the name now means an implicit `lww` keyspace."""
    return not keyspaces.by_name(name) and bool(keyspaces.other_ids_for(name))


def resolve_grants(rights: Rights, keyspaces: Keyspaces) -> tuple[list[Range], list[str]]:
    """Return the grants on keys that a user's leaf replicates, and descriptions of those that a leaf cannot hold."""
    ranges, unreplicated = [], []
    for grant in sorted(rights.grants):
        if grant.scope is Scope.ALL_KEYS:
            unreplicated.append(grant.arguments())
        elif grant.scope is Scope.KEYS and not is_local_keyspace(grant.keyspace):
            keyspace = keyspaces.resolve(grant.keyspace)
            is_gone = was_dropped(grant.keyspace, keyspaces) and not keyspaces.is_used(grant.keyspace)
            if isinstance(keyspace, RequestError) or keyspace.rules.has_voters or is_gone:
                unreplicated.append(grant.arguments())
            else:
                is_created = keyspace.id != DEFAULT_ID and keyspace in keyspaces.by_name(keyspace.name)
                ranges.append(
                    Range(grant.keyspace, keyspace.id, keyspace.policy, grant.prefix, grant.level, is_created)
                )
    return ranges, unreplicated
