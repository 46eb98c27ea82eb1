"""The writer role of `sql keep`: publishes the pages that the application commits, under a fencing token.

Changes go to the page log, or into a new base image (a full copy) if that is cheaper. An outdated image is also
renewed between commits, while publishing continues.

No lock holds the file still, so the pages of one transfer can come from several snapshots. The log then gets the
latest content of every page in which those snapshots differ, before the head names the last of them.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice

from ....client import Conflict
from ....limits import PAGES_COMMIT_KEYS_MAX
from ...main_loop import Bridge
from ..copies.standby import LocalCopy
from ..shared.base_image import CHECKSUM_BYTES, BaseImage
from ..shared.file_permissions import PERMISSIONS, owner_of
from ..shared.image_upload import uploaded_image
from ..shared.page_checksums import (
    READ_ONLY_MODE,
    ROLLBACK_MODE,
    SCHEMA_COOKIE_OFFSET,
    FileHead,
    PageReader,
    flags_of,
    header_word,
)
from ..shared.page_collections import PageSet
from ..shared.page_store import (
    BASE_KEY,
    JOURNAL_KEY,
    RESERVED_KEY,
    as_log,
    as_pages,
    chunks_of,
    log_size_ratio,
    size_of,
)
from ..shared.transfer import ProgressListener, Transfer, TransferCancelled, with_progress
from .base_policy import BasePolicy
from .writer_file import WriterFile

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
        self, bridge: Bridge, local: LocalCopy, file: WriterFile, head: FileHead | None, fence: int
    ) -> None:
        self._bridge = bridge
        self._local = local
        self._file, self._reader = file, file.reader
        self._page_store = local.page_store
        total, mode = self._reader.checksums.total, self._reader.path.stat().st_mode & PERMISSIONS
        initial_head = FileHead(
            fence, bridge.name, self._reader.page_bytes, mode, total=total, first_total=total
        )
        self.head = self._claim(head, (head or initial_head).claimed_by(fence, bridge.name))
        self._notes: dict[bytes, bytes | None] = {}
        """The values of the keys beside the head, as far as they are known."""
        self._is_in_doubt = False
        self._attempted_head = self.head
        self._owner: tuple[int, int, int] | None = None
        self._policy = BasePolicy(bridge, self._reader, self._page_store)
        self._swept_claims = 0
        """The value of `head.claims` when the last search for obsolete keys began, or 0 if another is needed."""
        self._obsolete: Iterator[bytes] = iter(())
        self._maintenance_due_s = time.monotonic() + MAINTENANCE_INTERVAL_S
        if not self.head.is_whole:
            file.unpublished.update(range(1, self._reader.page_count + 1))

    @property
    def is_current(self) -> bool:
        """Whether the cluster has the last snapshot, and no later attempt to take one has failed."""
        reader = self._reader
        return self.head.is_whole and self.head.total == reader.checksums.total and reader.obstacle is None

    def step(self) -> bool:
        """Publish the last snapshot and do one step of compaction. Return whether there was any work."""
        if self._is_in_doubt:
            self._resolve_in_doubt()
        before, self._is_in_doubt = self.head, True
        if self._reader.has_snapshot and self._reader.first_page:
            self._publish_properties()
            if log_size_ratio(before) < LOG_SIZE_RATIO_MAX:
                with suppress(TransferCancelled):
                    self._publish()
        if self.head.is_whole:
            self.head = self._page_store.compact(self.head)
        self._is_in_doubt = False
        return self.head != before

    def reserve(self, is_reserved: bool = True) -> None:
        """Keep all standbys from taking over, because the file may get commits that this term will not publish."""
        self._set_note(RESERVED_KEY, self.head.writer.encode() if is_reserved else None)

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

    def _publish_properties(self) -> None:
        """Publish the file's owner and journal mode, which the next writer restores."""
        with suppress(FileNotFoundError):  # it is being replaced
            status = self._reader.path.stat()
            if (ownership := (status.st_uid, status.st_gid, status.st_mode)) != self._owner:
                if (owner := owner_of(status)) != self._page_store.owner(quorum=True):
                    self._page_store.set_owner(self.head, owner)
                self._owner = ownership
        if (flags := flags_of(self._reader.first_page)) != READ_ONLY_MODE:
            self._set_note(JOURNAL_KEY, b"rollback" if flags == ROLLBACK_MODE else None)

    def _set_note(self, key: bytes, value: bytes | None) -> None:
        known = self._notes.pop(key) if key in self._notes else self._page_store.note(key, quorum=True)
        if known != value:
            self._page_store.commit(self.head, None, {key: value})
        self._notes[key] = value

    def _publish(self) -> None:
        """Make the last snapshot, or a later one, the cluster's version, unless it is that already."""
        file, head = self._file, self.head
        file.take_changes()
        if head.is_whole and self._reader.checksums.total == head.total:
            file.unpublished.clear()
        elif self._policy.suits_changes(head, len(file.unpublished)):
            # One log position is skipped, so that no standby tries to reach this version by replaying the log.
            after = head._replace(
                page_bytes=self._reader.page_bytes,
                start=head.end + 1,
                end=head.end + 1,
                log_bytes=0,
                is_whole=True,
            )
            with self._uploaded(self._report) as base:
                self._publish_pages(PageSet(), with_base(after, base), {BASE_KEY: base.packed})
        else:
            self._publish_pages(
                PageSet(file.unpublished), head._replace(page_bytes=self._reader.page_bytes), {}
            )

    def _publish_pages(
        self, pending: PageSet, after: FileHead, last_writes: dict[bytes, bytes | None]
    ) -> None:
        """Send the pages `pending`, and then the changes of a later snapshot if any were overwritten meanwhile."""
        after, is_published = self._send(pending, self._file.read, after, last_writes)
        if not is_published:
            with self._file.holding_changes() as (held, read):
                self._send(held, read, after, last_writes)

    def _send(
        self, pending: PageSet, read: PageReader, after: FileHead, last_writes: dict[bytes, bytes | None]
    ) -> tuple[FileHead, bool]:
        """Append pages to the log, and commit the head with the last chunk if they complete a snapshot.

        Return the layout so far, and whether it was committed. The initial upload writes directly to the page keys,
        because there is no earlier version to corrupt.
        """
        numbers = with_progress(pending, len(pending), after.page_bytes, "sending", self._report)
        for chunk, is_last in chunks_of(numbers, read):
            writes: dict[bytes, bytes | None] = {}
            if not after.is_whole:
                writes = as_pages(chunk)
                after = after._replace(stored_pages=max([after.stored_pages, *chunk]))
            elif chunk or not last_writes:
                writes = as_log(after.end, chunk)
                after = after._replace(end=after.end + 1, log_bytes=after.log_bytes + size_of(chunk))
            if is_last and not self._reader.changed:
                self._commit(after, writes | last_writes)
                return after, True
            if writes:
                self._page_store.commit(self.head, None, writes)
            if not after.is_whole:
                self._file.unpublished.difference_update(chunk)
        return after, False

    def _report(self, transfer: Transfer) -> None:
        if self._bridge.is_stopped and not self.head.is_whole:
            raise TransferCancelled
        self._reader.on_progress(transfer)

    def _commit(self, after: FileHead, writes: dict[bytes, bytes | None]) -> None:
        """Commit the last snapshot as the cluster's version, in the layout `after`."""
        reader, local = self._reader, self._local
        self._attempted_head = after = after._replace(
            pages=reader.page_count,
            stored_pages=after.stored_pages if after.is_whole else max(after.stored_pages, reader.page_count),
            total=reader.checksums.total,
            schema=header_word(reader.first_page, SCHEMA_COOKIE_OFFSET),
            is_whole=True,
            at_ms=self._bridge.clock.now_ms(),
        )
        reader.sync()  # otherwise a power cut could leave the file older than the cluster's version
        local.record_snapshots(self.head.snapshot, after.snapshot)
        self._page_store.commit(self.head, after, writes)
        self.head, local.at_ms = after, after.at_ms
        local.record_snapshots(after.snapshot)
        self._file.unpublished.clear()
        reader.forget_changes()
        if local.superseded_path is not None:
            self._bridge.log(
                f"the local changes to {reader.path.name} are now replicated; "
                f"the cluster's previous version is in {local.superseded_path}"
            )
            local.superseded_path = None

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
        with self._uploaded(lambda _: self._keep_publishing(may_continue)) as base:
            self._change_layout(with_base(self.head, base), base.packed)

    def _drop_base(self, may_continue: Callable[[], bool]) -> None:
        """Replace the full copy in a blob by one key for each page, and commit a `FileHead` without a base image."""
        # A new claim keeps a delayed deletion of obsolete keys from removing the pages that are stored next.
        self.head = self._claim(self.head, self.head.claimed_by(self.head.fence, self.head.writer))
        count = self.head.pages
        for chunk, _ in chunks_of(range(1, count + 1), self._file.read):
            self._page_store.commit(self.head, None, as_pages(chunk))
            self._keep_publishing(may_continue)
        after = self.head._replace(generation=0, base_pages=0, overlay_writes=0, stored_pages=count)
        self._change_layout(after, None)

    def _change_layout(self, after: FileHead, base: bytes | None) -> None:
        self._page_store.commit(self.head, after, {BASE_KEY: base})
        self.head = after

    def _keep_publishing(self, may_continue: Callable[[], bool]) -> None:
        """Publish each page that has changed through the log. Raises TransferCancelled if `step` has to run."""
        if not may_continue() or log_size_ratio(self.head) >= LOG_SIZE_RATIO_MAX:
            raise TransferCancelled
        file = self._file
        file.refresh()
        file.take_changes()
        if self._policy.suits_changes(self.head, len(file.unpublished)):
            raise TransferCancelled
        if file.unpublished:
            self._publish_pages(PageSet(file.unpublished), self.head, {})

    @contextmanager
    def _uploaded(self, listener: ProgressListener) -> Iterator[BaseImage]:
        """Upload an image of the file, and yield its record once a majority of the voters have it."""
        reader = self._reader
        blobs, old = self._page_store.blobs(), self._page_store.base(self.head)
        with uploaded_image(
            reader.checksums, reader.page_bytes, self._file.read, blobs, old, listener
        ) as base:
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
