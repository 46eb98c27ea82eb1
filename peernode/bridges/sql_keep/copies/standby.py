"""Updates the local SQLite file to the cluster's version, after saving any local data that this would destroy.

The file is overwritten without a backup only if it matches an ancestor of the cluster's version. The snapshots that
it last matched are recorded in the sidecar file `FILE-peernode`. Losing the sidecar can cause an unnecessary
backup, but never a missing one.
"""

import json
import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ....limits import SENT_VERSIONS_SAVED_MAX
from ....system.atomic_files import SECTOR_BYTES, overwrite_sector, replace_file
from ....system.boot_clock import boot_time_s
from ...main_loop import CopyHost, invalid_error
from ...sqlite_damage import Verdict, judge_file
from ..shared.database import SqliteFile
from ..shared.file_permissions import RECEIVED_PERMISSIONS, FileOwner
from ..shared.page_checksums import FileHead, FileSnapshot, PageChecksums
from ..shared.page_collections import PageMap, PageSet
from ..shared.page_fetcher import PageFetcher
from ..shared.page_patch import PagePatch
from ..shared.page_store import PageStore
from ..shared.preconditions import sidecar_path
from ..shared.raw_file_writer import rename
from ..shared.sender_reports import RecentReports
from ..shared.sent_format import FENCE_CEILING, Bookmark, parse_bookmark
from ..shared.sent_store import SentStore
from ..shared.tamper_detection import FileTampered, QuietPeriod
from ..shared.transfer import Transfer, TransferCancelled
from ..shared.wal import DatabaseBusy
from .history.recorder import HistoryRecorder

AUDIT_INTERVAL_S = 1.0
"""How often a few pages are compared with their checksums, and the owner of the file is checked."""
RECEIVED_AUDIT_RATIO = 30
"""The factor by which a receive-only copy verifies its pages less often than a standby that may become the writer.

No application will write to such a copy.
"""
BOOKMARK_LAG_RECORDS = 32
"""How many log records a receive-only copy may get ahead of the log position in its state file before saving it.

The next start has to read the records after the saved position again.
"""
MISMATCH_WARNING_S = 10.0
"""A problem is reported if the fetched pages still do not match the cluster's file checksum after this time."""


