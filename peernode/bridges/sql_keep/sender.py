"""The role of `sql keep --send-only`: publishes a file without a lease, and never hinders its application.

Rows reach other nodes in any order, superseded ones are skipped, and the sender may vanish at any moment. One rule
keeps a whole version in the cluster: an *epoch*, which is a base image with its log (sent_format.py), is deleted only
after another node has confirmed a later image. A new image waits for that confirmation too, so at most two epochs
exist. Until then, only page numbers accumulate.

Each process writes under new ids, because it cannot know whether it has started from an old copy of its disk. It
alternates between two of them, so that its tombstones do not accumulate. Its first epoch inherits the image and the
log of the previous process, so a restart costs one small row.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import islice
from random import Random

from ...client import PeernodeError
from ...limits import (
    BASE_IMAGE_CHANGE_BYTES_MIN,
    SENT_FILE_BYTES_MAX,
    SENT_LOG_RECORDS_MAX,
    SENT_SEGMENTS_MAX,
)
from ...text.progress import size_text
from ..main_loop import Bridge
from ..replica_freshness import is_behind
from .base_image import BaseImage, unshared_bytes
from .database import SqliteFile
from .history.reader import GAP_MS_MIN
from .image_upload import uploaded_image
from .page_checksums import SCHEMA_COOKIE_OFFSET, FileHead, PageChecksums, PageReader, header_word
from .page_collections import PageSet
from .page_fetcher import PageFetcher
from .page_patch import PagePatch
from .sender_state import SenderState, holds_less, is_older, read_state
from .sent_format import (
    IMAGE_PREFIX,
    RANDOM_BITS,
    TERM_SHIFT,
    Commit,
    ImageRecord,
    LogRecord,
    PageCache,
    Segment,
    log_budget,
    pack,
    pages_max,
    record_key,
    record_pages_max,
)
from .sent_store import Epoch, SentStore
from .tamper_detection import lstat_or_none
from .transfer import with_progress

CONFIRMATION_DELAY_RANGE_S = 0.2, 300.0
"""The first and the longest pause between checks of whether another node holds an image. Each costs a round trip."""
IMAGE_COST_RATIO = 4
"""A large change becomes a new image if the chunks that it touches are at most this many times its size."""


class SendingRefused(PeernodeError):
    """The file must not replace the cluster's version until the operator has decided."""

    code = "conflict"


@dataclass
class OpenLog:
    """The log of the epoch that this process has begun, with the number of records in it."""

    id: bytes
    fence: int
    cache: PageCache
    records: int = 0


