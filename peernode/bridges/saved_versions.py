"""The versions of files and rows in a backup, and the new versions with which they return. This module does no I/O.

A bridge that finds an old version in its keyspace concludes that the daemon has lost data, and sends its own version
again. Saved content therefore returns only as a new version, which bridges of all releases see as an ordinary edit.
"""

import os
from typing import NamedTuple

from .files import path_versions
from .files.large.large_format import unpack_file_version
from .files.root_mode import MODE_SUFFIX
from .forgotten_deletes import HORIZON_KEY
from .sql_sync import row_versions
from .versions import ID_BYTES, ItemVersion, StoredVersions, nearest_ancestors, unpack_version


class SavedVersion(NamedTuple):
    """A version of a row of `table`, or of a path if `table` is empty."""

    key: bytes
    version: ItemVersion
    table: str = ""

    @property
    def horizon_key(self) -> bytes:
        return HORIZON_KEY + (b"/" + self.table.encode() if self.table else b"")

    @property
    def is_delete(self) -> bool:
        return not self.version.body[0]

    @property
    def is_directory(self) -> bool:
        return bool(self.version.body[0] == path_versions.DIRECTORY)

    def current(self, stored: StoredVersions) -> SavedVersion | None:
        """Return the version that the bridges show for this key, or None if the keyspace has none."""
        if not stored.versions:
            return None
        model = row_versions if self.table else path_versions
        return self._replace(version=model.resolve_siblings(stored)[0])

    def has_content_of(self, other: SavedVersion) -> bool:
        """Return whether the two differ at most in a modification time, or in columns that only `other` has."""
        if self.is_delete or other.is_delete:
            return self.is_delete == other.is_delete
        if self.table:
            return not row_versions.differences(self.version.body[0], other.version.body[0])
        return path_versions.body_of(self.version).summary == path_versions.body_of(other.version).summary

    def as_successor(self, stored: StoredVersions, node: str, now_ms: int) -> ItemVersion:
        """Return a new version with this content, which supersedes `stored` and no concurrent edit.

        If the key is absent, the history of its forgotten delete is unknown. The new version then has ancestors but
        no version vector, so no bridge can conclude that it lacks the version which that bridge still has.
        """
        parents = (*stored.versions, self.version)
        past = nearest_ancestors(
            (version.change for version in parents), *(version.past for version in parents)
        )
        body = self._row_body(stored) if self.table else self._path_body(now_ms)
        version = ItemVersion(os.urandom(ID_BYTES), past, now_ms, node, body)
        return version.as_edit_of(f"restore on {node}", *stored.versions, now_ms=now_ms)

    def _path_body(self, now_ms: int) -> path_versions.PathState:
        body = path_versions.body_of(self.version)
        return body._replace(modified_ns=now_ms * 10**6) if body.kind == path_versions.FILE else body

    def _row_body(self, stored: StoredVersions) -> row_versions.RowBody:
        """Return the saved row, with today's conflict policy and the columns that were added since."""
        saved = row_versions.body_of(self.version)
        if not stored.versions:
            return saved._replace(resolves=())
        winner, losers, is_open = row_versions.resolve_siblings(stored)
        row, policy, _ = row_versions.body_of(winner)
        resolves = tuple(version.change for version in (winner, *losers) if is_open)
        return row_versions.RowBody((row or {}) | (saved.row or {}), policy, resolves)


def parse_saved(key: bytes, value: bytes) -> SavedVersion | None:
    """Decode a key of a `manual` keyspace. Return None unless it holds a version of a file or row."""
    if path_versions.is_safe_path(key) and (version := unpack_file_version(value)):
        return SavedVersion(key, version)
    version = unpack_version(value)
    if version and row_versions.is_valid_body(version.body) and (row := row_versions.decode_store_key(key)):
        return SavedVersion(key, version, row[0])
    return None


def is_horizon(key: bytes, value: bytes) -> bool:
    """Return whether a key holds a bridge's horizon, or the mode of its directory, which a restore treats alike."""
    is_own = key.startswith(HORIZON_KEY) or (b"/" + key).endswith((b"/" + HORIZON_KEY, MODE_SUFFIX))
    return is_own and unpack_version(value) is not None


def winning_value(key: bytes, values: list[bytes]) -> bytes | None:
    """Return the one of several concurrent values that the bridges would choose, or None if no bridge wrote them."""
    parsed = [version for value in values if (version := parse_saved(key, value))]
    if len(parsed) < len(values) or len({version.table for version in parsed}) != 1:
        return None
    winner = parsed[0].current(StoredVersions(tuple(version.version for version in parsed)))
    return winner.version.packed if winner else None
