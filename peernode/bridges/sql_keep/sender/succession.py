"""Decides whether the file of `sql keep --send-only` (a sender) may replace the cluster's version of the database.

If the file may be older, the cluster's version is first saved as a local file. docs/guide/sqlite-copies.md lists the
cases in which sending is refused. In these uncertain cases, the file is sent:

- It was replaced or restored, or equals a recent version. The cluster's version is saved, and `health` names it.
- It merely has fewer pages or rows, as after a delete. The version is saved if there is room, and reported for a day.
- VACUUM has compacted it. That causes no alarm unless it lacks rows.
- The cluster was restored from an older backup. A version that is too old for the sender to remember is saved.

A file that has changed while no sender was running may have been overwritten with a backup. Except in the cases
listed below, it counts as restored. If a file is replaced while an application has it open in WAL mode, the new one
is judged in the same way, and `health` reports a problem until the application closes the old one.

A file that has changed while no sender watched it causes no alarm in these cases:

- It still has the WAL that was last sent, and only that WAL has changed it.
- It has the rows that the last sent change inserted, or else one that it updated, and none that it replaced or
  deleted. If all that this change wrote has changed again, earlier changes decide. A large change, or one that began
  a new base image, is not examined. A file on a new disk passes if a change is found.
- It has every row of the cluster's version.
- Only one version was ever sent, and the file does not seem to lack its last rows.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from shlex import quote

from ....client import NotAllowed, PeernodeError
from ....responses import CaughtUp
from ....system.disk_usage import disk_usage
from ...history_space import NO_SPACE
from ...main_loop import Bridge
from ...replica_freshness import is_behind
from ..passive.file_mark import FileMark
from ..passive.obstacles import NoSnapshot
from ..passive.reader import PassiveFile
from ..passive.spool import Spool
from ..shared.page_checksums import SCHEMA_COOKIE_OFFSET, FileHead, header_word
from ..shared.page_collections import PageSet
from ..shared.sender_state import SenderFiles, SenderState
from ..shared.sent_format import FENCE_CEILING, FENCE_LIMIT, IMAGE_PREFIX, TERM_SHIFT
from ..shared.sent_store import Epoch, SentStore
from .file_comparison import Trace, has_all_rows, holds_less, is_intact, is_older, lacks_last_rows
from .replaced_rows import keep_replaced_rows
from .stored_versions import EpochStore, StoredVersions

DAMAGE_CHECK_REST = 20
"""The minimum interval between integrity checks of a damaged, changing file, as a multiple of a check's duration."""
PRECAUTION_ROOM = 4
"""The free disk space required to save the cluster's version as a precaution, as a multiple of its size."""


class Sign(Enum):
    """A kind of evidence that the file of `sql keep --send-only` is older than the cluster's version."""

    SMALLER = auto()
    """The file has fewer pages or rows, as it also has after an ordinary delete."""
    GONE_BACK = auto()
    """The file equals an earlier version, has another page size, or has other rows in place of the last ones."""


class SendingRefused(PeernodeError):
    """Raised if `sql keep --send-only` must not replace the cluster's version until the operator has decided."""

    code = "conflict"


