"""Reads the journal after a crash, and tells a torn tail from corruption.

A record is synced before the next one is written. Invalid bytes after the last valid record are therefore a *torn
tail*: a commit that was interrupted, and never acknowledged. A valid record that follows a missing one proves that
an acknowledged commit is lost. Later commits depend on it, so only those before the gap are replayed.

A corrupt last record looks like a torn tail. The commit counter reveals that loss (rollback_detection.py).

After a gap, the journal's files are saved as `*.damaged`. Commits without a commit counter are reported as a
possible loss. If the disk has too little space for the replay, the node serves reads, including the journaled rows,
until there is space.
"""

import sqlite3
from pathlib import Path

from peernode.protocol.replica.store import CorruptRow

from ..changes import Changes
from ..schema import has_valid_checksum
from .files import journal_paths
from .records import Record, decode_into, find_records

COMMITS_META_KEY = "commits"
"""The number of the last commit that the database contains."""
JOURNAL_ID_META_KEY = "journal"
"""The id of the records that continue the database."""


class Recovery:
    """What the journal of `database` adds to the rows that `connection` reads. Raises `CorruptRow`.

    Only records with the database's journal id are replayed. `may_lack_id` accepts any id if the database has none,
    for a rebuild that has lost metadata.
    """

    def __init__(self, connection: sqlite3.Connection, database: Path, *, may_lack_id: bool = False) -> None:
        journal_id = _read_meta(connection, JOURNAL_ID_META_KEY)
        stored = int.from_bytes(_read_meta(connection, COMMITS_META_KEY) or b"")
        self.has_invalid_tail = False
        found = [record for path in journal_paths(database) for record in self._read(path, journal_id)]
        accepts_any = may_lack_id and journal_id is None
        records = {
            record.number: record for record in found if accepts_any or record.journal_id == journal_id
        }
        if not stored:  # a rebuild has lost the number; replaying commits that the database has is harmless
            stored = (
                min(
                    (record.number for record in records.values() if record.journal_id == journal_id),
                    default=1,
                )
                - 1
            )
        self.changes = Changes()
        self.last_commit = stored
        """The number of the last commit that is recovered."""
        while record := records.get(self.last_commit + 1):
            decode_into(self.changes, record)
            self.last_commit += 1
        self.replayed_count = self.last_commit - stored
        self.last_seen_commit = max([stored, *(record.number for record in found)])
        """The highest commit number in the database and in the valid records."""

    @property
    def has_gap(self) -> bool:
        """Whether a record is corrupt, or the database lacks commits that precede the journal."""
        return self.last_seen_commit > self.last_commit

    def _read(self, path: Path, journal_id: bytes | None) -> list[Record]:
        content = path.read_bytes() if path.exists() else b""
        records = list(find_records(content, journal_id))
        self.has_invalid_tail |= bool(content[records[-1].end if records else 0 :].strip(b"\0"))
        return records


def _read_meta(connection: sqlite3.Connection, name: str) -> bytes | None:
    for row in connection.execute(
        "SELECT checksum, name, value FROM mark WHERE name = ?", (name,)
    ).fetchall():
        if not has_valid_checksum(row):
            raise CorruptRow(f"the database row {name!r} fails its checksum")
        return bytes(row[2])
    return None
