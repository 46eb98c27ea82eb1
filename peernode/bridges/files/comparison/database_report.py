"""The part of a bridge's status report that concerns the SQLite databases in its directory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from zlib import crc32

from ...version_store import VersionStore
from ..ignore.databases import in_use_warning
from ..ignore.rules import IgnoreRules
from ..path_versions import ABSENT, body_of, display_path, resolve_siblings
from ..state_db import StateDb


class DatabaseReport:
    """Lists managed databases, warns about others, and keeps the former from making directories differ.

    The cluster may have a copy of a database from before it was managed. Each bridge has then stopped at another
    version of it, or still follows it. All of them therefore count the cluster's current version in their checksum.
    """

    def __init__(
        self, rules: IgnoreRules, state_db: StateDb, store: VersionStore, log: Callable[[str], None]
    ) -> None:
        self._rules, self._state_db, self._store, self._log = rules, state_db, store, log
        self._checksums: dict[bytes, int] = {}
        """The checksum of the cluster's version of each skipped path."""
        self._warned: list[str] = []

    def invalidate(self, path: bytes) -> None:
        """Take note that the cluster's version of `path` has changed."""
        self._checksums.pop(path, None)

    def fields(self) -> dict[str, Any]:
        """Return the fields of the report, and log new warnings."""
        databases = self._rules.databases
        in_use = sorted(
            display_path(it) for it in databases.in_use() if not self._rules.is_ignored(it, False)
        )
        for name in in_use:
            if name not in self._warned:
                self._log(in_use_warning(name))
        self._warned = in_use
        return {"databases": databases.managed(), "databases_in_use": in_use}

    def checksum(self, stored_keys: set[bytes]) -> int:
        """Return `StateDb.checksum`, but with the cluster's versions of the skipped paths. Raises PeernodeError."""
        paths = self._rules.databases.skipped & stored_keys
        for path, stored in self._store.read(paths - self._checksums.keys()).items():
            winner = resolve_siblings(stored)[0] if stored.versions else None
            exists = winner and body_of(winner).kind != ABSENT
            self._checksums[path] = crc32(path + winner.change) if winner and exists else 0
        records = ((path, self._state_db.get(path)) for path in paths)
        recorded = sum(
            crc32(path + it.version.change)
            for path, it in records
            if it.version and it.local.kind != ABSENT and not it.is_leftover
        )
        return self._state_db.checksum - recorded + sum(self._checksums[it] for it in paths)


def database_notes(directory: dict[str, Any]) -> list[str]:
    """Return the lines about databases for `files status`. Reports of version 0.3 lack the fields."""
    node = directory["node"]
    return [
        *(f"left to `sql keep` or `sql sync` on {node}: {it}" for it in directory.get("databases", ())),
        *(f"warning on {node}: {in_use_warning(it)}" for it in directory.get("databases_in_use", ())),
    ]