class Succession:
    """Keeps `sql keep --send-only` from overwriting a newer version with an old file, or another sender's data.

    With `may_take_over` (`--take-over`), it takes the keyspace over from the other senders that it finds at its
    start.
    """

    def __init__(
        self, bridge: Bridge, file: PassiveFile, store: SentStore, spool: Spool, *, may_take_over: bool
    ) -> None:
        self._bridge, self._file, self._store, self._spool = bridge, file, store, spool
        self.versions = StoredVersions(file, store, spool)
        self.may_take_over, self.is_admitted = may_take_over, False
        self._files, owner = SenderFiles(file.path), f"{bridge.cluster_id} {bridge.keyspace}"
        self.state = self._files.load_for(owner) or SenderState(owner, 0, {})
        self._may_have_lost_state = self._is_starting = True
        file.mark = self.state.mark
        self._rival = self._unsaved = ""
        self._was_current = False
        self._saved: dict[int, Path] = {}
        """Where this process has saved the last version of each replaced sender's log, by fencing token."""
        self._outdated: FileMark | None = None
        """The identity of the file that was last found to lack rows of the cluster's version."""
        self._intact_total: int | None = None
        self._damaged_total: int | None = None
        self._check_due_s = 0.0

    @property
    def problems(self) -> list[str]:
        """Warnings for the operator that do not stop the sending, such as about saved versions."""
        saved = [
            f"{self._file.path.name} may be older than the cluster's version, which it has replaced; "
            f"that version is saved in {it}: delete that file if you do not need it"
            for it in self._files.reported_paths(self.state)
        ]
        unsaved = (
            f"{self._file.path.name} may be older than the cluster's version, which it has replaced and which could "
            "not be saved; if you need that version, use `sql recover --before` on a copy"
        )
        return [it for it in (self._rival, self._unsaved, *saved, unsaved * self._files.has_unsaved) if it]

    def save_state(self) -> None:
        self._files.save(self.state)

    def check(self, epochs: list[Epoch]) -> bool:
        """Check that the file's current snapshot may be sent, and raise `SendingRefused` if it may not.

        Returns False if there is nothing to send, because both the file and the keyspace are empty.
        """
        self._check_rivals(epochs)
        is_trusted = self.is_admitted and not (self._file.is_suspect or self._file.may_be_overwritten)
        if not (is_trusted or self._admit(epochs)):
            return False
        if self.state.floor >= FENCE_LIMIT:
            self._reclaim_fences(epochs)
        self._unsaved = ""
        unseen = self._unseen(epochs)
        if lacking := next((it for it in unseen if not self._store.has_image(it)), None):
            key = quote((IMAGE_PREFIX + lacking.id).decode(errors="replace"))
            self._unsaved = (
                f"a version from {lacking.head.writer} cannot be saved until its base image arrives; "
                f"if that is lost, run: peernode del {key} -k {self._bridge.keyspace}"
            )
        if any(map(self._store.has_image, unseen)) and self.has_current_view():
            self._save_unseen(self._store.epochs())
        return True

    def prepare_deletion(self) -> bool:
        """Save the versions from earlier senders that the local file may lack, before their keys are deleted.

        Returns False if this node may not have received all those versions, in which case nothing may be deleted.
        Otherwise `SenderState.has_seen` tells which ones may be deleted. Once this has succeeded, deleting this
        sender's own versions does not require the node to be in sync again.
        """
        if not self._was_current or any(not self.state.owns(it.fence) for it in self._store.epochs()):
            if not self.has_current_view():
                return False
            self._save_unseen(self._store.epochs())
        self._was_current = True
        return True

    def report_orphans(self, latest: Epoch) -> None:
        """Report and delete another sender's log records that precede the log `latest`, and whose base image is gone.

        Such records are useless without that full copy of the database. The other sender wrote them while this one,
        or its predecessor, was deleting the image and the rest of the log.
        """

        def unseen_fences() -> set[int]:
            orphans = self._store.orphans()
            return {at[0] for at in orphans if at[0] < latest.fence and not self.state.has_seen(*at)}

        if unseen_fences() and self.has_current_view() and (fences := unseen_fences()):
            self._files.note_unsaved()
            self._bridge.log(
                "changes of an earlier sender have arrived too late to be saved; its file has them"
            )
            self._store.delete(lambda fence, _: fence in fences)

    def has_current_view(self) -> bool:
        """Return whether this node is up to date: it has synced with a reachable member, and lacks no known write."""
        node = self._bridge.node
        if self._store.is_cut_off() or is_behind(node, allows_lag=True):
            return False
        try:
            peers = [it for it in node.sync_status()["peers"] if it["state"] == "alive"]
            if self._bridge.is_on_leaf and not all(it.get("compared", True) for it in peers):
                # That is also so while another member is down, which must not stop the sender.
                answer = node.call("sync.wait", keyspaces=[], timeout_ms=0)
                is_lagging = any(it["state"] == "behind" for it in answer["missing"])
                return not is_lagging and _is_answered(answer)
        except NotAllowed:
            return True
        is_compared = not peers or any(it.get("compared", True) for it in peers)
        return is_compared and not any(it["behind"] for it in peers)

    def _unseen(self, epochs: list[Epoch]) -> list[Epoch]:
        state = self.state
        return [it for it in epochs if it.fence < state.floor and not state.has_seen(it.fence, it.records)]

    def _save_unseen(self, epochs: list[Epoch]) -> None:
        """Save, as files, the last version in each log of an earlier sender, unless the local file descends from it.

        A version that cannot be saved is not recorded in `SenderState.seen`, so its keys are not deleted.
        """
        state = self.state
        for epoch in self._unseen(epochs):
            if state.has_seen(epoch.fence, epoch.records):  # a later epoch has inherited it
                continue
            if epoch.head.total == self._file.checksums.total or self._save_epoch(epoch):
                for _, fence, records in (*epoch.image.inherited, (epoch.id, epoch.fence, epoch.records)):
                    state.seen[fence] = max(records, state.seen.get(fence, 0))
                self.save_state()

    def _save_epoch(self, epoch: Epoch) -> bool:
        """Save the last database version in the log `epoch` as a file, and return whether that succeeded.

        The file replaces any that this process has saved from the same log before.
        """
        store, earlier = EpochStore(self._bridge, epoch), self._saved.get(epoch.fence)
        if not self._store.has_image(epoch):
            return False
        if epoch.head.total == self.state.saved_total:
            # The file was recovered from this version, but something may have overwritten it since.
            if not self.state.saved_names and self._sign_of_age(epoch, store):
                self._keep_as_precaution(epoch.head, store, is_doubtful=True, is_smaller=True)
            return True
        has_place = earlier or self._files.has_place(self.state)
        version = self.versions.write(epoch.head, store) if has_place else None
        if version is None:
            self._unsaved = (
                f"the keyspace {self._bridge.keyspace!r} keeps a version from {epoch.head.writer} that "
                f"{self._file.path.name} may lack, until it can be saved; check for room in {self._files.directory}"
            )
            return False
        if earlier:
            earlier.unlink(missing_ok=True)
        self._saved[epoch.fence] = self._report_saved(version)
        return True

    def _reclaim_fences(self, epochs: list[Epoch]) -> None:
        """Save and delete the versions whose fencing tokens are too high to be exceeded, and take over.

        Only forged data can contain such tokens. The version is deleted even if it cannot be saved, because it would
        otherwise block sending forever. Always raises a retryable PeernodeError, because the keyspace must be read
        again.
        """
        state = self.state
        if self.has_current_view():
            epochs = self._store.epochs()
            if blocking := [it for it in epochs if max(it.fences) >= FENCE_CEILING]:
                self._save_unseen(blocking)
                if self._unseen(blocking):
                    self._files.note_unsaved()
                fences = {it.fence for it in blocking}
                self._store.delete(lambda fence, _: fence in fences or fence >= FENCE_CEILING)
            else:
                state.seen |= {it: records for it, records in state.sent.items() if it < FENCE_CEILING}
                state.sent = {}
                state.begin_term(highest_fence(epochs))
                self.save_state()
        raise PeernodeError("removing the versions of a sender that has used up all terms", retryable=True)

    def _check_rivals(self, epochs: list[Epoch]) -> None:
        """Handle the versions that another sender has written: take over, raise `SendingRefused` or report a problem.

        Of two senders, only the one with the highest fencing token continues.
        """
        state = self.state
        if epochs and not (state.sent or state.floor):
            self._adopt_state_of_old_cluster(epochs[0])
        rivals = [it for it in epochs if not state.may_replace(it.fence, it.records)]
        self._rival = ""
        may_send = self.is_admitted or (
            rivals[:1] == epochs[:1] and self._file.has_data and not state.is_refused
        )
        if rivals and may_send and all(self._may_be_from_backup(state, it) for it in rivals):
            self._take_over(epochs)
        elif rivals and self._file.has_data and (self.may_take_over or self._continues_own(epochs[0])):
            if not self.may_take_over:
                state.saved_total = epochs[0].head.total
            self._take_over(epochs)
        elif rivals:
            text = (
                f"the keyspace {self._bridge.keyspace!r} has changes from {rivals[0].head.writer} that "
                f"{self._file.path.name} may lack: there is a second sender, this disk is an old copy, "
                f"or {self._files.directory} was lost"
            )
            if rivals[0] is epochs[0]:
                raise self._refusal(text)
            self._rival = f"{text}; stop the wrong sender, and restart the right one with --take-over"

    def _may_be_from_backup(self, state: SenderState, epoch: Epoch) -> bool:
        """Return whether the log `epoch` seems to be an old one of this sender, restored from a cluster backup."""
        return epoch.head.writer == self._bridge.name and state.has_forgotten(epoch.fence)

    def _adopt_state_of_old_cluster(self, epoch: Epoch) -> None:
        """Reuse the state that this sender saved for a previous cluster, if the current one is a restore of it.

        That is assumed if this sender seems to have written the stored log `epoch`.
        """
        file, old = self._file, self._files.load()
        if old and (epoch.records <= old.sent.get(epoch.fence, -1) or self._may_be_from_backup(old, epoch)):
            vars(self.state).update(vars(old), of=self.state.of)
            file.is_suspect |= bool(file.mark and old.mark and not file.mark.may_follow(old.mark))
            self.save_state()

    def _continues_own(self, epoch: Epoch) -> bool:
        """Return whether this sender wrote the log `epoch` before losing its state, and the file lacks no row.

        The file is compared with the last version in that log. Its rows may have been updated since.
        """
        file, head = self._file, epoch.head
        if not self._may_have_lost_state or self.is_admitted or head.writer != self._bridge.name:
            return False
        if self.state.sent and epoch.fence >> TERM_SHIFT > self.state.term:  # another file has taken over
            return False
        if not (self.has_current_view() and self._store.has_image(epoch)):
            return False
        is_continued = file.checksums.total == head.total
        may_be_later = not (self.state.sent or file.checksums.total in epoch.totals or is_older(file, head))
        if may_be_later and (copy := self._intact_copy()) and (version := self.versions.write(head)):
            if is_continued := has_all_rows(copy, version):
                self._keep_previous(version, "has lost its sender's state, but no row")
            elif is_continued := has_all_rows(copy, version, allows_updates=True):
                self._report_saved(version)
            else:
                version.unlink()
        self._may_have_lost_state = False
        return is_continued

    def _take_over(self, epochs: list[Epoch]) -> None:
        self.state.begin_term(max(self.state.floor, highest_fence(epochs), *self.state.sent))
        self.state.is_refused = self.state.was_missing = False
        self.save_state()
        self._bridge.log(f"taking over the keyspace {self._bridge.keyspace!r} from {epochs[0].head.writer}")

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
        self.is_admitted = bool(epochs)
        file.is_suspect = file.may_be_overwritten = file.was_swapped = False
        self._may_have_lost_state, self._is_starting = not epochs, False
        return True

    def _check_succession(self, epoch: Epoch) -> None:
        """Raise `SendingRefused` if the local file cannot be a later state of the cluster's version.

        If the file may or may not be one, the cluster's version is saved before the file replaces it.
        """
        file, state, head = self._file, self.state, epoch.head
        if self._is_starting and not state.is_refused and self._is_last_sent_file(epoch):
            self._keep_as_precaution(head, is_doubtful=False)
            return
        is_new_file = state.was_missing and not (
            file.mark and state.mark and file.mark.is_same_file(state.mark)
        )
        is_old = state.is_refused or is_new_file or (state.owns(epoch.fence) and is_older(file, head))
        if is_old and file.has_data and not self.may_take_over and self._has_all_rows_of(head):
            return
        if not file.has_data or (is_old and not self.may_take_over):
            self._remember_refusal()
            raise self._refusal(f"{file.path.name} is missing, empty or older than the cluster's version")
        is_foreign = epoch.records > state.sent.get(epoch.fence, -1)  # `_save_unseen` looks after those
        if is_foreign or state.saved_total == head.total:
            if file.is_suspect or file.may_be_overwritten:
                self._intact_copy()
        elif not (is_old or file.is_suspect or (sign := self._sign_of_age(epoch)) is Sign.GONE_BACK):
            self._check_unwatched_changes(epoch, is_smaller=sign is Sign.SMALLER)
        else:
            copy = self._intact_copy()
            is_rebuilt = header_word(file.first_page, SCHEMA_COOKIE_OFFSET) > head.schema
            if not self._store.has_image(epoch):
                self._disown(epoch.fence)
            self._save_current(unless_within=copy if is_rebuilt else None)

    def _is_last_sent_file(self, epoch: Epoch) -> bool:
        """Return whether the local file is the one that this sender last sent, or a copy of it with later changes.

        Such a file can seem outdated if the cluster was restored from a backup, or the file was moved to another
        disk.
        """
        file, mark, last, sent = self._file, self._file.mark, self.state.mark, self.state.sent
        if not (mark and last and file.has_data and epoch.records <= sent.get(epoch.fence, -1)):
            return False
        if mark.total == last.total:
            return (epoch.fence, epoch.records) < max(sent.items())
        is_rebuilt = header_word(file.first_page, SCHEMA_COOKIE_OFFSET) != epoch.head.schema
        if (
            mark.is_same_file(last)
            or mark.counter < last.next_counter
            or is_rebuilt
            or self._sign_of_age(epoch)
        ):
            return False
        if (trace := self.versions.find_last_change(epoch, self.state.mark)) is Trace.REVERTED or not (
            copy := self._intact_copy()
        ):
            return False
        if trace is Trace.PRESENT:
            return True
        if not (version := self.versions.write(epoch.head)):
            return False
        is_complete = has_all_rows(copy, version)
        version.unlink()
        return is_complete

    def _has_all_rows_of(self, head: FileHead) -> bool:
        """Return whether a local file that seems outdated has every row of the version `head`, and if so save `head`.

        Rows are compared because a file that was recovered from a history has a new schema cookie, and so seems
        older. A file that lacks rows is not compared again.
        """
        mark = self._file.mark
        if mark is None or (self._outdated and mark.is_same_file(self._outdated)):
            return False
        copy = None
        with suppress(SendingRefused):  # the caller refuses it, and remembers that
            copy = self._intact_copy()
        if copy and (version := self.versions.write(head)):
            if has_all_rows(copy, version):
                self._keep_previous(version, "was replaced by a file that lacks no row")
                return True
            version.unlink()
            self._outdated = mark
        self._spool.close()
        return False

    def _check_unwatched_changes(self, epoch: Epoch, *, is_smaller: bool) -> None:
        mark = self.state.mark
        if is_smaller:
            self._keep_as_precaution(epoch.head, is_doubtful=True, is_smaller=True)
        elif mark is None or mark.total != self._file.checksums.total:
            if (trace := self.versions.find_last_change(epoch, self.state.mark)) is Trace.REVERTED:
                self._intact_copy()
                self._save_current()
                return
            is_kept = self._keep_as_precaution(epoch.head, is_doubtful=trace is Trace.UNCERTAIN)
            if trace is Trace.OVERWRITTEN and not is_kept:
                self._files.note_unsaved()

    def _remember_refusal(self) -> None:
        state, before = self.state, (self.state.was_missing, self.state.is_refused)
        if state.mark is not None and not self._files.has_sidecar and not self._file.path.exists():
            state.was_missing = True
        else:
            state.is_refused = True
        if (state.was_missing, state.is_refused) != before:
            self.save_state()

    def _keep_as_precaution(
        self, head: FileHead, store: SentStore | None = None, *, is_doubtful: bool, is_smaller: bool = False
    ) -> bool:
        """Save the version `head` before changes made while no sender was watching the file replace it.

        Returns False if there is no room. If the file `is_doubtful` (it may be a restored backup) and lacks a row of
        `head`, a problem is reported. If the file `is_smaller`, as after an ordinary delete, that report expires by
        itself. A file that may have been overwritten is compared too, but updates of its rows are tolerated.
        """
        is_compared = is_doubtful or self._file.may_be_overwritten
        has_room = disk_usage(self._files.directory).free > PRECAUTION_ROOM * head.pages * head.page_bytes
        has_room &= not is_smaller or self._files.has_place(self.state)
        copy = self._intact_copy() if has_room and is_compared else None
        if not (has_room and (version := self.versions.write(head, store))):
            if is_compared:
                self._files.note_unsaved()
            return False
        if is_compared and not (copy and has_all_rows(copy, version, allows_updates=not is_doubtful)):
            self.state.saved_total = head.total
            self._report_saved(version, is_larger=is_smaller)
        else:
            if not is_doubtful:
                self._keep_replaced_rows(version)
            self._keep_previous(version, "has changes that no sender has watched")
        return True

    def _keep_replaced_rows(self, version: Path) -> None:
        """Save the rows of a replaced version that the local file lacks, unless the file is too busy to be read."""
        try:
            rows = keep_replaced_rows(self._spool.hold_database(), version, self._files.temporary("rows"))
        except (NoSnapshot, OSError, sqlite3.Error) as error:
            self._bridge.log(f"cannot list the rows that {self._file.path.name} has replaced: {error!r}")
            return
        if rows:
            self._bridge.log(
                f"rows of {self._file.path.name} were changed or removed while no sender watched; "
                f"if a backup was restored, {rows} has those that it lacked"
            )

    def _keep_previous(self, version: Path, event: str) -> None:
        kept = version.replace(self._files.previous_path)
        self._bridge.log(f"{self._file.path.name} {event}; the version before that is in {kept}")

    def _intact_copy(self) -> Path | None:
        """Return a temporary copy of the database's snapshot, or None if there is no room.

        Raises `SendingRefused` if the snapshot is damaged.
        """
        total, began_s = self._file.checksums.total, time.monotonic()
        if self._damaged_total is None or (total != self._damaged_total and began_s >= self._check_due_s):
            if (copy := self._held_database()) is None:
                self._spool.close()
                return None
            if total == self._intact_total or is_intact(copy):
                self._intact_total, self._damaged_total = total, None
                return copy
            self._spool.close()
            self._damaged_total = total
            self._check_due_s = began_s + (time.monotonic() - began_s) * DAMAGE_CHECK_REST
        raise self._refusal(f"{self._file.path.name} is damaged")

    def _held_database(self) -> Path | None:
        try:
            return self._spool.hold_database()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            return None

    def _sign_of_age(self, epoch: Epoch, store: SentStore | None = None) -> Sign | None:
        """Return any evidence that the file is older than the last stored version in `epoch`, or else None."""
        file, head = self._file, epoch.head
        if file.page_bytes != head.page_bytes or file.checksums.total in epoch.totals:
            return Sign.GONE_BACK
        if len(file.checksums) < head.pages:
            return Sign.SMALLER
        with self.versions.fetched(head, file.checksums, store) as patch:
            if patch is None:
                return None
            read = self._spool.hold(PageSet(it for it in patch.checksums if it <= head.pages))
            # A sidecar file shows a restored directory by itself, and a migration may rewrite any row.
            is_migrated = header_word(file.first_page, SCHEMA_COOKIE_OFFSET) != head.schema
            needs_rows = not (self._files.has_sidecar or is_migrated)
            if needs_rows and lacks_last_rows(file, patch, head):
                return Sign.GONE_BACK
            return Sign.SMALLER if holds_less(file, read, patch, head) else None

    def _save_current(self, unless_within: Path | None = None) -> None:
        """Save the cluster's version if it differs from the file, and report that as a problem.

        `unless_within` is a copy of the local file, given if VACUUM may have rebuilt that file. If the copy has every
        row of the cluster's version, that version is not kept, and no problem is reported.
        """
        file, head = self._file, self._store.head()
        if head is None or not head.is_whole or head.total == file.checksums.total:
            return
        if (saved := self.versions.write(head)) is None:
            if not self.may_take_over:
                raise self._refusal(f"{file.path.name} may be old, and the cluster's version cannot be saved")
            self._disown(*(it.fence for it in self._store.epochs() if it.head.fence == head.fence))
        elif unless_within and has_all_rows(unless_within, saved):
            saved.unlink()
        elif unless_within and file.was_swapped and has_all_rows(unless_within, saved, allows_updates=True):
            self._keep_previous(saved, "was replaced by a compacted file")
        else:
            self.state.saved_total = head.total
            self._report_saved(saved)

    def _disown(self, *fences: int) -> None:
        """Treat this sender's logs with these fencing tokens as another sender's.

        They are then not deleted until their last versions have been saved.
        """
        state = self.state
        state.begin_term(max([state.floor, *state.sent]))
        state.sent = {it: records for it, records in state.sent.items() if it not in fences}
        self.save_state()

    def _report_saved(self, version: Path, *, is_larger: bool = False) -> Path:
        saved = self._files.add_saved(self.state, version, is_larger=is_larger)
        self.save_state()
        self._bridge.log(f"the cluster's version, which {self._file.path.name} replaces, is saved in {saved}")
        return saved

    def _refusal(self, text: str) -> SendingRefused:
        hint = (
            f"to get the cluster's version, run: peernode sql recover -k {self._bridge.keyspace} --to NEW; "
            "to replace that version with this file, pass --take-over"
        )
        return SendingRefused(f"not sending, because {text}", hint=hint)


def highest_fence(epochs: list[Epoch]) -> int:
    """Return the highest stored fencing token, which a new sender must exceed so that its versions are preferred."""
    return max((max(it.fences) for it in epochs), default=0)


def _is_answered(caught_up: CaughtUp) -> bool:
    """Return whether a `sync.wait` result shows that the member to which this leaf is linked has answered.

    A daemon of version 0.5 omits that field, so the result then counts as answered if no member was unreachable.
    """
    return caught_up.get("is_answered", not caught_up["unreachable"])
