"""Tells whether a store can explain why a version of a key with siblings is gone.

Rows arrive in any order, and a sync may never finish. A store can therefore have the removal of a version without the
writes that led to it. A client that would write a missing version again, as a bridge does, must be able to detect
this state.
"""

from ...errors import RequestError
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...replica.entry import dots_of_version
from ...replica.replica import Replica
from ...replica.store import Origin, Store
from ...types import FullKey
from .row_names import RowAuthors, origin_tag
from .siblings import KeyVersion, KeyVersions, parse_context, version_prefix


def is_unexplained(replica: Replica, store: Store, full_key: FullKey, context: str) -> bool:
    """Return whether replication may have removed the writes in `context` before the store received the cause.

    The cause is a sibling that supersedes them, together with all earlier writes of that sibling's origin. `context`
    is a version or a causal context.
    """
    coverage, vector = replica.versions.durable_coverage, replica.versions.vector
    versions = KeyVersions(store.scan(SIBLINGS_KEYSPACE, version_prefix(full_key), None, []))
    dots = dots_of_version(context, coverage)
    if not dots and not isinstance(seen := parse_context(context, full_key, versions), RequestError):
        authors = RowAuthors()
        dots = [(origin, seq) for name, seq in seen.items() for origin in authors.of(name, coverage)]
    if not (dots and all(coverage[origin].covers(seq) for origin, seq in dots)):
        return False
    if successors := [
        version for version in versions.siblings if all(_has_seen(version, *dot) for dot in dots)
    ]:
        return all(version.entry.seq > vector.get(version.entry.origin, 0) for version in successors)
    return bool(versions.deleted) or SIBLINGS_KEYSPACE in replica.horizons.gc_keyspaces


def _has_seen(version: KeyVersion, origin: Origin, seq: int) -> bool:
    tag = origin_tag(origin)
    return any(name.startswith(tag) and counter >= seq for name, counter in version.seen.items())
