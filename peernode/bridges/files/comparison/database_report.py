"""The part of a bridge's status report that concerns the SQLite databases in its directory."""

from collections.abc import Iterable
from itertools import starmap
from typing import Any

from ....limits import REPORTED_NAMES_MAX
from ...version_store import VersionStore
from ..ignore.rules import IgnoreRules
from ..path_versions import ABSENT, body_of, display_path, parents_of, resolve_siblings
from ..state_db import StateDb, path_checksum


class DatabaseReport:
    """Lists the databases that are managed or in use, and keeps skipped files from making directories differ.

    The cluster may have a copy of a database from before it was managed. Each bridge has then stopped at another
    version of it, or still follows it. All of them therefore count the cluster's current version in their checksum.
    """

    def __init__(self, rules: IgnoreRules, state_db: StateDb, store: VersionStore) -> None:
        self._rules = rules
        self._state_db = state_db
        self._store = store
        self._changes: dict[bytes, bytes] = {}
        """For each skipped database file, the id of the cluster's version, which is empty for a delete."""

    def invalidate(self, path: bytes) -> None:
        """Take note that the cluster's version of `path` has changed."""
        self._changes.pop(path, None)

    def fields(self, in_use: set[bytes]) -> dict[str, Any]:
        """Return the fields of the report. `in_use` has the databases that could not be merged for that reason."""
        names = [display_path(path) for path in sorted(in_use)[:REPORTED_NAMES_MAX]]
        return {"databases": self._rules.databases.managed(), "databases_in_use": names}

    def checksum(self, stored_keys: set[bytes]) -> int:
        """Return `StateDb.checksum`, but with the cluster's versions of the skipped paths. Raises PeernodeError."""
        changes = self._skipped_changes(stored_keys)
        recorded = sum(path_checksum(path, self._state_db.get(path).present_change) for path in changes)
        return self._state_db.checksum - recorded + sum(starmap(path_checksum, changes.items()))

    def subtotals(self, stored_keys: set[bytes], subdirectories: Iterable[bytes]) -> dict[bytes, int]:
        """Return the checksum that a complete copy of each subdirectory must have, in one pass over the paths."""
        totals, skipped = dict.fromkeys(subdirectories, 0), self._skipped_changes(stored_keys)
        recorded = {path: record.present_change for path, record in self._state_db.records.items()}
        for path, change in (recorded | skipped).items():
            for parent in totals.keys() & parents_of(path):
                totals[parent] += path_checksum(path[len(parent) + 1 :], change)
        return totals

    def _skipped_changes(self, stored_keys: set[bytes]) -> dict[bytes, bytes]:
        paths = self._rules.databases.skipped & stored_keys
        for path, stored in self._store.read(paths - self._changes.keys()).items():
            winner = resolve_siblings(stored)[0] if stored.versions else None
            self._changes[path] = winner.change if winner and body_of(winner).kind != ABSENT else b""
        return {path: self._changes[path] for path in paths}


def database_notes(directory: dict[str, Any]) -> list[str]:
    """Return the lines about databases for `files status`."""
    node = directory["node"]
    return [f"left to `sql keep` or `sql sync` on {node}: {name}" for name in directory.get("databases", ())]
