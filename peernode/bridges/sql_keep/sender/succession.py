"""Decides whether the file of `sql keep --send-only` (a sender) may replace the cluster's version of the database.

Only exact evidence refuses a file or raises an alarm, because ordinary updates and a restored backup can result in
identical files. docs/guide/sqlite-copies.md has the rules for users:

- A missing or empty file is refused, and so is one whose change counter or schema cookie has gone back on the same
  inode. So is a sender that finds changes which it has not written: it has a rival, or is a clone or an old disk.
- Another inode, a truncation, or shrinking that SQLite cannot have caused shows that the file was *replaced*. The
  cluster's version is saved under a dated name. If a table has lost most of its rows, that is reported.
- After any other change that no sender has watched, the cluster's version is kept as the previous one.
"""

import math
import time
from pathlib import Path
from shlex import quote

from ....client import NotAllowed, PeernodeError
from ...history_space import NO_SPACE
from ...main_loop import Bridge
from ...replica_freshness import awaiting_member, is_behind, sync_status_of
from ..passive.file_mark import FileMark
from ..passive.reader import PassiveFile
from ..passive.spool import Spool
from ..shared.file_comparison import describe_lost_rows, has_all_rows
from ..shared.page_checksums import AUTO_VACUUM_OFFSET, FileHead, header_word
from ..shared.sender_state import SenderFiles, SenderState, Worth
from ..shared.sent_format import FENCE_CEILING, FENCE_LIMIT, IMAGE_PREFIX, TERM_SHIFT
from ..shared.sent_store import Edition, SentStore
from .previous_version import PreviousVersion
from .stored_versions import StoredVersions, unless_full

