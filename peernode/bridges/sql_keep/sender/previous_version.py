"""Keeps the version that a sender's file had before the latest changes that no sender has watched.

At first that costs no page, because the version is in the stored log. Before a new base image replaces that log, the
pages that differ from the image are copied to a file. The version is thus always some stored version, its *anchor*,
overlaid with that file.
"""

import json
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from ....client import Client, NotFound
from ....migrations.sender_state import remove_previous_database
from ....system.atomic_files import replace_file, sync_directory
from ....system.descriptors import sync_file
from ..copies.recovery import write_database
from ..passive.spool import check_room
from ..shared.page_checksums import WORD, FileHead, PageChecksums
from ..shared.page_collections import PageSet
from ..shared.sender_state import SenderFiles
from ..shared.transfer import ProgressListener
from .stored_versions import StoredVersions, unless_full


class Kept(NamedTuple):
    """The description of the previous version, of which the file of pages has `page_count`.

    `anchors` has file checksums. There are two, because a new base image is listed before it is stored.
    """

    head: FileHead
    anchors: list[int]
    page_count: int


class PreviousVersion:
    """The previous version in the `directory` of a sender. Methods raise OSError and PeernodeError."""

    def __init__(self, directory: Path, versions: StoredVersions) -> None:
        self._path, self._pages_path = directory / "previous", directory / "previous.pages"
        self._versions = versions

    def keep(self, head: FileHead) -> None:
        """Make the stored version `head` the previous one."""
        self._save(Kept(head, [head.total], 0))
        self._pages_path.unlink(missing_ok=True)
        remove_previous_database(self._path.parent)

    def rebase(self, image: PageChecksums) -> bool:
        """Copy the pages that a new base image with these checksums lacks. Return False if that is impossible."""
        if (kept := self._load()) is None:
            return True
        with unless_full(), self._versions.fetched_by_total(kept.anchors, image) as found:
            if found is not None:
                anchor, patch = found
                held = PageSet(number for number, _ in self._pages(kept))
                count = min(anchor.pages, kept.head.pages)
                numbers = PageSet(
                    number for number in patch.checksums if number <= count and number not in held
                )
                check_room(self._path.parent, len(numbers) * kept.head.page_bytes, "keeping a version")
                self._pages_path.touch(0o600)
                with self._pages_path.open("r+b") as file:
                    file.seek(kept.page_count * (WORD.size + kept.head.page_bytes))
                    file.writelines(WORD.pack(number) + patch.read(number) for number in numbers)
                    file.flush()
                    sync_file(file.fileno())
                self._save(Kept(kept.head, [anchor.total, image.total], kept.page_count + len(numbers)))
                return True
        self._path.unlink()
        self._pages_path.unlink(missing_ok=True)
        return False

    def write(self, target: Path, listener: ProgressListener) -> FileHead:
        """Write the previous version to a new database, and return its description. Raises NotFound."""
        hint = "use the node, the Unix user and the PEERNODE_HOME of the sender, or --before on a copy"
        if (kept := self._load()) is None:
            raise NotFound(f"there is no previous version in {self._path.parent}", hint=hint)
        with self._versions.fetched_by_total(kept.anchors, PageChecksums()) as found:
            if found is None:
                raise NotFound("this node lacks pages of the previous version", hint=hint)
            held = PageSet(number for number, _ in self._pages(kept))
            others = (number for number in range(1, kept.head.pages + 1) if number not in held)
            pages = chain(self._pages(kept), ((number, found[1].read(number)) for number in others))
            write_database(target, kept.head, pages, listener)
        return kept.head

    def _pages(self, kept: Kept) -> Iterator[tuple[int, bytes]]:
        with suppress(FileNotFoundError), self._pages_path.open("rb") as file:
            for _ in range(kept.page_count):
                if number := int.from_bytes(file.read(WORD.size)):
                    yield number, file.read(kept.head.page_bytes)

    def _load(self) -> Kept | None:
        with suppress(FileNotFoundError, ValueError, TypeError):
            head, anchors, page_count = json.loads(self._path.read_bytes())
            return Kept(FileHead(*head), anchors, page_count)
        return None

    def _save(self, kept: Kept) -> None:
        with replace_file(self._path, self._path.with_suffix(".new")) as file:
            file.write(json.dumps(kept).encode())
        sync_directory(self._path.parent)


def write_previous(node: Client, database: Path, target: Path, listener: ProgressListener) -> FileHead:
    """Write the previous version of a sender's `database` to the new file `target`. Raises as `write` does."""
    files = SenderFiles(database)
    keyspace = state.of.partition(" ")[2] if (state := files.load()) else ""
    with tempfile.TemporaryDirectory(prefix=f"{target.name}-", dir=target.parent) as spool:
        versions = StoredVersions(node, keyspace, Path(spool, "version"), listener)
        return PreviousVersion(files.directory, versions).write(target, listener)
