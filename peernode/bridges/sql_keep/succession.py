"""Decides whether a sender's file may replace the cluster's version, and saves that version if in doubt."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ...client import PeernodeError
from ...system.disk_usage import disk_usage
from ..history_space import NO_SPACE
from ..main_loop import Bridge
from ..replica_freshness import is_behind
from .file_comparison import (
    Version,
    has_all_rows,
    has_change,
    holds_less,
    is_intact,
    is_older,
    lacks_last_rows,
)
from .page_checksums import SCHEMA_COOKIE_OFFSET, FileHead, PageChecksums, header_word
from .page_collections import PageSet
from .page_fetcher import PageFetcher
from .page_patch import PagePatch
from .passive.reader import PassiveFile
from .passive.spool import Spool
from .recovery import ordinary_header
from .sender_state import SenderFiles, SenderState
from .sent_format import RANDOM_BITS, TERM_SHIFT
from .sent_store import Epoch, SentStore

DAMAGE_CHECK_REST = 20
"""The least interval between two checks of a damaged file that is being written, as a multiple of their duration."""
PRECAUTION_ROOM = 4
"""A version is kept as a mere precaution only if the disk has this many times its size free."""


class SendingRefused(PeernodeError):
    """The file must not replace the cluster's version until the operator has decided."""

    code = "conflict"


