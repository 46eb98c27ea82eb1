"""Reads the cluster's versions for `sql keep --send-only`, to compare them with its file or to save them."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path

from ....client import Client
from ...history_space import NO_SPACE
from ..copies.recovery import ordinary_header
from ..passive.spool import SparingPatch, check_room
from ..shared.page_checksums import FileHead, PageChecksums
from ..shared.page_collections import PageSet
from ..shared.page_fetcher import PageFetcher
from ..shared.page_patch import PagePatch
from ..shared.sent_format import unpack_record, with_commit
from ..shared.sent_store import Edition, SentStore
from ..shared.transfer import ProgressListener


class EditionStore(SentStore):
    """A view of a sender's keyspace with only one full copy and its log, to read a version that is not current."""

    def __init__(self, node: Client, keyspace: str, edition: Edition) -> None:
        super().__init__(node, keyspace)
        self._editions = [edition]

    def editions(self) -> list[Edition]:
        return self._editions


class StoredVersions:
    """Reads the versions in the `keyspace` of a sender. The names of temporary files begin with the path `prefix`."""

    def __init__(self, node: Client, keyspace: str, prefix: Path, listener: ProgressListener) -> None:
        self._node = node
        self._keyspace = keyspace
        self._prefix = prefix
        self._listener = listener

    def differing_pages(self, store: SentStore, head: FileHead, local: PageChecksums) -> PageSet | None:
        """Return the numbers of the pages in which the version `head` differs from the checksums `local`.

        Returns None if this node cannot supply that version. Nothing is written to the disk.
        """
        with PagePatch(local, self._prefix, is_dry_run=True, trusts_local=True) as patch:
            return PageSet(patch.checksums) if self._fetch(store, head, patch) else None

    @contextmanager
    def fetched_by_total(
        self, totals: list[int], local: PageChecksums
    ) -> Iterator[tuple[FileHead, PagePatch] | None]:
        """Yield a stored version with one of these checksums, and its pages that differ from `local`, or None."""
        store = SentStore(self._node, self._keyspace)
        for edition in filter(store.has_image, store.editions()):
            records = map(unpack_record, store.values(edition, 0, edition.records))
            commits = chain([edition.image.commit], (record and record.commit for record in records))
            heads = (with_commit(edition.head, commit, end) for end, commit in enumerate(commits) if commit)
            head = next((head for head in heads if head.total in totals), None)
            with SparingPatch(local, self._prefix) as patch:
                if head and self._fetch(EditionStore(self._node, self._keyspace, edition), head, patch):
                    yield head, patch
                    return
        yield None

    @contextmanager
    def written(self, edition: Edition) -> Iterator[Path | None]:
        """Yield a temporary database with the last version in `edition`, which the caller may rename.

        Yields None if this node cannot supply that version, or has no room.
        """
        path, head = Path(f"{self._prefix}-saved"), edition.head
        with unless_full(), SparingPatch(PageChecksums(), self._prefix) as patch:
            check_room(path.parent, head.pages * head.page_bytes, "saving a version")
            if self._fetch(EditionStore(self._node, self._keyspace, edition), head, patch):
                patch.check_space(max(0, head.pages - head.base_pages) * head.page_bytes)
                patch.install(path, ordinary_header(patch.read(1), head), head.pages, lambda _: None)
        try:
            yield path if path.exists() else None
        finally:
            path.unlink(missing_ok=True)

    def _fetch(self, store: SentStore, head: FileHead, patch: PagePatch) -> bool:
        with PageFetcher(store, patch, self._listener) as fetcher:
            return fetcher.fetch(head) is not None


@contextmanager
def unless_full() -> Iterator[None]:
    """Suppress an OSError from the block if it means that the disk is full or a quota is exceeded."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
