"""Removes old delete records from a bridge's keyspace, and recognizes the files and rows that they had deleted.

A delete is a stored version (see versions.py), so the daemon cannot purge it. Bridges therefore delete the keys of
all but the newest deletes. Before that, they raise the *horizon*, which is stored in the keyspace too: the time of
the newest delete that has been forgotten.

A version that the keyspace lacks is normally sent again, because a daemon has lost it. If it was stored before the
horizon, and the daemon has once had it, it counts as deleted instead. That is never sent to other machines, and the
bridge saves the local content.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from ..client import Client, Conflict, NotFound, PeernodeError
from ..responses import DeletesKept
from .replica_freshness import require_caught_up
from .version_store import VersionStore, VersionWrite
from .versions import ID_BYTES, ItemVersion, StoredVersions

HORIZON_KEY = b"/forgotten"
"""The key of a directory's horizon, and the prefix of a table's. It is no relative path, and no row's key."""
FORGOTTEN_CHANGE = bytes(ID_BYTES)
SWEEPS_PER_AGE = 10
SWEEP_INTERVAL_S = 60.0
"""How often a bridge looks for old deletes while the daemon does not allow removing them."""
STORE_VERSION = re.compile(r"([0-9a-f]+)[0-9a-f]{4}-[a-z2-7]+-[0-9a-f]+-[0-9a-f]+")
"""The daemon's version of a value, which starts with the time of the write in milliseconds."""


class KnownVersion(NamedTuple):
    """The version of a file or row that a bridge has recorded, with the context under which it was stored."""

    version: ItemVersion
    context: str
    is_delete: bool

    @property
    def stored_ms(self) -> int:
        """When a daemon stored the version. Its own time, which a user may have set, is only a fallback."""
        match = STORE_VERSION.fullmatch(self.context)
        return int(match[1], 16) if match else self.version.at_ms


class ForgottenDeletes:
    """The horizon of one directory or table. `delete_body` is the body of a delete in `store`."""

    def __init__(
        self, node: Client, keyspace: str, store: VersionStore, delete_body: Any, table: str = ""
    ) -> None:
        self._node, self._keyspace, self._store, self._delete_body = node, keyspace, store, delete_body
        self._horizons = VersionStore(node, keyspace, lambda body: body is None)
        self._key = HORIZON_KEY + (b"/" + table.encode() if table else b"")
        self.horizon_ms = 0
        """The horizon as of the last `refresh`, or 0 if no delete has been forgotten."""
        self.interval_s = SWEEP_INTERVAL_S
        """The pause after which `select` should be called again."""
        self._may_remove = False

    def refresh(self) -> str:
        """Read the horizon, and return the context for raising it."""
        stored = self._horizons.read([self._key])[self._key]
        self.horizon_ms = max((it.at_ms for it in stored.versions), default=0)
        return stored.context

    def complete(
        self, stored: dict[bytes, StoredVersions], known: Mapping[bytes, KnownVersion]
    ) -> dict[bytes, StoredVersions]:
        """Return `stored` as it would be if no delete of a `known` version had been forgotten.

        Raises a retryable PeernodeError if a missing version, or the horizon that explains it, may be on its way.
        """
        missing = {key: it for key, it in known.items() if key in stored and _lacks(stored[key], it.version)}
        if not missing:
            return stored
        self.refresh()
        if not all(it.is_delete and it.stored_ms <= self.horizon_ms for it in missing.values()):
            require_caught_up(self._node)
            self.refresh()
        old = {key: it for key, it in missing.items() if self.horizon_ms and it.stored_ms <= self.horizon_ms}
        lost = self._never_received(old)
        if not all(_lacks(it, old[key].version) for key, it in self._store.read(old).items()):
            raise PeernodeError("this node has just received a version that it lacked", retryable=True)
        return stored | {
            key: self._with_delete(stored[key], it.version) for key, it in old.items() if key not in lost
        }

    def _never_received(self, known: Mapping[bytes, KnownVersion]) -> set[bytes]:
        """Return the keys of live versions that a daemon lost before others got them, so that no delete followed.

        Raises a retryable PeernodeError while the daemon knows that rows have vanished from its disk.
        """
        keys = [key for key, it in known.items() if not it.is_delete and STORE_VERSION.fullmatch(it.context)]
        responses = self._node.call_many(
            ("kv.get", {"key": key, "keyspace": self._keyspace, "sibling": known[key].context})
            for key in keys
        )
        lost = set()
        for key, response in zip(keys, responses, strict=True):
            if isinstance(response, NotFound):
                if response.details.get("received") is False:
                    lost.add(key)
            elif isinstance(response, PeernodeError):
                raise response
        return lost

    def _with_delete(self, stored: StoredVersions, deleted: ItemVersion) -> StoredVersions:
        versions = stored.versions or (
            ItemVersion(FORGOTTEN_CHANGE, (), self.horizon_ms, "", self._delete_body),
        )
        successors = tuple(it._replace(past=(*it.past, deleted.change)) for it in versions)
        return StoredVersions(successors, stored.context, is_forgotten=True)

    def select(self, deletes: Iterable[tuple[int, bytes]], *, is_read_only: bool = False) -> list[bytes]:
        """Return the keys to forget, newest first, given the `stored_ms` and the key of every recorded delete."""
        self.refresh()
        kept: DeletesKept | None = self._node.keyspace(self._keyspace).get("deletes_kept")
        by_age, until_ms = sorted(deletes, reverse=True), self.horizon_ms
        self._may_remove = kept is not None and not is_read_only
        self.interval_s = kept["age_ms"] / 1000 / SWEEPS_PER_AGE if kept else SWEEP_INTERVAL_S
        if kept and not is_read_only and len(by_age) > kept["count"]:
            until_ms = max(until_ms, min(by_age[kept["count"]][0], int(time.time() * 1000) - kept["age_ms"]))
        return [key for stored_ms, key in by_age if until_ms and stored_ms <= until_ms]

    def forget(self, deletes: Mapping[bytes, KnownVersion]) -> list[bytes]:
        """Remove selected deletes from the keyspace. Return the keys whose records are no longer needed."""
        stored = self._store.read(deletes)
        current = {
            key: it
            for key, it in deletes.items()
            if self._may_remove and stored[key].context == it.context and STORE_VERSION.fullmatch(it.context)
        }
        gone = [
            key for key, it in deletes.items() if not stored[key].context and it.stored_ms <= self.horizon_ms
        ]
        if not current or not self._raise_horizon(max(it.stored_ms for it in current.values())):
            return gone
        responses = self._node.call_many(
            ("kv.delete", {"key": key, "keyspace": self._keyspace, "if_version": it.context})
            for key, it in current.items()
        )
        for key, response in zip(current, responses, strict=True):
            if not isinstance(response, PeernodeError):
                gone.append(key)
            elif not isinstance(response, Conflict | NotFound):
                raise response
        return gone

    def _raise_horizon(self, to_ms: int) -> bool:
        context = self.refresh()
        if to_ms > self.horizon_ms:
            horizon = ItemVersion(os.urandom(ID_BYTES), (), to_ms, "", None)
            if self._horizons.write([VersionWrite(self._key, horizon, context)]):
                self.horizon_ms = to_ms
        return to_ms <= self.horizon_ms


def _lacks(stored: StoredVersions, version: ItemVersion) -> bool:
    """Return whether the keyspace lacks a version. If it has an ancestor instead, no delete explains that."""
    has_ancestor = stored.versions and stored.is_before(version.change, version.past)
    return not has_ancestor and stored.has_lost(version.change, version.past)