class Succession:
    """The safeguards of one sender. With `may_take_over`, it replaces the senders that it finds at its start."""

    def __init__(
        self, bridge: Bridge, file: PassiveFile, store: SentStore, spool: Spool, *, may_take_over: bool
    ) -> None:
        self._bridge, self._file, self._store, self._spool = bridge, file, store, spool
        self.may_take_over, self.is_admitted = may_take_over, False
        self._files, owner = SenderFiles(file.path), f"{bridge.cluster_id} {bridge.keyspace}"
        self.state = self._files.load_for(owner) or SenderState(owner, 0, {})
        self._may_have_lost_state = True
        file.mark = self.state.mark
        self._rival, self._is_unsaved = "", False
        self._intact_total: int | None = None
        self._damaged_total: int | None = None
        self._check_due_s = 0.0

    @property
    def problems(self) -> list[str]:
        """What the operator should look at, although sending continues."""
        saved = [
            f"{self._file.path.name} may be older than the cluster's version, which it has replaced; "
            f"that version is saved in {it}: delete that file if you do not need it"
            for it in self._files.saved_paths(self.state)
        ]
        unsaved = (
            f"{self._file.path.name} may be older than the cluster's version, which it has replaced and which could "
            "not be saved; if you need that version, use `sql recover --before` on a copy; then restart this command"
        )
        return [it for it in (self._rival, *saved, unsaved * self._is_unsaved) if it]

    def save_state(self) -> None:
        self._files.save(self.state)

    def check(self, epochs: list[Epoch]) -> bool:
        """Check that the snapshot may be sent. Return False if it is empty, and so is the keyspace.

        Raises `SendingRefused` if it may not.
        """
        self._check_rivals(epochs)
        return (self.is_admitted and not self._file.is_suspect) or self._admit(epochs)

    @contextmanager
    def fetched(self, head: FileHead, local: PageChecksums) -> Iterator[PagePatch | None]:
        """Yield the pages in which a version differs from `local`, or None if this node cannot supply them."""
        with (
            PagePatch(local, self._files.temporary("version"), is_for_copy=False) as patch,
            PageFetcher(self._store, patch, self._file.on_progress) as fetcher,
        ):
            yield patch if fetcher.fetch(head) else None

    def _check_rivals(self, epochs: list[Epoch]) -> None:
        """Handle the epochs that another sender has written: take over, raise `SendingRefused` or report a problem.

        Of two senders, only the one with the highest fence continues.
        """
        rivals = [it for it in epochs if not self.state.may_replace(it.fence, it.records)]
        self._rival = ""
        if rivals and self._file.has_data and (self.may_take_over or self._continues_own(epochs[0])):
            if self.may_take_over:
                self._save_current()
            self._take_over(epochs[0])
        elif rivals:
            text = (
                f"the keyspace {self._bridge.keyspace!r} has changes from {rivals[0].head.writer} that "
                f"{self._file.path.name} may lack: there is a second sender, this disk is an old copy, "
                f"or {self._files.directory} was lost"
            )
            if rivals[0] is epochs[0]:
                raise self._refusal(text)
            self._rival = f"{text}; stop the wrong sender, and restart the right one with --take-over"

    def _continues_own(self, epoch: Epoch) -> bool:
        """Return whether this node has sent `epoch` with a state that is lost, and the file lacks no row of it."""
        file, head = self._file, epoch.head
        if not self._may_have_lost_state or self.is_admitted or head.writer != self._bridge.name:
            return False
        if self.state.sent and epoch.fence >> TERM_SHIFT > self.state.term:  # another file has taken over
            return False
        if self._store.is_cut_off() or is_behind(self._bridge.node) or not self._store.has_image(epoch):
            return False
        is_continued = file.checksums.total == head.total
        may_be_later = not (self.state.sent or file.checksums.total in epoch.totals or is_older(file, head))
        if may_be_later and (copy := self._intact_copy()) and (version := self._write_version(head)):
            if is_continued := has_all_rows(copy, version):
                self._keep_previous(version, "has lost its sender's state, but no row")
            elif is_continued := has_all_rows(copy, version, allows_updates=True):
                self._report_saved(version, head)
            else:
                version.unlink()
        self._may_have_lost_state = False
        return is_continued

    def _take_over(self, epoch: Epoch) -> None:
        self.state.term = max(self.state.term, epoch.fence >> TERM_SHIFT) + 1
        self.state.is_refused = self.state.was_missing = False
        self.state.saved_total = epoch.head.total
        self.save_state()
        self._bridge.log(f"taking over the keyspace {self._bridge.keyspace!r} from {epoch.head.writer}")

    def _admit(self, epochs: list[Epoch]) -> bool:
        file, state = self._file, self.state
        self.is_admitted = False
        if epochs and file.checksums.total != epochs[0].head.total:
            self._check_succession(epochs[0])
        elif not (epochs or file.has_data):
            return False
        if state.is_refused or state.was_missing or (state.sent and state.mark != file.mark):
            file.sync()
            state.is_refused, state.was_missing, state.mark = False, False, file.mark
            self.save_state()
        self.is_admitted, file.is_suspect, file.was_swapped = bool(epochs), False, False
        self._may_have_lost_state = not epochs
        return True

    def _check_succession(self, epoch: Epoch) -> None:
        """Refuse a file that cannot have come from the cluster's version, and save that version if in doubt."""
        file, state, head = self._file, self.state, epoch.head
        is_new_file = state.was_missing and not (
            file.mark and state.mark and file.mark.is_same_file(state.mark)
        )
        is_old = state.is_refused or is_new_file or (state.owns(epoch.fence) and is_older(file, head))
        if not file.has_data or (is_old and not self.may_take_over):
            self._remember_refusal()
            raise self._refusal(f"{file.path.name} is missing, empty or older than the cluster's version")
        if state.saved_total == head.total:
            if file.is_suspect:
                self._intact_copy()
        elif is_old or file.is_suspect or self._has_gone_back(epoch):
            copy = self._intact_copy()
            is_rebuilt = header_word(file.first_page, SCHEMA_COOKIE_OFFSET) > head.schema
            self._save_current(unless_within=copy if is_rebuilt else None)
        elif state.mark is not None and state.mark.total != file.checksums.total:
            if (is_later := self._has_last_change(epoch)) is False:
                self._intact_copy()
                self._save_current()
            else:
                self._keep_as_precaution(head, is_doubtful=not is_later)

    def _has_last_change(self, epoch: Epoch) -> bool | None:
        """Return whether the file has the last change that was sent, or None if nothing shows that.

        The file has changed while no sender watched it. A restore in place leaves no trace in its inode.
        """
        file, mark, head = self._file, self.state.mark, epoch.head
        with self.fetched(head, file.checksums) as patch:
            if patch is None:
                return None
            if mark is not None and mark.total == head.total:
                differing = (it for it in patch.checksums if it <= head.pages)
                if (is_explained := file.wal_explains(mark, differing)) is not None:
                    return is_explained
            if epoch.previous is None:
                return (
                    head.fence >> RANDOM_BITS == 1 or None
                )  # the first version has no change that could be lost
            with self.fetched(epoch.previous, file.checksums) as earlier:
                if earlier is None:
                    return None
                return has_change(file, self._spool, Version(epoch.previous, earlier), Version(head, patch))

    def _remember_refusal(self) -> None:
        state, before = self.state, (self.state.was_missing, self.state.is_refused)
        if state.mark is not None and not self._files.has_sidecar and not self._file.path.exists():
            state.was_missing = True
        else:
            state.is_refused = True
        if (state.was_missing, state.is_refused) != before:
            self.save_state()

    def _keep_as_precaution(self, head: FileHead, *, is_doubtful: bool) -> None:
        """Keep the version before changes that no sender has watched, if there is room. Sending never waits for that.

        If the file `is_doubtful` and lacks a row of that version, this is reported as a problem.
        """
        has_room = disk_usage(self._files.directory).free > PRECAUTION_ROOM * head.pages * head.page_bytes
        copy = self._intact_copy() if has_room and is_doubtful else None
        if not (has_room and (version := self._write_version(head))):
            self._is_unsaved |= is_doubtful
        elif is_doubtful and not (copy and has_all_rows(copy, version)):
            self._report_saved(version, head)
        else:
            self._keep_previous(version, "has changed while it was not being sent")

    def _keep_previous(self, version: Path, event: str) -> None:
        kept = version.replace(self._files.previous_path)
        self._bridge.log(f"{self._file.path.name} {event}; the version before that is in {kept}")

    def _intact_copy(self) -> Path | None:
        """Return a temporary copy of the snapshot, or None if there is no room. Refuses a damaged snapshot."""
        total, began_s = self._file.checksums.total, time.monotonic()
        if self._damaged_total is None or (total != self._damaged_total and began_s >= self._check_due_s):
            try:
                copy = self._spool.hold_database()
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
                self._spool.close()
                return None
            if total == self._intact_total or is_intact(copy):
                self._intact_total, self._damaged_total = total, None
                return copy
            self._spool.close()
            self._damaged_total = total
            self._check_due_s = began_s + (time.monotonic() - began_s) * DAMAGE_CHECK_REST
        raise self._refusal(f"{self._file.path.name} is damaged")

    def _has_gone_back(self, epoch: Epoch) -> bool:
        """Return whether the file equals an earlier version, or seems to lack rows of the last one."""
        file, head = self._file, epoch.head
        if file.page_bytes != head.page_bytes or len(file.checksums) < head.pages:
            return True
        if file.checksums.total in epoch.totals:
            return True
        with self.fetched(head, file.checksums) as patch:
            if patch is None:
                return False
            read = self._spool.hold(PageSet(it for it in patch.checksums if it <= head.pages))
            # A sidecar file shows a restored directory by itself, and a migration may rewrite any row.
            is_migrated = header_word(file.first_page, SCHEMA_COOKIE_OFFSET) != head.schema
            needs_rows = not (self._files.has_sidecar or is_migrated)
            return holds_less(file, read, patch, head) or (needs_rows and lacks_last_rows(file, patch, head))

    def _save_current(self, unless_within: Path | None = None) -> None:
        """Save the cluster's version if it differs from the file, and report that as a problem.

        `unless_within` is a copy of a file that VACUUM may have built. There is no problem if it lacks no row.
        """
        file, head = self._file, self._store.head()
        if head is None or not head.is_whole or head.total == file.checksums.total:
            return
        if (saved := self._write_version(head)) is None:
            if not self.may_take_over:
                raise self._refusal(f"{file.path.name} may be old, and the cluster's version cannot be saved")
        elif unless_within and has_all_rows(unless_within, saved):
            saved.unlink()
        elif unless_within and file.was_swapped and has_all_rows(unless_within, saved, allows_updates=True):
            self._keep_previous(saved, "was replaced by a compacted file")
        else:
            self._report_saved(saved, head)

    def _report_saved(self, version: Path, head: FileHead) -> None:
        self._files.add_saved(self.state, saved := version.rename(self._files.new_saved_path()))
        self.state.saved_total = head.total
        self.save_state()
        self._bridge.log(f"the cluster's version, which {self._file.path.name} replaces, is saved in {saved}")

    def _write_version(self, head: FileHead) -> Path | None:
        """Write a version as a temporary database. Return None if this node cannot supply it."""
        (path := self._files.temporary("saved")).unlink(missing_ok=True)
        with self.fetched(head, PageChecksums()) as patch:
            if patch is None:
                return None
            patch.install(path, ordinary_header(patch.read(1), head), head.pages, lambda _: None)
            return path

    def _refusal(self, text: str) -> SendingRefused:
        hint = (
            f"to get the cluster's version, run: peernode sql recover -k {self._bridge.keyspace} --to NEW; "
            "to replace that version with this file, pass --take-over"
        )
        return SendingRefused(f"not sending, because {text}", hint=hint)