def keyspace_of(path: Path, cluster_id: str) -> str | None:
    """Return the keyspace in which this cluster replicates the file, if it does."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        cluster, _, keyspace = str(json.loads(sidecar_path(path).read_bytes())["of"]).partition(" ")
        return keyspace if cluster == cluster_id else None
    return None


class LocalCopy:
    """This node's copy of the replicated file, and its position in the cluster's history.

    With `may_discard`, a file with unrelated data is saved and replaced at the first start, instead of causing an
    error. Replaced versions are kept for `history_s`. A copy that `is_receive_only` never publishes a version, and
    does not adopt the owner of the writer's file. With `reports`, the status reports of a `sql keep --send-only`, the
    copy follows that sender even to a version that seems older than its own.
    """

    def __init__(
        self,
        bridge: CopyHost,
        file: SqliteFile,
        page_store: PageStore,
        may_discard: bool,
        history_s: float,
        *,
        is_receive_only: bool = False,
        reports: RecentReports | None = None,
    ) -> None:
        self._bridge = bridge
        self.file = file
        self.page_store = page_store
        self._reports = reports
        self.history = HistoryRecorder(file, history_s, bridge.log, bridge.clock)
        self._writer_name = None if is_receive_only else bridge.name
        """The name under which this copy may have published versions."""
        self._sidecar = sidecar_path(file.path)
        self._owner = f"{bridge.cluster_id} {bridge.keyspace}"
        self._snapshots: list[FileSnapshot] = []
        """The published snapshot that the file last matched, and the next one if an update was in progress."""
        self.on_lost_commits: Callable[[Path], None] = lambda _saved: None
        """A callback that receives the file in which a former writer has saved commits that its successor lacks."""
        self._has_own_snapshots = False
        """Whether this node recorded the snapshots as the writer, and has followed no other writer since."""
        self._saved_bookmark: Bookmark | None = None
        self._saved_names: list[str] = []
        """The names of the backups that this copy made before it went back to an older version from its sender.

        Each is reported as a problem until the user removes it.
        """
        self._may_replace = self._read_sidecar() or may_discard
        self._sent_store = page_store if isinstance(page_store, SentStore) else None
        if self._sent_store:
            self._sent_store.serve_copy(self._saved_bookmark)
        self._schema: tuple[int, int] | None = None
        self.is_source = False
        """Whether this node is or was the writer, and only its own writes have changed the file since the recorded
        snapshots.
        """
        self.at_ms = 0
        """When the writer published the version that the local file contains."""
        self._followed_head: FileHead | None = None
        self.superseded_path: Path | None = None
        """Where the cluster's version was saved, until the local changes that replace it are published."""
        self.problems: dict[str, str] = {}
        """Messages about current problems for the status report, by topic."""
        self._audited_s = self._compared_s = time.monotonic()
        self._ahead_since_s: float | None = None

    def refresh(self) -> None:
        """Pick up changes that other processes made to the file. Move it aside if corrupt or tampered with."""
        try:
            self.file.check()
            if self.file.is_replaced:  # it is not in WAL mode yet, so it was never replicated
                self.file.close()
                self.is_source = False
            self.file.refresh()
        except FileTampered as tampered:
            self._reject(tampered)
        except sqlite3.DatabaseError as error:
            if isinstance(error, sqlite3.OperationalError):
                raise
            if not self._may_replace:
                text = f"SQLite cannot open {self.file.path} as a database: {error}"
                raise invalid_error(
                    text, "check the path, or pass --discard to move the file aside"
                ) from None
            self._bridge.log(
                f"{self.file.path.name} is damaged ({error}), and was moved to {self.file.move_aside()}"
            )

    def audit(self) -> None:
        """At a low rate, verify pages against their checksums, correct the file's owner and prune the history.

        Raises FileTampered.
        """
        if time.monotonic() > self._audited_s + AUDIT_INTERVAL_S:
            self._audited_s = time.monotonic()
            ratio = 1 if self._writer_name else RECEIVED_AUDIT_RATIO
            if self._audited_s >= self._compared_s + ratio * AUDIT_INTERVAL_S:
                self._compared_s = self._audited_s
                self.file.audit()
            self.adopt_owner()
            self.history.step()
            self.problems.pop("history", None)
            if problem := self.history.problem or self.history.loss:
                self.problems["history"] = problem

    def adopt_owner(self, *, quorum: bool = False) -> None:
        """If this standby's file is owned by root, chown it to the owner of the writer's file."""
        missing = self.file.assign_owner(None if self.is_source else self._writer_owner(quorum=quorum))
        if not missing:
            self.problems.pop("owner", None)
        elif "owner" not in self.problems:
            self.problems["owner"] = (
                f"{self.file.path.name} cannot be assigned to the writer's {' and '.join(missing)}, "
                "so the application "
                "may be unable to write it after a failover; create that account on this machine, or chown the file"
            )
            self._bridge.log(self.problems["owner"])

    def _writer_owner(self, *, quorum: bool = False) -> FileOwner | None:
        return self.page_store.owner(quorum=quorum) if self._writer_name else None

    def _reject(self, tampered: FileTampered) -> None:
        """Move aside a file that was changed without SQLite, so that the cluster's version takes its place.

        Before the first copy is complete, the cluster has no version, and the new file is used instead.
        """
        file = self.file
        quiet = QuietPeriod(self.file.path)
        name = self.file.path.name
        # A stopping copy writes no new file, and the waits of a collector's copies would add up.
        while not (quiet.is_reached() or (self._bridge.is_stopped and self._writer_name is None)):
            time.sleep(0.05)
        with suppress(FileTampered):  # more may have happened meanwhile
            file.check()
        head = self._followed_head
        self.history.detach()
        moved = file.move_aside()
        self.is_source = False
        if (not head.is_whole and head.writer == self._writer_name) if head else not self._snapshots:
            if moved:
                rename(moved, file.path)
            self._bridge.log(
                f"{tampered} before it was replicated; starting again with the file that is at its path now"
            )
            file.refresh()
            return
        moved_text = f" The file found at its path is not used, and is now {moved}." if moved else ""
        self._bridge.log_state(  # as a state, so that the role is logged again when the file is back
            f"{tampered} while it was in use.{moved_text} The cluster's version takes its place; restart other "
            "programs that have it open. To restore a backup, run this on the writer: "
            f"sqlite3 {name} '.restore BACKUP'"
        )

    def save_published(self, head: FileHead) -> Path:
        """Save the cluster's version `head` next to the file, and return its path. Raises DatabaseBusy."""
        with (
            PagePatch(PageChecksums(), self.file.path) as patch,
            PageFetcher(self.page_store, patch, self.file.on_progress) as fetcher,
        ):
            if not fetcher.fetch(head):
                raise DatabaseBusy(f"the cluster's version of {self.file.path.name} is not on this node yet")
            return self.file.save_copy(patch.read, head.pages)

    def resume(self, checksums: PageChecksums, unpublished: PageSet) -> None:
        """Open the file after a term as the writer, at whose end it had `checksums` and `unpublished` pages."""
        self.refresh()
        current = self.file.checksums
        self.file.changed = PageSet(unpublished)
        self.file.changed.update(PageMap(checksums.differences(current.of_range(range(1, len(current) + 1)))))

    def record_snapshots(self, *snapshots: FileSnapshot) -> None:
        """Record, in a file next to the database, which published versions it matches or is about to match."""
        if list(snapshots) != self._snapshots:
            self._has_own_snapshots = self.is_source
            self._write_sidecar(list(snapshots))
        self._may_replace = True

    def _write_sidecar(self, snapshots: list[FileSnapshot]) -> None:
        bookmark = self._sent_store.bookmark if self._sent_store else None
        progress = {"bookmark": bookmark.text if bookmark else "", "replaced": self.history.pages_since_image}
        record = {"of": self._owner, "moments": snapshots, **progress}
        record |= {"own": True} if self._has_own_snapshots else {}
        record |= {"saved": self._saved_names} if self._saved_names else {}
        content, temporary = json.dumps(record).encode().ljust(SECTOR_BYTES), Path(f"{self._sidecar}.new")
        # A writer must not wait for a sync.
        if self._writer_name or not overwrite_sector(self._sidecar, content):
            with replace_file(self._sidecar, temporary, mode=0o666, is_synced=False) as file:
                file.write(content)
        self._snapshots = snapshots
        self._saved_bookmark = bookmark

    def follow(self, head: FileHead, *, quorum: bool = False) -> bool:
        """Update the local file to `head` or later. Return whether this node could continue writing from `head`.

        `quorum` means that `head` came from a quorum read. Otherwise it may be stale, so it is reread from a quorum
        before a diverged local file is saved or rejected.
        """
        self.refresh()
        self._followed_head = head
        file, was_writer = self.file, head.writer == self._writer_name and head.snapshot in self._snapshots
        if was_writer and (self.is_source or (not head.is_whole and file.has_data)):
            self.is_source = True
            return True
        self.is_source = False
        self.superseded_path = None
        is_held_back = self._would_go_back(head)
        self._report_saved_states()
        if is_held_back:
            return False
        if file.checksums.total == head.total:
            self.is_source = head.writer == self._writer_name
            self._mark_caught_up(head)
            return True
        ancestor = self._find_ancestor(head)
        if ancestor is None and file.has_data:
            if not quorum:
                newest = self.page_store.head(quorum=True)
                return newest is not None and self.follow(newest, quorum=True)
            if not self._may_replace:
                text = f"{file.path} is not empty and differs from {head.writer}'s version"
                alternative = (
                    "to keep this file instead, use a new --keyspace on all nodes, starting with this one"
                )
                raise invalid_error(
                    text,
                    f"move the file away, or pass --discard to save a copy and replace it; {alternative}",
                )
        with self.history.giving_way():
            return head.is_whole and self._fetch(head, ancestor, was_writer)

    def _would_go_back(self, head: FileHead) -> bool:
        """Return whether a sender's version `head` is older than the local file, and report a problem if that lasts.

        It can be older if the deletes of an old full copy (base image) and its log have arrived before the new one.
        After a restore of the cluster, a new sender can also use lower fencing tokens than the lost one. Its report
        then shows that no later version will arrive, so the file is saved and may be replaced.
        """
        received = self._find_ancestor(head) if self.page_store.has_sender else None
        if (
            received is None
            or received[:2] <= head.snapshot[:2]
            or received.fence >= FENCE_CEILING > head.fence
        ):
            self._ahead_since_s = None
            self.problems.pop("ahead", None)
            return False
        self._ahead_since_s = self._ahead_since_s or boot_time_s()
        if boot_time_s() > (lasting_s := self._ahead_since_s + MISMATCH_WARNING_S):
            may_save = head.is_whole and len(self._saved_names) < SENT_VERSIONS_SAVED_MAX
            if may_save and self._reports and self._reports.confirms(self._bridge.keyspace, head, lasting_s):
                self._save_received_state(head)
                return self._would_go_back(head)
            self.problems["ahead"] = (
                f"{self.file.path.name} is newer than the version on this node, and is not updated; check "
                "`peernode sync status`, or move the file away if the keyspace was restored from a backup"
            )
        return True

    def _save_received_state(self, head: FileHead) -> None:
        """Save a backup of the local file, and record it as older than any version, so that `head` may replace it."""
        file = self.file
        saved = file.save_snapshot()
        self._saved_names.append(saved.name)
        self.record_snapshots(FileSnapshot(0, 0, file.checksums.total))
        self._bridge.log(
            f"following {head.writer}'s version, which may lack changes that are saved in {saved}"
        )

    def _report_saved_states(self) -> None:
        directory = self.file.path.parent
        self._saved_names = [name for name in self._saved_names if os.path.lexists(directory / name)]
        self.problems.pop("saved", None)
        if self._saved_names:
            self.problems["saved"] = (
                f"{self.file.path.name} was newer than its sender's file, as after a restore of the cluster; "
                f"it is saved in {', '.join(self._saved_names)}: copy the rows that you need, and move that away"
            )

    def _find_ancestor(self, head: FileHead) -> FileSnapshot | None:
        """Return the published snapshot that the local file equals, or None.

        With failover, it must be an ancestor of `head`. With a sender, any snapshot that this copy has received
        counts.
        """
        total = self.file.checksums.total
        if self.page_store.has_sender:
            return max((snapshot for snapshot in self._snapshots if snapshot.total == total), default=None)
        return head.find_ancestor(total, self._snapshots)

    def _fetch(self, head: FileHead, ancestor: FileSnapshot | None, was_writer: bool) -> bool:
        """Fetch the pages in which the file differs from `head`, and return whether that version was reached.

        The pages replace those of the file, unless this node was the writer and keeps its unpublished changes.
        """
        file = self.file
        has_lost_commits = ancestor is None and self._has_unreplicated_commits(head)
        if file.first_page and file.page_bytes != head.page_bytes:
            moved = self._discard_for_page_size(head, is_received=ancestor is not None)
            if moved and has_lost_commits:
                self.on_lost_commits(moved)
            ancestor = None
        keeps_local = was_writer and ancestor is None and file.has_data
        if keeps_local:
            keeps_local = judge_file(file.path, lambda: self._bridge.is_stopped).verdict != Verdict.DAMAGED
            if self._bridge.is_stopped:
                return False
        total = file.checksums.total
        if not keeps_local:
            if file.first_page:
                file.use_wal()
            file.set_read_only()
            file.refresh()
        with PagePatch(file.checksums, file.path) as patch:
            matched = self._fill_patch(patch, head, ancestor)
            if matched is None or matched.page_bytes != head.page_bytes or file.checksums.total != total:
                return False
            if keeps_local:
                return matched.snapshot == head.snapshot and self._keep_local_changes(patch, head)
            if ancestor is None and file.has_data:
                saved = self._save_diverged(patch, head, matched)
                if has_lost_commits:
                    self.on_lost_commits(saved)
            self._install(patch, head, matched, ancestor)
        self._mark_caught_up(matched)
        return matched.snapshot == head.snapshot

    def _fill_patch(self, patch: PagePatch, head: FileHead, ancestor: FileSnapshot | None) -> FileHead | None:
        """Fill `patch` from the page log if that goes back to `ancestor`, and otherwise by comparing pages.

        Returns the version to which the patch leads, or None if the command was stopped.
        """
        if ancestor is not None and ancestor.end >= head.start and self._replay(patch, ancestor, head):
            return head
        return self._fetch_differing(patch, head)

    def _save_diverged(self, patch: PagePatch, head: FileHead, matched: FileHead) -> Path:
        """Save a copy of a file that equals no published version, before `patch` replaces it. Return its path."""
        file = self.file
        saved = file.save_snapshot()
        differing = len(patch.checksums) + max(0, len(file.checksums) - matched.pages)
        self._bridge.log(
            f"saved the local database file, with its unreplicated changes, as {saved}: "
            f"{differing} pages differ from {head.writer}'s version"
        )
        return saved

    def _install(
        self, patch: PagePatch, head: FileHead, matched: FileHead, ancestor: FileSnapshot | None
    ) -> None:
        """Bring the file from `ancestor` to the version `matched`, or create it.

        Both versions are recorded first, so that the file is recognized after a crash at any point.
        """
        self.record_snapshots(*([ancestor] if ancestor else []), matched.snapshot)
        if not self.file.first_page:
            mode = head.mode if self._writer_name else head.mode & RECEIVED_PERMISSIONS
            self.file.create(patch, matched.pages, mode, self._writer_owner())
            return
        if ancestor is not None:
            self.history.rule_out_gap(matched, self.page_store)
        self.history.save_replaced(patch.checksums, patch.read, matched.pages)
        is_new_schema = self._schema != (matched.fence, matched.schema)
        self.file.apply_pages(patch.checksums, patch.read, matched.pages, is_new_schema)

    def _has_unreplicated_commits(self, head: FileHead) -> bool:
        """Return whether a file that equals no known ancestor of `head` has this node's commits as a writer.

        A file is also saved as a precaution, if a power cut has set its state file back, or if it equals a
        version that is too old for `head` to list.
        """
        unlisted = {snapshot.total for snapshot in self._snapshots if not head.lists_term(snapshot.fence)}
        return self._has_own_snapshots and self.file.checksums.total not in unlisted

    def _replay(self, patch: PagePatch, ancestor: FileSnapshot, head: FileHead) -> bool:
        if self.page_store.has_sender and ancestor.fence != head.fence:
            return False

        def report(done: int) -> None:
            mean_bytes = head.log_bytes // (head.end - head.start)
            remaining = head.end - ancestor.end - done
            self.file.on_progress(Transfer("receiving", done * mean_bytes, remaining * mean_bytes))

        if self._sent_store:
            patch.load_log(self._sent_store.read_changes(ancestor.end, head.end, self.file.read_page, report))
            if self._sent_store.confirms(patch, head):
                return True
        for quorum in (False,) if self._sent_store else (False, True):
            patch.load_log(self.page_store.read_log(ancestor.end, head.end, quorum=quorum, on_chunk=report))
            if self.page_store.confirms(patch, head):
                return True
        return False

    def _fetch_differing(self, patch: PagePatch, min_head: FileHead) -> FileHead | None:
        """Fetch all differing pages into `patch`, until they match a version no older than `min_head`.

        Returns that version, or None if the command was stopped.
        """
        warn_at_s: float | None = None
        remaining = 0

        def report(transfer: Transfer) -> None:
            nonlocal remaining, warn_at_s
            if self._bridge.is_stopped:
                raise TransferCancelled
            if transfer.bytes_remaining < remaining:
                warn_at_s = None
                self.problems.pop("pages", None)
            remaining = transfer.bytes_remaining
            self.file.on_progress(transfer)

        with suppress(TransferCancelled), PageFetcher(self.page_store, patch, report) as fetcher:
            while (head := fetcher.fetch()) is None or head.snapshot[:2] < min_head.snapshot[:2]:
                warn_at_s = warn_at_s or time.monotonic() + MISMATCH_WARNING_S
                if time.monotonic() > warn_at_s:
                    self._warn_of_missing_pages(fetcher.base_error)
                self._bridge.wait(0.1)
            self.problems.pop("pages", None)
            return head
        return None

    def _warn_of_missing_pages(self, base_error: str) -> None:
        remedy = (
            f"{base_error}; check `peernode sync status`"
            if base_error
            else "check `peernode sync`, and if keys were deleted, use a new --keyspace on all nodes, "
            "on the writer first"
        )
        self.problems["pages"] = (
            f"the pages in the keyspace {self._bridge.keyspace!r} are not all on this node, "
            f"so this standby is not updated; {remedy}"
        )
        self._bridge.log_state(f"waiting: {self.problems['pages']}")

    def _keep_local_changes(self, patch: PagePatch, head: FileHead) -> bool:
        """Keep changes made to the last writer's file while `sql keep` was not running.

        Return whether they were kept.

        This applies only if no other node has written since. The changes may be the last transactions before a
        crash, or an old backup, so the cluster's version is saved to a separate file first.
        """
        cluster_checksums = patch.checksums
        with self.file.snapshot() as read:
            if not patch.matches(head):
                return False
            saved = self.file.save_copy(
                lambda number: patch.read(number) if number in cluster_checksums else read(number), head.pages
            )
        self._bridge.log(
            f"{self.file.path.name} has changes that were not replicated, as after a crash or a restore. They are "
            f"used only if this node is the next writer. The cluster's version is saved in {saved}"
        )
        self.superseded_path = saved
        self.file.changed = PageSet(cluster_checksums)
        self.file.changed.update(range(head.pages + 1, len(self.file.checksums) + 1))
        self.is_source = True
        return True

    def _discard_for_page_size(self, head: FileHead, *, is_received: bool) -> Path | None:
        """Remove the local file because its page size differs from the cluster's, and cannot be changed in WAL mode.

        A file that has data is renamed instead of deleted, unless all of that data `is_received` from the cluster.
        Returns its new path, if any.
        """
        self.history.save_image()
        file = self.file
        self._bridge.log(
            f"{file.path.name} is replaced by a new file, because the page size has changed from {file.page_bytes} "
            f"to {head.page_bytes}; programs that have it open must reopen it"
        )
        if is_received or not file.has_data:
            file.delete()
            return None
        moved = file.move_aside()
        self._bridge.log(
            f"saved the local database file, with its unreplicated changes, as {moved}: "
            f"its page size differs from that of {head.writer}'s version"
        )
        return moved

    def _mark_caught_up(self, head: FileHead) -> None:
        self.history.mark(head)
        if self._sent_store:
            self._record_received(self._sent_store, head)
            self.file.cache.drop_once(self.file.page_count * self.file.page_bytes)
        else:
            self.record_snapshots(head.snapshot)
        self.file.changed.clear()
        self.problems.pop("pages", None)
        self._schema, self.at_ms = (head.fence, head.schema), head.at_ms

    def _record_received(self, store: SentStore, head: FileHead) -> None:
        """Record, in the state file next to the database, that the copy has the version `head` of a `--send-only`.

        If the state file already lists that version, it is rewritten only if its log position is more than
        `BOOKMARK_LAG_RECORDS` behind.
        """
        store.note_applied(head)
        saved, current = self._saved_bookmark, store.bookmark
        saved_records = saved.records if saved and saved.fence == head.fence else 0
        if self._snapshots[-1:] != [head.snapshot]:
            self.record_snapshots(head.snapshot)
        elif (
            current and current.fence == head.fence and current.records > saved_records + BOOKMARK_LAG_RECORDS
        ):
            self._write_sidecar([head.snapshot])

    def _read_sidecar(self) -> bool:
        """Load the copy's state from the file next to the database that has the suffix `-peernode`.

        Return whether the database was replicated in this keyspace before.
        """
        with suppress(ValueError, TypeError, KeyError):  # a power failure may leave the sidecar empty
            try:
                sidecar = json.loads(self._sidecar.read_bytes())
            except FileNotFoundError:
                return False
            if sidecar["of"] != self._owner:
                return False
            self._snapshots = [FileSnapshot(*moment) for moment in sidecar["moments"]]
            self._has_own_snapshots = sidecar.get("own", False)
            self._saved_bookmark = parse_bookmark(sidecar.get("bookmark", ""))
            self._saved_names = [*map(str, sidecar.get("saved", ()))]
            self.history.pages_since_image = int(sidecar.get("replaced", 0))
        return True
