"""Reads the cluster's version of a SQLite file from the local node, while the writer may be changing it.

The base image (a full copy), the stored pages and the log are not read in one transaction. A result counts only if it
has the file checksum of a published version, and each further attempt reads only the stored pages and base chunks
that have changed.
"""

from contextlib import closing

from ....client import Changes, PeernodeError
from ....limits import PAGES_COMMIT_KEYS_MAX
from ....system.self_closing import SelfClosing
from .base_image import BaseImage, chunk_ranges
from .page_checksums import FileHead
from .page_patch import PagePatch
from .page_store import PageStore, page_prefix
from .transfer import ProgressListener, Transfer, ignore_progress

STALL_S = 1.0
"""How long one attempt waits for a chunk of a base image (a full copy) that is not arriving."""


class PageFetcher(SelfClosing):
    """Reads the cluster's version of a database into `patch`.

    The local file's checksums must not change meanwhile.
    """

    def __init__(
        self, page_store: PageStore, patch: PagePatch, listener: ProgressListener = ignore_progress
    ) -> None:
        self._page_store = page_store
        self._patch = patch
        self._listener = listener
        self._changes: Changes | None = None
        self._generation: int | None = None
        self._pages_loaded = 0
        self._progress = Transfer("receiving", 0, 0)
        self.base_error = ""
        """Why the last attempt could not read the base image (a full copy), if that is why it failed."""

    def close(self) -> None:
        if self._changes is not None:
            self._changes.close()

    def fetch(self, wanted: FileHead | None = None) -> FileHead | None:
        """Try once to read a version into the patch, and return its `FileHead`, or None if the pages do not match it.

        The version is `wanted`, or else the latest one on this node. If the stored full copy (base image) is replaced
        meanwhile, the attempt stays with the earlier version, so that a standby that is slower than the writer still
        advances.
        """
        self.base_error = ""
        self._listener(self._progress)
        head = wanted or self._page_store.head()
        if head is None or not head.is_whole:
            return None
        if head.generation != self._generation:
            self._start_generation(head)
        if head.generation and not self._load_base(head):
            return None
        self._load_pages(head)
        if (latest := wanted or self._page_store.head()) and latest.generation == head.generation:
            head = latest
        log = self._page_store.read_log(
            head.start, head.end, on_chunk=lambda _: self._listener(self._progress)
        )
        self._patch.load_log(log)
        self._load_pages(head)  # log chunks may have been compacted into pages meanwhile
        return head if self._page_store.confirms(self._patch, head) else None

    def _start_generation(self, head: FileHead) -> None:
        self.close()
        if not self._page_store.has_sender:
            self._changes = self._page_store.watch(page_prefix(head.generation))
        self._generation, self._pages_loaded = head.generation, 0
        self._patch.start_generation(head)

    def _load_pages(self, head: FileHead) -> None:
        if (changes := self._changes) is None:
            return
        prefix = page_prefix(head.generation)
        while (change := changes.hear(0 if changes.is_complete else 1)) or not changes.is_complete:
            digits = change.key.removeprefix(prefix) if change else b""
            if change and change.value is not None and digits.isdigit() and int(digits):
                self._patch.load_page(int(digits), change.value)
                self._pages_loaded += 1
            if not change or not self._pages_loaded % PAGES_COMMIT_KEYS_MAX:
                self._report(head, 0 if head.generation else head.pages - self._pages_loaded)

    def _load_base(self, head: FileHead) -> bool:
        if (base := self._page_store.base(head)) is None:
            return False
        ranges = enumerate(chunk_ranges(head.base_pages, head.page_bytes))
        missing = {
            at: numbers for at, numbers in ranges if not self._patch.reuse_chunk(numbers, base.totals[at])
        }
        try:
            if missing:
                self._read_chunks(head, base, missing)
        except PeernodeError as error:
            # An image that was replaced may have been collected.
            if self._page_store.base(head) is not None:
                if error.code not in ("unavailable", "overloaded", "storage_full"):
                    raise
                self.base_error = self._page_store.blobs().state(base.ref).error or error.message
            return False
        return True

    def _read_chunks(self, head: FileHead, base: BaseImage, missing: dict[int, range]) -> None:
        remaining = sum(map(len, missing.values()))
        self._report(head, remaining)
        self._patch.check_space(remaining * head.page_bytes)
        blobs = self._page_store.blobs(STALL_S)
        chunks = blobs.chunks(base.ref)
        with closing(
            blobs.read(base.ref, [chunk for at, chunk in enumerate(chunks) if at in missing])
        ) as contents:
            for numbers, content in zip(missing.values(), contents, strict=False):
                self._patch.load_chunk(numbers, content)
                remaining -= len(numbers)
                self._report(head, remaining)
                self._patch.check_space(remaining * head.page_bytes)  # the daemon may be filling the disk too

    def _report(self, head: FileHead, pages_remaining: int) -> None:
        remaining = max(0, min(pages_remaining, head.pages))
        self._progress = Transfer(
            "receiving", (head.pages - remaining) * head.page_bytes, remaining * head.page_bytes
        )
        self._listener(self._progress)
