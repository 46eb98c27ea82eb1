"""Removes the old delete records of `files` and `sql sync` (bridges), and recognizes the items that they deleted.

A delete is a stored version (see versions.py), so the daemon cannot purge it. Bridges therefore *forget* all but the
newest deletes, by deleting their keys. Before that, they raise the *horizon*, which is stored in the keyspace too:
the time of the newest delete that has been forgotten.

A version that the keyspace lacks is normally sent again, because a daemon has lost it. If the version was stored
before the horizon, and the daemon has once had it, it counts as deleted instead. Such an inferred delete is never
sent to other machines, and the bridge saves the local content. Before it decides, the bridge waits until its daemon
has caught up.

Anti-entropy (a sync) delivers rows in no useful order. The removal of a version may arrive before the horizon that
explains it, and a new version before the removal of the old one, so that the two appear to conflict. While the daemon
has received only part of a sync, the state of such keys is therefore unknown (*in doubt*). The rest may never come,
so a version is also in doubt if the daemon has removed it, but cannot show the write that replaced it along with all
earlier writes of that origin. These include the horizon, because every bridge writes it before it forgets a delete,
even if another bridge has raised it.

`sync skip` ends an incomplete sync, but supplies no delete. Until the daemon has the writes of all members, a bridge
assumes the latest possible horizon for a send that was interrupted, and for a version whose key was created again.
"""

import os
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from ..client import Client, Conflict, NotAllowed, NotFound, PeernodeError
from ..client.calls.requests import local_decision
from ..responses import DeletesKept
from .cluster_clock import ClusterClock
from .replica_freshness import CATCHING_UP, has_all_writes, is_behind, is_half_synced, require_caught_up
from .version_store import VersionStore, VersionWrite
from .versions import ID_BYTES, ItemVersion, StoredVersions, WonConflict

HORIZON_KEY = b"/forgotten"
"""The key that stores a directory's horizon: the time of the newest delete whose record has been removed.

A table's horizon is under `/forgotten/TABLE`, and that of the subdirectory `a` under `a//forgotten`. The key cannot
collide with a relative path or with the key of a row.
"""
FORGOTTEN_CHANGE = bytes(ID_BYTES)
SWEEPS_PER_AGE = 10
SWEEP_INTERVAL_S = 60.0
"""How often a bridge looks for old deletes while the daemon does not allow removing them."""
STORE_VERSION = re.compile(r"([0-9a-f]+)[0-9a-f]{4}-[a-z2-7]+-[0-9a-f]+-[0-9a-f]+")
"""The daemon's version of a value, which starts with the time of the write in milliseconds."""
HALF_SYNCED = (
    "this node has received only part of a sync, and waits for the rest; "
    "if the members that have it are gone for good, run `peernode sync skip`"
)
UNEXPLAINED = (
    "the cluster has probably deleted it, but this node has not received all of that; "
    "change it to send it again, or delete it"
)


class KnownVersion(NamedTuple):
    """The version of a file or row that a bridge has recorded, with the context under which it was stored.

    `previous` has the id of the version that the bridge may still have instead, if a write was interrupted. If
    the version has won a `conflict`, `context` and its ancestors include the losers.
    """

    version: ItemVersion
    context: str
    is_delete: bool
    previous: tuple[bytes, ...] = ()
    conflict: WonConflict | None = None

    @property
    def own_context(self) -> str:
        """The context of this version alone, without its conflict's losers, which a delete need not supersede."""
        return self.conflict.context if self.conflict else self.context

    @property
    def stored_ms(self) -> int:
        """When a daemon stored the version. Its own time, which a user may have set, is only a fallback."""
        return stored_ms_of(self.own_context, self.version.at_ms)


def stored_ms_of(context: str, default_ms: int) -> int:
    """Return the cluster time of the write that a context names, or `default_ms` if it names none or several."""
    match = STORE_VERSION.fullmatch(context)
    return int(match[1], 16) if match else default_ms