UNANSWERED_REST_S = 15.0
"""How long a sender on a leaf asks its member nothing after a missing answer, whose wait has held up all sending."""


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
        self._bridge = bridge
        self._file = file
        self._store = store
        self._spool = spool
        self.may_take_over, self.is_admitted = may_take_over, False
        self._files, owner = SenderFiles(file.path), f"{bridge.cluster_id} {bridge.keyspace}"
        self.state = self._files.load_for(owner) or SenderState(owner, 0, {})
        self.versions = StoredVersions(
            bridge.node,
            bridge.keyspace,
            self._files.temporary("version"),
            lambda transfer: file.on_progress(transfer),
        )
        self.previous = PreviousVersion(self._files.directory, self.versions)
        self._may_have_lost_state = True
        file.mark = self.state.mark
        self._rival = self._unsaved = ""
        self._was_current = False
        self._unanswered_s = -math.inf
        self._saved: dict[int, Path] = {}
        """Where this process has saved the last version of each replaced sender's log, by fencing token."""

    @property
    def problems(self) -> list[str]:
        """Conditions that need the operator, but do not stop the sending."""
        return [problem for problem in (self._rival, self._unsaved) if problem]

    @property
    def is_unanswered(self) -> bool:
        """Whether this leaf's member has recently failed to answer in time, as behind the queue of a download."""
        return time.monotonic() < self._unanswered_s + UNANSWERED_REST_S

    def save_state(self) -> None:
        self._files.save(self.state)

    def check(self, editions: list[Edition]) -> bool:
        """Check that the file's current snapshot may be sent, and raise `SendingRefused` if it may not.

        Returns False if there is nothing to send, because both the file and the keyspace are empty.
        """
        self._check_rivals(editions)
        if not self._admit(editions):
            return False
        if self.state.floor >= FENCE_LIMIT:
            self._reclaim_fences(editions)
        self._unsaved = ""
        unseen = self._unseen(editions)
        if lacking := next((edition for edition in unseen if not self._store.has_image(edition)), None):
            key = quote((IMAGE_PREFIX + lacking.id).decode(errors="replace"))
            self._unsaved = (
                f"a version from {lacking.head.writer} cannot be saved until its base image arrives; "
                f"if that is lost, run: peernode del {key} -k {self._bridge.keyspace}"
            )
        if any(map(self._store.has_image, unseen)) and self.has_current_view():
            self._save_unseen(self._store.editions())
        return True

    def prepare_deletion(self) -> bool:
        """Save the versions from earlier senders that the local file may lack, before their keys are deleted.

        Returns False if this node may not have received all those versions, in which case nothing may be deleted.
        Otherwise `SenderState.has_seen` tells which ones may be deleted. Once this has succeeded, deleting this
        sender's own versions does not require the node to be in sync again.
        """
        if not self._was_current or any(
            not self.state.owns(edition.fence) for edition in self._store.editions()
        ):
            if not self.has_current_view():
                return False
            self._save_unseen(self._store.editions())
        self._was_current = True
        return True

    def report_orphans(self, latest: Edition) -> None:
        """Report and delete another sender's log records that precede the log `latest`, and whose base image is gone.

        Such records are useless without that full copy of the database. The other sender wrote them while this one,
        or its predecessor, was deleting the image and the rest of the log.
        """

        def unseen_fences() -> set[int]:
            orphans = self._store.orphans()
            return {at[0] for at in orphans if at[0] < latest.fence and not self.state.has_seen(*at)}

        if unseen_fences() and self.has_current_view() and (fences := unseen_fences()):
            self._report("changes of an earlier sender came late, and could not be saved; its file has them")
            self._store.delete(lambda fence, _: fence in fences)

    def has_current_view(self) -> bool:
        """Return whether this node is up to date: it has synced with a reachable member, and lacks no known write."""
        node = self._bridge.node
        if self.is_unanswered or self._store.is_cut_off() or is_behind(node, allows_lag=True):
            return False
        try:
            peers = [peer for peer in sync_status_of(node)["peers"] if peer["state"] == "alive"]
            if self._bridge.is_on_leaf and not all(peer.get("compared", True) for peer in peers):
                # That is also so while another member is down, which must not stop the sender.
                with awaiting_member(node):
                    answer = node.call("sync.wait", keyspaces=[], timeout_ms=0)
                if not answer["is_answered"]:
                    self._unanswered_s = time.monotonic()
                    return False
                return not any(missing["state"] == "behind" for missing in answer["missing"])
        except NotAllowed:
            return True
        is_compared = not peers or any(peer.get("compared", True) for peer in peers)
        return is_compared and not any(peer["behind"] for peer in peers)

    def _unseen(self, editions: list[Edition]) -> list[Edition]:
        state = self.state
        return [
            edition
            for edition in editions
            if edition.fence < state.floor and not state.has_seen(edition.fence, edition.records)
        ]

    def _save_unseen(self, editions: list[Edition]) -> None:
        """Save, as files, the last version in each log of an earlier sender, unless the local file descends from it.

        A version that cannot be saved is not recorded in `SenderState.seen`, so its keys are not deleted.
        """
        state = self.state
        for edition in self._unseen(editions):
            if state.has_seen(edition.fence, edition.records):  # a later edition has inherited it
                continue
            if edition.head.total == self._file.checksums.total or self._save_edition(edition):
                for _, fence, records in edition.segments:
                    state.seen[fence] = max(records, state.seen.get(fence, 0))
                self.save_state()

    def _save_edition(self, edition: Edition) -> bool:
        """Save the last database version in the log `edition` as a file, and return whether that succeeded.

        The file replaces any that this process has saved from the same log before.
        """
        head = edition.head
        name = self._file.path.name
        earlier = self._saved.get(edition.fence)
        if not self._store.has_image(edition):
            return False
        if head.total == self.state.saved_total:
            return True
        # A version that this sender has merely forgotten shows no loss.
        worth = Worth.REPLACED if self._may_be_from_backup(self.state, edition) else Worth.REPORTED
        if earlier or self._files.has_place(self.state, worth):
            with self.versions.written(edition) as version:
                if version is not None:
                    saved = version.replace(earlier) if earlier else self._add_saved(version, worth)
                    self._saved[edition.fence] = saved
                    if worth is Worth.REPORTED:
                        self._report(
                            f"{name} may lack changes from {head.writer}, whose version is saved in {saved}"
                        )
                    return True
        self._unsaved = (
            f"the keyspace {self._bridge.keyspace!r} keeps a version from {head.writer} that {name} may lack, until "
            f"it can be saved; make room, or delete a saved version, in {self._files.directory}"
        )
        return False

    def _reclaim_fences(self, editions: list[Edition]) -> None:
        """Save and delete the versions whose fencing tokens are too high to be exceeded, and take over.

        Only forged data can contain such tokens. The version is deleted even if it cannot be saved, because it would
        otherwise block sending forever. Always raises a retryable PeernodeError, because the keyspace must be read
        again.
        """
        state = self.state
        if self.has_current_view():
            editions = self._store.editions()
            if blocking := [edition for edition in editions if max(edition.fences) >= FENCE_CEILING]:
                self._save_unseen(blocking)
                if self._unseen(blocking):
                    self._report("a forged version could not be saved before it was deleted")
                fences = {edition.fence for edition in blocking}
                self._store.delete(lambda fence, _: fence in fences or fence >= FENCE_CEILING)
            else:
                state.seen |= {
                    fence: records for fence, records in state.sent.items() if fence < FENCE_CEILING
                }
                state.sent = {}
                state.begin_term(highest_fence(editions))
                self.save_state()
        raise PeernodeError("removing the versions of a sender that has used up all terms", retryable=True)

    def _check_rivals(self, editions: list[Edition]) -> None:
        """Handle the versions that another sender has written: take over, raise `SendingRefused` or report a problem.

        Of two senders, only the one with the highest fencing token continues.
        """
        state = self.state
        if editions and not (state.sent or state.floor):
            self._adopt_state_of_old_cluster(editions[0])
        rivals = [edition for edition in editions if not state.may_replace(edition.fence, edition.records)]
        self._rival = ""
        may_send = self.is_admitted or (
            rivals[:1] == editions[:1] and self._file.has_data and not state.is_refused
        )
        if rivals and may_send and all(self._may_be_from_backup(state, edition) for edition in rivals):
            self._take_over(editions)
        elif rivals and self._file.has_data and (self.may_take_over or self._continues_own(editions[0])):
            if not self.may_take_over:
                state.saved_total = editions[0].head.total
            self._take_over(editions)
        elif rivals:
            text = (
                f"the keyspace {self._bridge.keyspace!r} has changes from {rivals[0].head.writer} that "
                f"{self._file.path.name} may lack: there is a second sender, this disk is an old copy, "
                f"or {self._files.directory} was lost"
            )
            if rivals[0] is editions[0]:
                raise self._refusal(text)
            self._rival = f"{text}; stop the wrong sender, and restart the right one with --take-over"

    def _may_be_from_backup(self, state: SenderState, edition: Edition) -> bool:
        """Return whether the log `edition` seems to be an old one of this sender, restored from a cluster backup."""
        return edition.head.writer == self._bridge.name and state.has_forgotten(edition.fence)

    def _adopt_state_of_old_cluster(self, edition: Edition) -> None:
        """Reuse the state that this sender saved for a previous cluster, if the current one is a restore of it.

        That is assumed if this sender seems to have written the stored log `edition`.
        """
        old = self._files.load()
        if old and (
            edition.records <= old.sent.get(edition.fence, -1) or self._may_be_from_backup(old, edition)
        ):
            vars(self.state).update(vars(old), of=self.state.of)
            self.save_state()

    def _continues_own(self, edition: Edition) -> bool:
        """Return whether this sender wrote the log `edition` before losing its state, and the file lacks no row.

        The file is compared with the last version in that log. Its rows may have been updated since.
        """
        file, head = self._file, edition.head
        if not self._may_have_lost_state or self.is_admitted or head.writer != self._bridge.name:
            return False
        if self.state.sent and edition.fence >> TERM_SHIFT > self.state.term:  # another file has taken over
            return False
        if not (self.has_current_view() and self._store.has_image(edition)):
            if self.is_unanswered:  # a refusal would end the command
                raise PeernodeError("this leaf's member does not answer in time", retryable=True)
            return False
        is_continued = file.checksums.total == head.total
        if not (self.state.sent or file.checksums.total in edition.totals) and (
            copy := self._held_database()
        ):
            with self.versions.written(edition) as version:
                is_continued = version is not None and has_all_rows(copy, version)
        self._may_have_lost_state = False
        return is_continued

    def _take_over(self, editions: list[Edition]) -> None:
        self.state.begin_term(max(self.state.floor, highest_fence(editions), *self.state.sent))
        self.state.is_refused = False
        self.save_state()
        self._bridge.log(f"taking over the keyspace {self._bridge.keyspace!r} from {editions[0].head.writer}")

    def _admit(self, editions: list[Edition]) -> bool:
        """Judge the file's snapshot, and return False if there is nothing to send. Raises `SendingRefused`."""
        file = self._file
        state = self.state
        mark = self._file.mark
        is_watched, self.is_admitted = self.is_admitted and not file.is_suspect, False
        if mark is None or not file.has_data:
            if editions and file.checksums.total != editions[0].head.total:
                raise self._refusal(f"{file.path.name} is missing or empty")
            return False
        is_judged = not is_watched
        if editions and mark.total != editions[0].head.total:
            is_judged |= self._check_succession(editions[0], mark, is_watched=is_watched)
        if is_judged and (state.is_refused or (state.sent and state.mark != mark)):
            file.sync()
            state.is_refused, state.mark = False, mark
            self.save_state()
        self.is_admitted, self._may_have_lost_state = bool(editions), not editions
        file.is_suspect = file.was_truncated = False
        return True

    def _check_succession(self, edition: Edition, mark: FileMark, *, is_watched: bool) -> bool:
        """Refuse the file with this `mark`, or keep the cluster's version. Return whether the file was replaced."""
        file = self._file
        state = self.state
        head = edition.head
        is_foreign = edition.records > state.sent.get(edition.fence, -1)
        if is_foreign and (is_watched or state.saved_total != head.total or state.saved_names):
            return False  # `_save_unseen` looks after a version from which the file was not recovered
        # A recovered file has no mark, and one of version 0.6 has no schema cookie or size.
        last = state.mark or mark._replace(total=head.total, counter=0, pages=0)
        if not last.pages and last.total == head.total:
            last = last._replace(schema=head.schema, pages=head.pages)
        has_gone_back = state.is_refused or mark.counter < last.counter or mark.schema < last.schema
        is_same_file = mark.is_same_file(last) and not file.was_truncated
        if has_gone_back and is_same_file and state.mark and not self.may_take_over:
            if not state.is_refused:
                state.is_refused = True
                self.save_state()
            raise self._refusal(f"{file.path.name} is older than the cluster's version")
        # Without auto-vacuum, only VACUUM and a restore shrink a file, and both raise the cookie.
        may_shrink = mark.schema > last.schema or header_word(file.first_page, AUTO_VACUUM_OFFSET)
        is_replaced = has_gone_back or not is_same_file or (mark.pages < last.pages and not may_shrink)
        if is_replaced and not self._save_replaced(edition):
            self._disown(edition.fence)
        elif not (is_replaced or is_watched) and mark.total != last.total:
            self._keep_previous(head)
            if is_foreign:  # nothing shows whether this is still the file that was recovered
                self._save_replaced(edition, is_certain=False)
        return is_replaced

    def _keep_previous(self, head: FileHead) -> None:
        path = self._file.path
        outcome = "there is no room to keep the version before them"
        with unless_full():
            self.previous.keep(head)
            outcome = f"for the version before them, run: peernode sql recover {quote(str(path))} --previous --to NEW"
        self._bridge.log(f"{path.name} has changes that no sender has watched; {outcome}")

    def _save_replaced(self, edition: Edition, *, is_certain: bool = True) -> bool:
        """Save the last version in `edition`, because the file was replaced, and report a loss of most rows.

        Unless the replacement `is_certain`, nothing is reported, and a version whose rows the file has is not saved.
        Returns False if the version cannot be examined or saved now.
        """
        state = self.state
        head = edition.head
        name = self._file.path.name
        if (copy := self._held_database()) is None:
            return False
        with self.versions.written(edition) as version:
            if version is None:
                self._spool.close()
                return False
            # `_continues_own` may have admitted an old file of this sender only by its numbers of rows.
            if not is_certain and has_all_rows(
                copy, version, allows_updates=head.writer != self._bridge.name
            ):
                return True
            loss = describe_lost_rows(copy, version) if is_certain else ""
            worth = Worth.REPORTED if loss else Worth.SPARE if has_all_rows(copy, version) else Worth.REPLACED
            if not self._files.has_place(state, worth):
                self._keep_previous(head)
                return not loss
            saved, state.saved_total = self._add_saved(version, worth), head.total
        if loss:
            self._report(f"{name} was replaced, and {loss}; the version before that is saved in {saved}")
        return True

    def _held_database(self) -> Path | None:
        """Return a temporary copy of the file's snapshot, or None if there is no room."""
        try:
            return self._spool.hold_database()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._spool.close()
            return None

    def _disown(self, fence: int) -> None:
        """Treat this sender's log with this fencing token as another sender's, which is deleted only once saved."""
        state = self.state
        state.begin_term(max([state.floor, *state.sent]))
        state.sent.pop(fence, None)
        state.saved_total = None
        self.save_state()

    def _add_saved(self, version: Path, worth: Worth) -> Path:
        saved = self._files.add_saved(self.state, version, worth)
        self.save_state()
        self._bridge.log(f"the cluster's version, which {self._file.path.name} replaces, is saved in {saved}")
        return saved

    def _report(self, problem: str) -> None:
        self._files.add_notice(problem)
        self._bridge.log(problem)

    def _refusal(self, text: str) -> SendingRefused:
        hint = (
            f"to get the cluster's version, run: peernode sql recover -k {self._bridge.keyspace} --to NEW; "
            "to replace that version with this file, pass --take-over"
        )
        return SendingRefused(f"not sending, because {text}", hint=hint)


def highest_fence(editions: list[Edition]) -> int:
    """Return the highest stored fencing token, which a new sender must exceed so that its versions are preferred."""
    return max((max(edition.fences) for edition in editions), default=0)
