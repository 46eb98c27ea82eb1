"""The role of `sql keep --send-only`: publishes a file without a lease, and never hinders its application.

Rows reach other nodes in any order, superseded ones are skipped, and the sender may vanish at any moment. One rule
keeps a whole version in the cluster: an epoch is deleted only after another node has confirmed a later image. A new
image waits for that confirmation too, so at most two epochs exist. Until then, only page numbers accumulate.

Each process writes under new ids, because it cannot know whether it has started from an old copy of its disk. It
alternates between two of them, so that its tombstones do not accumulate.
"""

from __future__ import annotations

import math
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from random import Random

from ...client import PeernodeError
from ...limits import BASE_IMAGE_CHANGE_BYTES_MIN, SENT_FILE_BYTES_MAX, SENT_LOG_RECORDS_MAX
from ...text.progress import size_text
from ..main_loop import Bridge
from ..replica_freshness import is_behind
from .base_image import unshared_bytes
from .database import SqliteFile
from .image_upload import uploaded_image
from .page_checksums import SCHEMA_COOKIE_OFFSET, PageChecksums, PageReader, header_word
from .page_fetcher import PageFetcher
from .page_patch import PagePatch
from .sender_state import SenderState, is_older, read_state
from .sent_format import (
    IMAGE_PREFIX,
    RANDOM_BITS,
    TERM_SHIFT,
    Commit,
    ImageRecord,
    LogRecord,
    PageCache,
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
"""The first and the longest pause between two questions about an image. Each question costs a round trip."""
IMAGE_COST_RATIO = 4
"""A large change becomes a new image if the chunks that it touches are at most this many times its size."""


class SendingRefused(PeernodeError):
    """The file must not replace the cluster's version until the operator has decided."""

    code = "conflict"


@dataclass
class OpenLog:
    """The log of the epoch that this process has begun, with the number of records that it has written."""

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
        self._saved: Path | None = None
        self._rival = ""

    @property
    def problems(self) -> list[str]:
        """What the operator should look at, although sending continues."""
        saved = (
            f"{self._file.path.name} may be older than the cluster's version, which it replaces; "
            f"that version is saved in {self._saved}: delete that file if you do not need it"
        )
        return [self._rival] * bool(self._rival) + [saved] * bool(self._saved and self._saved.exists())

    def step(self, now_s: float) -> str:
        """Publish what can be published. Return what the rest waits for, or "" if nothing is left.

        Raises SendingRefused, FileTampered and the errors of the disk and the daemon. It may be repeated after each.
        """
        self._read_file()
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
        """Report the epochs of other senders. Of two senders, only the one with the highest fence continues."""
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
        """Decide whether the file may follow the cluster's version. Return False if both are still empty."""
        file, state = self._file, self._state
        if self._is_suspect and file.has_data and not file.is_intact:
            raise self._refusal(f"{file.path.name} is damaged")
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
        has_gone_back = len(file.checksums) < head.pages or file.checksums.total in epoch.totals
        if (is_old or has_gone_back or self._is_suspect) and not is_saved:
            self._save_current()
            state.saved_total = head.total
            state.save(file.path)

    def _save_current(self) -> None:
        """Save the cluster's version next to the file, if this node has one that differs."""
        file, head = self._file, self._store.head()
        if head is None or not head.is_whole or head.total == file.checksums.total:
            return
        with (
            PagePatch(PageChecksums(), file.path) as patch,
            PageFetcher(self._store, patch, file.on_progress) as fetcher,
        ):
            if fetcher.fetch(head):
                self._saved = file.save_copy(patch.read, head.pages)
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
            stored = {it.id for it in self._store.epochs()}
            self._spare_id = next((it for it in self._own_ids if it not in stored), None)
            self._confirmed_fence, self._question_due_s, self._question_delay_s = latest.fence, now_s, 0.0

    def _publish(self, latest: Epoch | None, epochs: list[Epoch]) -> str:
        log = self._log
        if latest and log and (log.fence, log.records) == (latest.fence, latest.records):
            with self._file.verified_snapshot() as read:
                if self._suits_log(latest):
                    self._append(latest, log, read)
                    return ""
        if latest is not None and self._confirmed_fence != latest.fence:
            return "another member to store the last base image"
        if is_behind(self._bridge.node, allows_lag=True):
            return "this node to catch up with the cluster"
        with self._file.verified_snapshot() as read:
            self._begin_epoch(epochs, read)
        return ""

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

    def _append(self, epoch: Epoch, log: OpenLog, read: PageReader) -> None:
        """Write the changed pages to the log. After a write with an unknown outcome, the log is not continued."""
        file, commit, remaining = self._file, self._commit(), len(self._file.changed)
        numbers = with_progress(file.changed, remaining, file.page_bytes, "storing", file.on_progress)
        while True:
            pages = {it: read(it) for it in islice(numbers, record_pages_max(file.page_bytes))}
            remaining -= len(pages)
            record = LogRecord(log.fence, list(pages), log.cache.encode(pages), None if remaining else commit)
            self._state.sent[log.fence] = log.records + 1
            self._state.save(file.path)
            try:
                self._store.put(record_key(epoch.id, log.records), pack(record))
            except PeernodeError as error:
                self._log = log if error.code == "storage_full" else None
                raise
            log.cache.advance(pages)
            log.records += 1
            if not remaining:
                break
        file.changed.clear()

    def _begin_epoch(self, epochs: list[Epoch], read: PageReader) -> None:
        file, commit = self._file, self._commit()
        if commit.pages * file.page_bytes > SENT_FILE_BYTES_MAX:
            text = f"not sending, because {file.path.name} is larger than {size_text(SENT_FILE_BYTES_MAX)}"
            raise SendingRefused(text, hint="shrink or split the database")
        old = epochs[0].base if epochs else None
        with uploaded_image(
            file, self._store.blobs(), old, lambda: nullcontext(read), file.on_progress
        ) as base:
            fence = self._state.add_epoch(self._random.getrandbits(RANDOM_BITS), {it.fence for it in epochs})
            self._state.save(file.path)
            epoch_id = self._spare_id or self._random.randbytes(6).hex().encode()
            self._spare_id, self._log = None, None
            record = ImageRecord(fence, self._bridge.name, file.page_bytes, file.mode, commit, base.totals)
            self._store.put(IMAGE_PREFIX + epoch_id, base.ref.packed + pack(record))
        self._own_ids = [*self._own_ids[-1:], epoch_id]
        self._log = OpenLog(fence, PageCache(file.page_bytes))
        self._is_admitted, self._may_take_over = True, False
        file.changed.clear()

    def _commit(self) -> Commit:
        """Describe the current snapshot, after making sure that a power cut cannot take it from the file."""
        file = self._file
        file.sync()
        schema = header_word(file.first_page, SCHEMA_COOKIE_OFFSET)
        return Commit(len(file.checksums), file.checksums.total, schema, self._bridge.clock.now_ms())
