"""What a sender remembers of its own writes, and the rules by which it refuses to replace the cluster's version.

The state is synced to the sidecar file before each write. A record that it does not list was therefore written by
another sender, by a clone of this machine, or by this machine before its disk was restored from an old copy.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ...limits import SENT_VERSIONS_SAVED_MAX, WRITER_TERMS_KEPT
from .database import SqliteFile
from .page_checksums import SCHEMA_COOKIE_OFFSET, FileHead, header_word
from .page_patch import PagePatch
from .raw_file_writer import sync_directory
from .sent_format import RANDOM_BITS, TERM_SHIFT
from .standby import sidecar_path
from .wal import write_all

FREE_PAGES_OFFSET, AUTO_VACUUM_OFFSET = 36, 52
LEAF_PAGE_TYPES = 0x0A, 0x0D
SECTOR_BYTES = 512


@dataclass
class SenderState:
    """The content of a sender's sidecar file. `of` names the cluster and the keyspace, as it does for a copy."""

    of: str
    term: int
    """A number that each takeover raises. Epochs of earlier terms are obsolete, including those of other senders."""
    sent: dict[int, int]
    """For the fence of each own epoch, the number of records that may have been written."""
    is_refused: bool = False
    """Whether the file was found to be empty or old. Further writes to it must not hide that."""
    saved_total: int | None = None
    """The checksum of the cluster's version that was last saved next to the file."""
    saved_names: list[str] = field(default_factory=list)

    def saved_paths(self, database: Path) -> list[Path]:
        """Return the versions that were saved next to the file, and that the operator has not removed."""
        return [path for it in self.saved_names if (path := database.with_name(it)).exists()]

    def add_saved(self, path: Path) -> None:
        """Record that a version was saved at `path`.

        If `SENT_VERSIONS_SAVED_MAX` exist already, the latest of them is deleted, to spare the application's disk.
        """
        earlier = [it for it in self.saved_paths(path) if it != path]
        if len(earlier) >= SENT_VERSIONS_SAVED_MAX:
            earlier.pop().unlink()
        self.saved_names = [it.name for it in (*earlier, path)]

    def may_replace(self, fence: int, records: int) -> bool:
        """Return whether an epoch with this many records is this sender's own, or one that it has taken over."""
        return fence >> TERM_SHIFT < self.term or records <= self.sent.get(fence, -1)

    def owns(self, fence: int) -> bool:
        return fence in self.sent and fence >> TERM_SHIFT >= self.term

    def add_epoch(self, random_bits: int, stored: set[int]) -> int:
        """Return the fence of a new epoch. Old ones are forgotten unless they are still `stored`."""
        fence = (max([self.term << TERM_SHIFT, *self.sent]) >> RANDOM_BITS) + 1 << RANDOM_BITS | random_bits
        kept = stored.union(sorted(self.sent)[-WRITER_TERMS_KEPT:])
        self.sent = {it: records for it, records in self.sent.items() if it in kept} | {fence: 0}
        return fence

    def save_count(self, database: Path, fence: int, records: int) -> None:
        """Save the number of records of an epoch that has been saved before.

        Usually only digits within one sector change. They are overwritten in place, which needs one sync and not two.
        """
        self.sent[fence] = records
        content = json.dumps(vars(self)).encode()
        with suppress(FileNotFoundError), sidecar_path(database).open("r+b", buffering=0) as file:
            saved = file.readall()
            if len(saved) == len(content) and saved[SECTOR_BYTES:] == content[SECTOR_BYTES:]:
                write_all(file.fileno(), content[:SECTOR_BYTES], 0)
                os.fsync(file.fileno())
                return
        self.save(database)

    def save(self, database: Path) -> None:
        path = sidecar_path(database)
        with (temporary := Path(f"{path}.new")).open("wb") as file:
            file.write(json.dumps(vars(self)).encode())
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
        sync_directory(path.parent)


def read_state(database: Path) -> SenderState | None:
    """Return the state of a database that has been sent, or None for any other."""
    with suppress(FileNotFoundError, ValueError, TypeError, AttributeError):
        state = SenderState(**json.loads(sidecar_path(database).read_bytes()))
        state.sent = {int(fence): int(records) for fence, records in state.sent.items()}
        return state
    return None


def successor_state(cluster_id: str, keyspace: str, head: FileHead) -> SenderState:
    """Return the state of a file that was recovered from the version `head`, and takes over from its sender."""
    return SenderState(f"{cluster_id} {keyspace}", (head.fence >> TERM_SHIFT) + 1, {}, saved_total=head.total)


def is_older(file: SqliteFile, head: FileHead) -> bool:
    """Return whether no series of transactions can have led from the version `head` to the file.

    SQLite never lowers the schema cookie. Without auto-vacuum, only VACUUM and a restore shrink a file, and both
    raise the cookie.
    """
    schema = header_word(file.first_page, SCHEMA_COOKIE_OFFSET)
    may_shrink = schema > head.schema or header_word(file.first_page, AUTO_VACUUM_OFFSET)
    return schema < head.schema or (len(file.checksums) < head.pages and not may_shrink)


def holds_less(file: SqliteFile, patch: PagePatch, head: FileHead) -> bool:
    """Return whether the file uses fewer pages than the version `head`, or as many pages for fewer rows.

    That is true of a backup from before the last insert, but also after a delete. `patch` has the differing pages.
    """
    first_page = patch.read(1) if 1 in patch.checksums else file.first_page
    used = len(file.checksums) - header_word(file.first_page, FREE_PAGES_OFFSET)
    used_before = head.pages - header_word(first_page, FREE_PAGES_OFFSET)
    if used != used_before:
        return used < used_before
    # A page that the application has changed again meanwhile cannot be read, and does not count.
    pages = ((file.read_page(it), it) for it in patch.checksums if it <= head.pages)
    return sum(_cells(page) - _cells(patch.read(it)) for page, it in pages if page) < 0


def _cells(page: bytes) -> int:
    """Return the number of entries in a leaf of a b-tree (sqlite.org/fileformat2.html, 1.6), or 0 for other pages."""
    return int.from_bytes(page[3:5]) if page[0] in LEAF_PAGE_TYPES else 0
