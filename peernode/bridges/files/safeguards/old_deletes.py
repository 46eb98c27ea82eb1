"""Bounds what `peernode files` remembers about deleted paths (see bridges/forgotten_deletes.py).

Old delete records are removed (*forgotten*), and a *horizon* stores the time of the newest forgotten one. Each
existing or granted subdirectory also gets a horizon for the paths below it. A leaf that receives only that
subdirectory therefore needs no key outside it, and does not learn when other files were deleted.

A file that the cluster lacks and that is older than the horizon may be a deleted file that a backup has brought back.
It is skipped if its directory appears to be restored from a backup (restore_detection.py). A directory also counts as
restored if it has received only such files, and its own time was set back to before the horizon. A file whose
conflicting version was created independently and much later is skipped too, because it may have been deleted in
between. A machine whose daemon is in sync with all members resolves that conflict, and so does one that has the only
newer file.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

from ....client import Client, Conflict, NotFound
from ....client.calls.requests import local_decision
from ....limits import BRIDGE_BATCH_KEYS_MAX
from ...forgotten_deletes import HORIZON_KEY, ForgottenDeletes, KnownVersion, horizon_ms_of, new_horizon
from ...replica_freshness import has_all_writes, is_half_synced
from ...version_store import VersionStore, VersionWrite
from ...versions import StoredVersions
from ..large.large_format import (
    file_version_store,
    pack_file_version,
    pack_without_owner,
    unpack_file_version,
)
from ..path_versions import ABSENT, DIRECTORY, PathRecord, PathState, body_of, is_valid_body, parents_of
from ..root_mode import MODE_SUFFIX
from ..state_db import StateDb

MAYBE_RECREATED = (
    "it may have been deleted and created again while this node was away; a machine with the newer file settles "
    "that, as does this one when it is in sync with all members"
)


class DirectoryStore(VersionStore):
    """The versions of a directory's paths, with a stand-in for each forgotten delete of a recorded version."""

    granted_prefix = ""

    def __init__(
        self,
        node: Client,
        keyspace: str,
        name: str,
        state_db: StateDb,
        *,
        is_read_only: bool,
        is_on_leaf: bool = False,
        prefix: bytes = b"",
        granted_subdirectories: Callable[[], set[bytes]] = set,
    ) -> None:
        pack = pack_without_owner if is_on_leaf else pack_file_version
        super().__init__(node, keyspace, is_valid_body, pack, unpack_file_version, prefix)
        self.is_on_leaf, self._granted_subdirectories = is_on_leaf, granted_subdirectories
        self._name = name
        self._state_db = state_db
        self._is_read_only = is_read_only
        self.plain = file_version_store(node, keyspace, prefix)
        self.forgotten = ForgottenDeletes(node, keyspace, self.plain, PathState())
        self._horizons = VersionStore(node, keyspace, lambda body: body is None)
        self._selected: list[bytes] = []
        self.next_s = 0.0
        """The monotonic time at which `forget_old_deletes` next has work."""

    def read(self, keys: Iterable[bytes]) -> dict[bytes, StoredVersions]:
        stored = super().read(keys)
        records = {path: self._state_db.get(path) for path in stored}
        known = {
            path: version
            for path, record in records.items()
            if (version := lost_incoming(record, stored[path]) or known_version(record))
        }
        unknown = [
            path
            for path, record in records.items()
            if path not in known and (record.distrust or record.outgoing)
        ]
        stored = self.forgotten.complete(stored, known, unknown)
        doubtful = [] if self._is_read_only else self._doubtful_conflicts(stored)
        return stored | {path: stored[path]._replace(doubt=MAYBE_RECREATED) for path in doubtful}

    def _doubtful_conflicts(self, stored: dict[bytes, StoredVersions]) -> list[bytes]:
        """Return the paths whose conflict copy could be a deleted file, because this daemon has missed the delete.

        A machine that has written or applied the newer file has seen any such delete, so it resolves the conflict.
        """
        paths = [
            path
            for path, stored_versions in stored.items()
            if not stored_versions.doubt
            and self.forgotten.recreated_roots(stored_versions) - self._own_roots(path, stored_versions)
        ]
        if not (paths and has_all_writes(self._node)):
            return paths
        return [
            path
            for path, stored_versions in super().read(paths).items()
            if stored_versions.context != stored[path].context
        ]

    def _own_roots(self, path: bytes, stored: StoredVersions) -> set[bytes]:
        seen = self._state_db.get(path).seen_changes
        return {
            version.history.root
            for version in stored.versions
            if version.node == self._name or version.change in seen
        }

    def is_half_synced(self) -> bool:
        return is_half_synced(self._node, self._keyspace)

    def forget_old_deletes(self, now_s: float) -> list[bytes]:
        """Remove a batch of old deletes from the keyspace and from the state, if due. Return their paths."""
        if now_s < self.next_s:
            return []
        if not self._selected:
            times = (
                (version.stored_ms, path) for path, version in self._deletes(self._state_db.records).items()
            )
            self._selected = self.forgotten.select(times, is_read_only=self._is_read_only)
        deletes = self._deletes(self._selected[-BRIDGE_BATCH_KEYS_MAX:])
        if deletes and self.forgotten.may_remove:
            self._update_subdirectory_horizons(deletes)
        paths = self.forgotten.forget(deletes)
        del self._selected[-BRIDGE_BATCH_KEYS_MAX:]
        self._state_db.forget(paths)
        self.next_s = now_s if self._selected else now_s + self.forgotten.interval_s
        return paths

    def _update_subdirectory_horizons(self, deletes: dict[bytes, KnownVersion]) -> None:
        """Advance the time of the newest forgotten delete (the horizon) in each subdirectory above these deletes.

        The horizons and modes of the deleted paths themselves are removed.
        """
        times_ms: dict[bytes, int] = {}
        granted = self._granted_subdirectories()
        removed = deletes.keys() - granted
        for path, known in deletes.items():
            for parent in parents_of(path):
                if parent in granted or self._state_db.get(parent).local.kind == DIRECTORY:
                    times_ms[parent] = max(times_ms.get(parent, 0), known.stored_ms)
        keys = {path + b"/" + HORIZON_KEY: path for path in (*times_ms, *removed)}
        keys |= {path + MODE_SUFFIX: path for path in removed}
        contexts = self._horizons.write(
            VersionWrite(
                key, new_horizon(max(horizon_ms_of(stored), times_ms.get(keys[key], 0))), stored.context
            )
            for key, stored in self._horizons.read(keys).items()
            if stored.context or keys[key] in times_ms
        )
        decide = local_decision(self._node.info())
        for key, context in contexts.items():
            if keys[key] in removed:  # the write has merged any siblings, which a delete cannot
                with suppress(Conflict, NotFound):
                    self._node.call(
                        "kv.delete", key=key, keyspace=self._keyspace, if_version=context, decide=decide
                    )

    def _deletes(self, paths: Iterable[bytes]) -> dict[bytes, KnownVersion]:
        records = ((path, self._state_db.get(path)) for path in paths)
        return {
            path: known
            for path, record in records
            if record.local.kind == ABSENT
            and (known := known_version(record))
            and known.is_delete
            and not (record.outgoing or record.incoming)
        }


def known_version(record: PathRecord) -> KnownVersion | None:
    version = record.version
    return KnownVersion(version, record.context, body_of(version).kind == ABSENT) if version else None


def lost_incoming(record: PathRecord, stored: StoredVersions) -> KnownVersion | None:
    """Return the version that an interrupted write may have put in the directory, if the keyspace now lacks it."""
    incoming = record.incoming
    if not (incoming and record.incoming_context and stored.has_lost(incoming.change, incoming.past)):
        return None
    is_delete = body_of(incoming).kind == ABSENT == record.local.kind
    return KnownVersion(incoming, record.incoming_context, is_delete, record.seen_changes[:1])
