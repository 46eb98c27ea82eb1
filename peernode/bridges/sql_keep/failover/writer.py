"""The writer role of `sql keep`: publishes the pages that the application commits, under a fencing token.

Changes go to the page log, or into a new base image (a full copy) if that is cheaper. An outdated image is also
renewed between commits, while publishing continues. Its chunks then come from different versions of the file. That is
correct because compaction pauses meanwhile, so the log has the latest content of every page in which those versions
differ.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import islice

from ....client import Conflict
from ....limits import PAGES_COMMIT_KEYS_MAX
from ...main_loop import Bridge
from ..copies.standby import LocalCopy
from ..shared.base_image import CHECKSUM_BYTES, BaseImage
from ..shared.file_permissions import owner_of
from ..shared.image_upload import uploaded_image
from ..shared.page_checksums import SCHEMA_COOKIE_OFFSET, FileHead, PageReader, header_word
from ..shared.page_store import BASE_KEY, PageStore, as_log, as_pages, chunks_of, log_size_ratio, size_of
from ..shared.transfer import ProgressListener, Transfer, TransferCancelled, with_progress
from .base_policy import BasePolicy

MAINTENANCE_INTERVAL_S = 5.0
"""How often the writer looks for obsolete keys, and checks whether to renew or drop its full copy (base image)."""
MAINTENANCE_RETRY_S = 60.0
"""The delay after a failed attempt to renew or drop the stored full copy of the file (its base image)."""
LOG_SIZE_RATIO_MAX = 16
"""When the page log reaches this multiple of its target size, publishing waits for compaction.