def new_horizon(at_ms: int) -> ItemVersion:
    return ItemVersion(os.urandom(ID_BYTES), (), at_ms, "", None)


def horizon_ms_of(stored: StoredVersions) -> int:
    """Return the time of the newest delete whose record was removed (the horizon), or 0 if none is stored.

    `stored` has the versions of the horizon's key. Each value is capped at the time when it was written, because a
    valid horizon cannot be later.
    """
    contexts = (
        (version.at_ms, stored.sibling_contexts.get(version.change, stored.context))
        for version in stored.versions
    )
    return max((min(at_ms, stored_ms_of(context, at_ms)) for at_ms, context in contexts), default=0)


class ForgottenDeletes:
    """The horizon of one directory or table. `delete_body` is the body of a delete in `store`."""

    def __init__(
        self, node: Client, keyspace: str, store: VersionStore, delete_body: Any, table: str = ""
    ) -> None:
        self._node = node
        self._keyspace = keyspace
        self._store = store
        self._delete_body = delete_body
        self._horizons = VersionStore(node, keyspace, lambda body: body is None, prefix=store.prefix)
        self._horizons.granted_prefix = HORIZON_KEY.decode() if table else ""
        self._key = HORIZON_KEY + (b"/" + table.encode() if table else b"")
        self.clock = ClusterClock(node)
        self.horizon_ms = 0
        """The horizon as of the last `refresh`, or 0 if no delete has been forgotten."""
        self.interval_s = SWEEP_INTERVAL_S
        """The pause after which `select` should be called again."""
        self.may_remove = False
        """Whether `forget` may remove the keys of old deletes, as the last `select` has found."""
        self._age_ms = 0

    @property
    def horizon_max_ms(self) -> int:
        """The latest horizon that the cluster can have by now, whatever this node has received."""
        return self.clock.now_ms() - self._age_ms

    def possible_horizon_ms(self) -> int:
        """Return the latest horizon that any member may have now."""
        is_certain = has_all_writes(self._node)
        self.refresh()
        if is_certain or not self._read_retention():
            return self.horizon_ms
        return max(self.horizon_ms, self.horizon_max_ms)

    def recreated_roots(self, stored: StoredVersions) -> set[bytes]:
        """Return the roots of those concurrent versions that may be re-creations of a key whose delete was forgotten.

        The root is the version from which an `EditHistory` counts. A version qualifies if its root differs from that
        of the oldest one, and it was stored so much later that a delete in between can have been forgotten.
        """
        if len(current := stored.current) < 2:
            return set()
        times_ms = [
            (stored_ms_of(stored.sibling_contexts[version.change], version.at_ms), version.history.root)
            for version in current
        ]
        first_ms, first_root = min(times_ms)
        roots = {root for _, root in times_ms if root != first_root}
        if not (roots and self._read_retention()):
            return set()
        return roots - {root for at_ms, root in times_ms if at_ms < first_ms + self._age_ms}

    def refresh(self) -> str:
        """Reload `horizon_ms`, the time of the newest delete whose record has been removed, from the keyspace.

        Returns the causal context for updating that key.
        """
        stored = self._horizons.read([self._key])[self._key]
        if stored.doubt:
            raise NotAllowed(stored.doubt)
        self.horizon_ms = horizon_ms_of(stored)
        return stored.context

    def complete(
        self,
        stored: dict[bytes, StoredVersions],
        known: Mapping[bytes, KnownVersion],
        unknown: Collection[bytes] = (),
    ) -> dict[bytes, StoredVersions]:
        """Return `stored` as it would be if no delete of a `known` version had been forgotten, and with its doubts.

        `unknown` has the keys of local files or rows that have no known version, and may be old copies. Raises a
        retryable PeernodeError if a missing version, or the horizon that explains it, may be on its way.
        """
        lost = {key: version for key, version in known.items() if stored[key].has_lost(*version.version[:2])}
        absent = [key for key in unknown if not stored[key].versions]
        conflicts = [
            key
            for key, stored_versions in stored.items()
            if len(stored_versions.current) > 1
            and not (key in known and known[key].context == stored_versions.context)
        ]
        if not (lost or absent or conflicts):
            return stored
        self.refresh()
        missing = {key: version for key, version in lost.items() if _lacks(stored[key], version)}
        old = {
            key: version for key, version in missing.items() if version.is_delete and self._is_old(version)
        }
        suspects = {*(lost.keys() - old.keys()), *absent, *conflicts}
        if suspects and is_half_synced(self._node, self._keyspace):
            doubts = dict.fromkeys(suspects, HALF_SYNCED)
        else:
            if missing.keys() - old.keys():
                require_caught_up(self._node)
            self.refresh()
            old, doubts = self._explain(stored, lost, missing)
            # Gossip can bring a new version before the sync has brought any row of this keyspace.
            aged = [key for key in conflicts if key in known and known[key].stored_ms <= self.horizon_max_ms]
            if aged and is_behind(self._node):
                doubts |= dict.fromkeys(aged, CATCHING_UP)
            self._require_unchanged(stored, missing, conflicts, old.keys() - missing.keys())
        return (
            stored
            | {key: self._with_delete(stored[key], version) for key, version in old.items()}
            | {key: stored[key]._replace(doubt=doubt) for key, doubt in doubts.items()}
        )

    def _is_old(self, known: KnownVersion) -> bool:
        return bool(self.horizon_ms) and known.stored_ms <= self.horizon_ms

    def _explain(
        self,
        stored: Mapping[bytes, StoredVersions],
        lost: Mapping[bytes, KnownVersion],
        missing: Mapping[bytes, KnownVersion],
    ) -> tuple[dict[bytes, KnownVersion], dict[bytes, str]]:
        """Return the lost versions that count as deleted, and for others the reason why they are in doubt.

        Any other lost version is sent again. That includes one that a daemon lost before others got it, which no
        delete can have followed. Raises a retryable PeernodeError while the daemon knows that rows have vanished from
        its disk. A version that is `lost` but not `missing` has left an ancestor behind, whose own removal may not
        have arrived yet.
        """
        old = {key: version for key, version in missing.items() if self._is_old(version)}
        keys = [
            key
            for key, version in lost.items()
            if version.conflict or (version.context and not version.is_delete)
        ]
        prefix = self._store.prefix
        responses = self._node.call_many(
            ("kv.get", {"key": prefix + key, "keyspace": self._keyspace, "sibling": lost[key].own_context})
            for key in keys
        )
        doubts = {}
        for key, response in zip(keys, responses, strict=True):
            if isinstance(response, NotFound):
                known, details = lost[key], response.details
                if details.get("received") is False and STORE_VERSION.fullmatch(known.own_context):
                    old.pop(key, None)
                elif details.get("unexplained") and self._is_old(known):
                    old[key] = known
                elif details.get("unexplained") or (
                    key in missing
                    and key not in old
                    and details.get("received")
                    and any(
                        version.history.root != known.version.history.root for version in stored[key].versions
                    )
                    and known.stored_ms <= self.possible_horizon_ms()
                ):
                    doubts[key] = UNEXPLAINED
            elif isinstance(response, PeernodeError):
                raise response
        return old, doubts

    def _require_unchanged(
        self,
        stored: Mapping[bytes, StoredVersions],
        missing: Mapping[bytes, KnownVersion],
        conflicts: list[bytes],
        overruled: Collection[bytes],
    ) -> None:
        """Raise a retryable PeernodeError if `stored` is outdated, as when it was read before a sync had ended.

        `overruled` has the keys whose stored version is an ancestor of one that now counts as deleted.
        """
        now = self._store.read({*missing, *conflicts, *overruled})
        has_moved_on = any(now[key].context != stored[key].context for key in overruled)
        if has_moved_on or not all(_lacks(now[key], version) for key, version in missing.items()):
            raise PeernodeError("this node has just received a version that it lacked", retryable=True)
        if not all(
            version.change in now[key].changes for key in conflicts for version in stored[key].current
        ):
            raise PeernodeError("this node has just removed a version that was deleted", retryable=True)

    def _with_delete(self, stored: StoredVersions, deleted: KnownVersion) -> StoredVersions:
        versions = stored.versions or (
            ItemVersion(FORGOTTEN_CHANGE, (), self.horizon_ms, "", self._delete_body),
        )
        changes = deleted.version.change, *deleted.previous
        successors = tuple(version._replace(past=(*version.past, *changes)) for version in versions)
        return stored._replace(versions=successors, is_forgotten=True)

    def select(self, deletes: Iterable[tuple[int, bytes]], *, is_read_only: bool = False) -> list[bytes]:
        """Return the keys to forget, newest first, given the `stored_ms` and the key of every recorded delete."""
        self.refresh()
        kept = self._read_retention()
        by_age, until_ms = sorted(deletes, reverse=True), self.horizon_ms
        self.may_remove = kept is not None and not is_read_only
        self.interval_s = self._age_ms / 1000 / SWEEPS_PER_AGE if kept else SWEEP_INTERVAL_S
        if kept and not is_read_only and len(by_age) > kept["count"]:
            until_ms = max(until_ms, min(by_age[kept["count"]][0], self.horizon_max_ms))
        return [key for stored_ms, key in by_age if until_ms and stored_ms <= until_ms]

    def forget(self, deletes: Mapping[bytes, KnownVersion]) -> list[bytes]:
        """Remove selected deletes from the keyspace. Return the keys whose records are no longer needed."""
        stored = self._store.read(deletes)
        current = {
            key: version
            for key, version in deletes.items()
            if self.may_remove
            and stored[key].context == version.context
            and STORE_VERSION.fullmatch(version.context)
        }
        gone = [
            key
            for key, version in deletes.items()
            if not stored[key].context and version.stored_ms <= self.horizon_ms
        ]
        if not (self.may_remove and (current or gone)):
            return gone
        if not self._write_horizon(max((version.stored_ms for version in current.values()), default=0)):
            return []
        shared = {"keyspace": self._keyspace, "decide": local_decision(self._node.info())}
        responses = self._node.call_many(
            ("kv.delete", {**shared, "key": key, "if_version": version.context})
            for key, version in current.items()
        )
        for key, response in zip(current, responses, strict=True):
            if not isinstance(response, PeernodeError):
                gone.append(key)
            elif not isinstance(response, Conflict | NotFound):
                raise response
        return gone

    def _read_retention(self) -> DeletesKept | None:
        kept: DeletesKept | None = self._node.keyspace(self._keyspace).get("deletes_kept")
        self._age_ms = kept["age_ms"] if kept else 0
        return kept

    def _write_horizon(self, at_least_ms: int) -> bool:
        context = self.refresh()
        horizon = new_horizon(max(at_least_ms, self.horizon_ms))
        is_written = bool(self._horizons.write([VersionWrite(self._key, horizon, context)]))
        if is_written:
            self.horizon_ms = horizon.at_ms
        return is_written


def _lacks(stored: StoredVersions, known: KnownVersion) -> bool:
    """Return whether the keyspace lacks a version in a way that a forgotten delete could explain.

    No delete explains it if the keyspace has an ancestor of the version instead. The loser of a conflict does not
    count as an ancestor here, because a delete of the winner need not have superseded it.
    """
    version, losers = known.version, known.conflict.losers if known.conflict else ()
    has_loser = any(version.change in losers for version in stored.versions)
    has_ancestor = stored.versions and not has_loser and stored.is_before(version.change, version.past)
    return not has_ancestor and stored.has_lost(version.change, version.past)