class Sender:
    """Publishes the commits of one file. With `may_take_over`, it replaces the senders that it finds at its start."""

    def __init__(
        self, bridge: Bridge, file: SqliteFile, store: SentStore, random: Random, *, may_take_over: bool
    ) -> None:
        self._bridge, self._file, self._store, self._random = bridge, file, store, random
        self._may_take_over = may_take_over
        owner, state = f"{bridge.cluster_id} {bridge.keyspace}", read_state(file.path)
        self._state = state if state and state.of == owner else SenderState(owner, 0, {})
        self._is_admitted = self._is_suspect = False
        self._log: OpenLog | None = None
        self._own_ids: list[bytes] = []
        """The ids of the last two epochs of this process."""
        self._spare_id: bytes | None = None
        self._confirmed_fence = 0
        self._question_due_s, self._question_delay_s = -math.inf, 0.0
        self._rival = ""
        self._published: Commit | FileHead | None = None
        self._step_s = self._matched_s = -math.inf
        """When the current step began, and when the last step began that found the file equal to `_published`."""

    @property
    def problems(self) -> list[str]:
        """What the operator should look at, although sending continues."""
        saved = [
            f"{self._file.path.name} may be older than the cluster's version, which it has replaced; "
            f"that version is saved in {it}: delete that file if you do not need it"
            for it in self._state.saved_paths(self._file.path)
        ]
        return [self._rival, *saved] if self._rival else saved

    def step(self, now_s: float) -> str:
        """Publish the file's new commits. Return what the remaining ones wait for, or "" if none remain.

        Raises SendingRefused, FileTampered and the errors of the disk and the daemon. It is safe to call again after
        any of them.
        """
        self._step_s = now_s
        self._read_file()
        if self._published and self._published.total == self._file.checksums.total:
            self._matched_s = now_s  # also while the daemon is down
        epochs = self._store.epochs()
        self._check_rivals(epochs)
        if not (self._is_admitted or self._admit(epochs)):
            return f"an application to write to {self._file.path.name}"
        latest = next(
            (it for it in epochs[:1] if self._state.owns(it.fence) and self._store.has_image(it)), None
        )
        is_cut_off = self._store.is_cut_off()
        if is_cut_off:
            self._question_due_s, self._question_delay_s = now_s, 0.0
        elif latest is not None:
            self._delete_obsolete(latest, now_s)
        if latest is not None and latest.head.total == self._file.checksums.total:
            self._may_take_over = False
            self._published, self._matched_s = latest.head, now_s
            return ""
        if epochs and is_cut_off:
            return "a connection to another member"
        return self._publish(latest, epochs)

    def reopen(self) -> None:
        """Close a file that was changed without SQLite. What is at its path is then examined like a new file."""
        self._file.close()
        self._log, self._is_admitted, self._is_suspect = None, False, True

    def _read_file(self) -> None:
        file = self._file
        if file.first_page:
            file.refresh()
        elif (status := lstat_or_none(file.path)) and status.st_size:
            file.use_wal()  # first, because reading a file in another mode blocks its writers

    def _check_rivals(self, epochs: list[Epoch]) -> None:
        """Handle the epochs that another sender has written: take over, raise `SendingRefused` or report a problem.

        Of two senders, only the one with the highest fence continues.
        """
        rivals = [it for it in epochs if not self._state.may_replace(it.fence, it.records)]
        self._rival = ""
        if rivals and self._may_take_over and self._file.has_data:
            self._take_over(epochs)
        elif rivals:
            text = (
                f"the keyspace {self._bridge.keyspace!r} has changes from {rivals[0].head.writer} that "
                f"{self._file.path.name} lacks: there is a second sender, or this disk is an old copy"
            )
            if rivals[0] is epochs[0]:
                raise self._refusal(text)
            self._rival = f"{text}; stop the wrong sender, and restart the right one with --take-over"

    def _take_over(self, epochs: list[Epoch]) -> None:
        self._save_current()
        self._state.term = max(self._state.term, epochs[0].fence >> TERM_SHIFT) + 1
        self._state.is_refused, self._state.saved_total = False, epochs[0].head.total
        self._state.save(self._file.path)
        self._bridge.log(f"taking over the keyspace {self._bridge.keyspace!r} from {epochs[0].head.writer}")

    def _admit(self, epochs: list[Epoch]) -> bool:
        """Check that the file may replace the cluster's version. Return False if both are still empty.

        Raises `SendingRefused` if it may not.
        """
        file, state = self._file, self._state
        if self._is_suspect:
            self._check_intact()
        if epochs and file.checksums.total != epochs[0].head.total:
            self._check_succession(epochs[0])
        elif not (epochs or file.has_data):
            return False
        if state.is_refused:
            state.is_refused = False
            state.save(file.path)
        file.set_read_only(False)  # it may have been a copy
        self._is_admitted, self._is_suspect = bool(epochs), False
        return True

    def _check_succession(self, epoch: Epoch) -> None:
        """Refuse a file that cannot have come from the cluster's version, and save that version if in doubt."""
        file, state, head = self._file, self._state, epoch.head
        is_saved = state.saved_total == head.total
        is_old = state.is_refused or (state.owns(epoch.fence) and is_older(file, head))
        if not file.has_data or (is_old and not self._may_take_over):
            if not state.is_refused:
                state.is_refused = True
                state.save(file.path)
            raise self._refusal(f"{file.path.name} is missing, empty or older than the cluster's version")
        if not is_saved and (is_old or self._is_suspect or self._has_gone_back(epoch)):
            self._check_intact()
            self._save_current()
            state.saved_total = head.total
            state.save(file.path)

    def _check_intact(self) -> None:
        if self._file.has_data and not self._file.is_intact:
            raise self._refusal(f"{self._file.path.name} is damaged")

    def _has_gone_back(self, epoch: Epoch) -> bool:
        """Return whether the file equals an earlier version, or holds less than the last one."""
        file, head = self._file, epoch.head
        if len(file.checksums) < head.pages or file.checksums.total in epoch.totals:
            return True
        with self._fetched(head, file.checksums) as patch:
            return patch is not None and holds_less(file, patch, head)

    @contextmanager
    def _fetched(self, head: FileHead, local: PageChecksums) -> Iterator[PagePatch | None]:
        """Yield the pages in which a version differs from `local`, or None if this node cannot supply them."""
        with (
            PagePatch(local, self._file.path) as patch,
            PageFetcher(self._store, patch, self._file.on_progress) as fetcher,
        ):
            yield patch if fetcher.fetch(head) else None

    def _save_current(self) -> None:
        """Save the cluster's version next to the file, if this node has one that differs."""
        file, head = self._file, self._store.head()
        if head is None or not head.is_whole or head.total == file.checksums.total:
            return
        with self._fetched(head, PageChecksums()) as patch:
            if patch is not None:
                self._state.add_saved(saved := file.save_copy(patch.read, head.pages))
                self._bridge.log(
                    f"the cluster's version, which {file.path.name} replaces, is saved in {saved}"
                )
            elif not self._may_take_over:
                raise self._refusal(f"{file.path.name} may be old, and the cluster's version cannot be saved")

    def _refusal(self, text: str) -> SendingRefused:
        hint = (
            f"to get the cluster's version, run: peernode sql recover -k {self._bridge.keyspace} --to NEW; "
            "to replace that version with this file, pass --take-over"
        )
        return SendingRefused(f"not sending, because {text}", hint=hint)

    def _delete_obsolete(self, latest: Epoch, now_s: float) -> None:
        """Once another node holds the image of `latest`, delete the epochs before it."""
        if self._confirmed_fence == latest.fence or now_s < self._question_due_s:
            return
        first_s, longest_s = CONFIRMATION_DELAY_RANGE_S
        self._question_delay_s = min(max(first_s, 1.5 * self._question_delay_s), longest_s)
        self._question_due_s = now_s + self._question_delay_s
        if self._store.is_held_elsewhere(latest):
            self._store.delete(
                lambda fence, count: fence < latest.fence and self._state.may_replace(fence, count)
            )
            epochs = self._store.epochs()
            stored = {it.id for it in epochs} | {it.id for epoch in epochs for it in epoch.image.inherited}
            self._spare_id = next((it for it in self._own_ids if it not in stored), None)
            self._confirmed_fence, self._question_due_s, self._question_delay_s = latest.fence, now_s, 0.0

    def _publish(self, latest: Epoch | None, epochs: list[Epoch]) -> str:
        log = self._log
        is_open = latest and log and (log.fence, log.records) == (latest.fence, latest.records)
        if latest and log and is_open:
            with self._file.verified_snapshot() as read:
                if self._suits_log(latest):
                    self._append(log, read)
                    return ""
        if latest is not None and self._confirmed_fence != latest.fence:
            return "another member to store the last base image"
        if is_behind(self._bridge.node, allows_lag=True):
            return "this node to catch up with the cluster"
        cache = self._prepare_to_inherit(latest) if latest and not is_open else None
        with self._file.verified_snapshot() as read:
            if latest and cache and self._suits_log(latest):
                inherited = *latest.image.inherited, Segment(latest.id, latest.fence, latest.records)
                image = latest.image._replace(inherited=inherited)
                self._append(self._begin_epoch(epochs, image, latest.base, cache), read)
            else:
                self._store_image(epochs, read)
        return ""

    def _prepare_to_inherit(self, epoch: Epoch) -> PageCache | None:
        """Prepare to continue the log of `epoch`, and return its page cache, or None if the log cannot be continued.

        This finds the pages that have changed since `epoch`. The log cannot be continued if a record that was written
        is missing on this node, because a copy may have applied that record.
        """
        file, head = self._file, epoch.head
        if (
            self._state.sent[epoch.fence] != head.end
            or len(epoch.image.inherited) >= SENT_SEGMENTS_MAX
            or (head.page_bytes, head.writer) != (file.page_bytes, self._bridge.name)
        ):
            return None
        with self._fetched(head, file.checksums) as patch:
            if patch is None:
                return None
            file.changed = PageSet(patch.checksums)
        file.changed.update(range(head.pages + 1, len(file.checksums) + 1))
        return self._store.cache_after(epoch)

    def _suits_log(self, epoch: Epoch) -> bool:
        file = self._file
        count, changed_bytes = len(file.changed), len(file.changed) * file.page_bytes
        if (
            epoch.log_bytes + changed_bytes > log_budget(epoch.head)
            or epoch.records + count // record_pages_max(file.page_bytes) >= SENT_LOG_RECORDS_MAX
            or len(file.checksums) > pages_max(epoch.head)
        ):
            return False
        return changed_bytes < BASE_IMAGE_CHANGE_BYTES_MIN or (
            unshared_bytes(epoch.base, file.checksums, file.page_bytes) > IMAGE_COST_RATIO * changed_bytes
        )

    def _append(self, log: OpenLog, read: PageReader) -> None:
        """Write the changed pages to the log. After a write with an unknown outcome, the log is not continued."""
        file, commit, remaining = self._file, self._commit(), len(self._file.changed)
        numbers = with_progress(file.changed, remaining, file.page_bytes, "storing", file.on_progress)
        while True:
            pages = {it: read(it) for it in islice(numbers, record_pages_max(file.page_bytes))}
            remaining -= len(pages)
            record = LogRecord(log.fence, list(pages), log.cache.encode(pages), None if remaining else commit)
            self._state.save_count(file.path, log.fence, log.records + 1)
            try:
                self._store.put(record_key(log.id, log.records), pack(record))
            except PeernodeError as error:
                self._log = log if error.code == "storage_full" else None
                raise
            log.cache.advance(pages)
            log.records += 1
            if not remaining:
                break
        self._note_published(commit)

    def _store_image(self, epochs: list[Epoch], read: PageReader) -> None:
        file, commit = self._file, self._commit()
        if commit.pages * file.page_bytes > SENT_FILE_BYTES_MAX:
            text = f"not sending, because {file.path.name} is larger than {size_text(SENT_FILE_BYTES_MAX)}"
            raise SendingRefused(text, hint="shrink or split the database")
        old = epochs[0].base if epochs else None
        with uploaded_image(
            file, self._store.blobs(), old, lambda: nullcontext(read), file.on_progress
        ) as base:
            image = ImageRecord(0, self._bridge.name, file.page_bytes, file.mode, commit, base.totals)
            self._begin_epoch(epochs, image, base, PageCache(file.page_bytes))
        self._note_published(commit)

    def _note_published(self, commit: Commit) -> None:
        self._file.changed.clear()
        self._published, self._matched_s = commit, self._step_s

    def _begin_epoch(
        self, epochs: list[Epoch], image: ImageRecord, base: BaseImage, cache: PageCache
    ) -> OpenLog:
        """Store `image` under a new fence and an id of this process, and open its log."""
        stored = {fence for it in epochs for fence in it.fences}
        fence = self._state.add_epoch(self._random.getrandbits(RANDOM_BITS), stored)
        self._state.sent[fence] = records = image.inherited[-1].end if image.inherited else 0
        self._state.save(self._file.path)
        epoch_id = self._spare_id or self._random.randbytes(6).hex().encode()
        self._spare_id, self._log = None, None
        self._store.put(IMAGE_PREFIX + epoch_id, base.ref.packed + pack(image._replace(fence=fence)))
        self._own_ids = [*self._own_ids[-1:], epoch_id]
        self._log = OpenLog(epoch_id, fence, cache, records)
        self._is_admitted, self._may_take_over = True, False
        return self._log

    def _commit(self) -> Commit:
        """Describe the current snapshot, after making sure that a power cut cannot take it from the file."""
        file = self._file
        file.sync()
        schema = header_word(file.first_page, SCHEMA_COOKIE_OFFSET)
        is_prompt = 1000 * (self._step_s - self._matched_s) < GAP_MS_MIN
        previous_ms = self._published.at_ms if self._published and is_prompt else 0
        return Commit(
            len(file.checksums), file.checksums.total, schema, self._bridge.clock.now_ms(), previous_ms
        )