For a large file, that is twice the file's size.
"""


class PageShipper:
    """Publishes the changes to a local file that matches the cluster's version `head` or is ahead of it.

    Methods raise Conflict once another node has become the writer. After any other error they may be retried.
    """

    def __init__(
        self, bridge: Bridge, local: LocalCopy, page_store: PageStore, head: FileHead | None, fence: int
    ) -> None:
        self._bridge = bridge
        self._local = local
        self._file = local.file
        self._page_store = page_store
        total = self._file.checksums.total
        initial_head = FileHead(
            fence, bridge.name, self._file.page_bytes, self._file.mode, total=total, first_total=total
        )
        self.head = self._claim(head, (head or initial_head).claimed_by(fence, bridge.name))
        self._is_in_doubt = False
        self._attempted_head = local.published_head = self.head
        self._owner: tuple[int, int, int] | None = None
        self._policy = BasePolicy(bridge, self._file, page_store)
        self._swept_claims = 0
        """The value of `head.claims` when the last search for obsolete keys began, or 0 if another is needed."""
        self._obsolete: Iterator[bytes] = iter(())
        self._maintenance_due_s = time.monotonic() + MAINTENANCE_INTERVAL_S
        if not self.head.is_whole:
            self._file.changed.update(range(1, len(self._file.checksums) + 1))

    def step(self) -> bool:
        """Publish changed pages and do one step of compaction. Return whether there was any work."""
        if self._is_in_doubt:
            self._resolve_in_doubt()
        before, self._is_in_doubt = self.head, True
        self._publish_owner()
        if (self._file.has_changed or self._file.changed) and log_size_ratio(before) < LOG_SIZE_RATIO_MAX:
            with suppress(TransferCancelled), self._file.verified_snapshot() as read:
                self._publish(read, as_base=self._policy.suits_changes(before))
        if self.head.is_whole:
            self.head = self._page_store.compact(self.head)
        self._is_in_doubt, self._local.published_head = False, self.head
        return self.head != before

    def maintain(self, may_continue: Callable[[], bool]) -> None:
        """After a successful `step`, delete obsolete keys, or renew or drop the stored full copy, if that is due.

        This can take long. It keeps publishing changes, and gives up when `may_continue` returns False.
        """
        if not self.head.is_whole or time.monotonic() < self._maintenance_due_s:
            return
        if self._delete_obsolete():
            return
        delay_s, self._is_in_doubt = MAINTENANCE_RETRY_S, True
        try:
            with suppress(TransferCancelled):
                if self._policy.should_drop(self.head):
                    self._drop_base(may_continue)
                elif self._policy.should_renew(self.head):
                    self._renew_base(may_continue)
            delay_s, self._is_in_doubt = MAINTENANCE_INTERVAL_S, False
        finally:
            self._maintenance_due_s = time.monotonic() + delay_s

    def compact_backlog(self) -> None:
        """Compact the page log until it is short enough for the next `step` to publish."""
        while log_size_ratio(self.head) >= LOG_SIZE_RATIO_MAX:
            self.step()

    def _publish_owner(self) -> None:
        status = self._file.status
        if (ownership := (status.st_uid, status.st_gid, status.st_mode)) != self._owner:
            if (owner := owner_of(status)) != self._page_store.owner(quorum=True):
                self._page_store.set_owner(self.head, owner)
            self._owner = ownership

    def _publish(self, read: PageReader, *, as_base: bool) -> None:
        """Make the current snapshot the cluster's version, unless it is that already."""
        file, head = self._file, self.head
        if head.is_whole and file.checksums.total == head.total:
            file.changed.clear()
            return
        after = head._replace(
            pages=len(file.checksums),
            page_bytes=file.page_bytes,
            total=file.checksums.total,
            schema=header_word(file.first_page, SCHEMA_COOKIE_OFFSET),
            is_whole=True,
            at_ms=self._bridge.clock.now_ms(),
        )
        after = self._publish_base(read, after) if as_base else self._publish_pages(read, after)
        self.head = self._local.published_head = after
        self._local.at_ms = after.at_ms
        self._local.record_snapshots(after.snapshot)
        file.changed.clear()
        if self._local.superseded_path is not None:
            self._bridge.log(
                f"the local changes to {file.path.name} are now replicated; "
                f"the cluster's previous version is in {self._local.superseded_path}"
            )
            self._local.superseded_path = None

    def _publish_pages(self, read: PageReader, after: FileHead) -> FileHead:
        """Append the changed pages to the page log, and commit the new `FileHead` with the last chunk.

        The initial upload writes directly to the page keys, because there is no earlier version to corrupt.
        """
        changed, head = self._file.changed, self.head
        numbers = with_progress(changed, len(changed), after.page_bytes, "sending", self._report)
        for chunk, is_last in chunks_of(numbers, read):
            if head.is_whole:
                writes = as_log(after.end, chunk)
                after = after._replace(end=after.end + 1, log_bytes=after.log_bytes + size_of(chunk))
            else:
                writes, after = as_pages(chunk), after._replace(stored_pages=after.pages)
            if is_last:
                self._commit(after, writes)
            else:
                self._page_store.commit(head, None, writes)
                if not head.is_whole:
                    changed.difference_update(chunk)
        return after

    def _publish_base(self, read: PageReader, after: FileHead) -> FileHead:
        """Commit the snapshot as a full copy (base image) with an empty log.

        One log position is skipped, so that no standby tries to reach this version by replaying the log.
        """
        with self._uploaded(lambda: nullcontext(read), self._report) as base:
            after = with_base(after, base)._replace(start=after.end + 1, end=after.end + 1, log_bytes=0)
            self._commit(after, {BASE_KEY: base.packed})
        return after

    def _report(self, transfer: Transfer) -> None:
        if self._bridge.is_stopped and not self.head.is_whole:
            raise TransferCancelled
        self._file.on_progress(transfer)

    def _commit(self, after: FileHead, writes: dict[bytes, bytes | None]) -> None:
        self._attempted_head = after
        self._local.record_snapshots(self.head.snapshot, after.snapshot)
        self._page_store.commit(self.head, after, writes)

    def _delete_obsolete(self) -> bool:
        """Delete one batch of obsolete keys. Return False if there are none left."""
        if self._swept_claims != self.head.claims:
            self._obsolete = self._page_store.obsolete_keys(self.head)
        self._swept_claims = 0
        if keys := list(islice(self._obsolete, PAGES_COMMIT_KEYS_MAX)):
            self._page_store.commit(self.head, None, dict.fromkeys(keys))
        self._swept_claims = self.head.claims
        return bool(keys)

    def _renew_base(self, may_continue: Callable[[], bool]) -> None:
        def keep_publishing(transfer: Transfer) -> None:
            if transfer.activity == "sending":
                with self._published_snapshot(may_continue):
                    pass

        with self._uploaded(lambda: self._published_snapshot(may_continue), keep_publishing) as base:
            self._change_layout(with_base(self.head, base), base.packed)

    def _drop_base(self, may_continue: Callable[[], bool]) -> None:
        """Replace the full copy in a blob by one key for each page, and commit a `FileHead` without a base image."""
        # A new claim keeps a delayed deletion of obsolete keys from removing the pages that are stored next.
        self.head = self._claim(self.head, self.head.claimed_by(self.head.fence, self.head.writer))
        first, count = 1, self.head.pages
        while first <= count:
            with self._published_snapshot(may_continue) as read:
                chunk, _ = next(chunks_of(range(first, count + 1), read))
            self._page_store.commit(self.head, None, as_pages(chunk))
            first += len(chunk)
        after = self.head._replace(generation=0, base_pages=0, overlay_writes=0, stored_pages=count)
        self._change_layout(after, None)

    def _change_layout(self, after: FileHead, base: bytes | None) -> None:
        self._page_store.commit(self.head, after, {BASE_KEY: base})
        self.head = self._local.published_head = after

    @contextmanager
    def _published_snapshot(self, may_continue: Callable[[], bool]) -> Iterator[PageReader]:
        """Publish a snapshot through the log, and yield its reader. Raises TransferCancelled if `step` has to run."""
        if not may_continue() or log_size_ratio(self.head) >= LOG_SIZE_RATIO_MAX:
            raise TransferCancelled
        with self._file.verified_snapshot() as read:
            if self._policy.suits_changes(self.head):
                raise TransferCancelled
            self._publish(read, as_base=False)
            yield read

    @contextmanager
    def _uploaded(
        self, snapshot: Callable[[], AbstractContextManager[PageReader]], listener: ProgressListener
    ) -> Iterator[BaseImage]:
        """Upload an image of the file, and yield its record once a majority of the voters have it."""
        blobs, old = self._page_store.blobs(), self._page_store.base(self.head)
        with uploaded_image(self._file, blobs, old, snapshot, listener) as base:
            yield base._replace(generation=self.head.claims + 1)

    def _resolve_in_doubt(self) -> None:
        """Recover from a commit with an unknown outcome, which may have succeeded or may still be in flight.

        Rereads the `FileHead` from a quorum and replaces it, so that a delayed commit fails its condition.
        """
        current = self._page_store.head(quorum=True)
        if current is None or current.snapshot not in (self.head.snapshot, self._attempted_head.snapshot):
            raise Conflict("another node has become the writer")
        self.head = self._claim(current, current.claimed_by(current.fence, current.writer))

    def _claim(self, head: FileHead | None, claimed: FileHead) -> FileHead:
        self._local.is_source = True
        self._local.record_snapshots((head or claimed).snapshot, claimed.snapshot)
        self._page_store.commit(head, claimed, {})
        return claimed


def with_base(head: FileHead, base: BaseImage) -> FileHead:
    """Return a copy of the version record `head` that refers to the new base image (full copy of the file) `base`.

    The counter `claims`, which never decreases, is set to the image's generation.
    """
    return head._replace(
        claims=base.generation,
        generation=base.generation,
        base_pages=base.ref.size // (head.page_bytes + CHECKSUM_BYTES),
        stored_pages=0,
        overlay_writes=0,
    )
