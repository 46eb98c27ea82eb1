"""The main loop of `peernode files`, which decides when each path is examined and merged.

Changes are debounced: a path is merged once it has stopped changing. Before that, `VolumeMonitor` checks that the
path is still on the same file system, and `RestoreDetector` checks that the change is not part of a restored
backup. `RootMonitor` pauses the bridge while the directory is missing or suddenly empty.
"""

import math
import os
import sqlite3
import stat
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from ...client import Changes, PeernodeError
from ...client.blobs import Blobs
from ...limits import BRIDGE_BATCH_KEYS_MAX, DIRECTORY_PATHS_MAX
from ...migrations.files_state import HAS_GIT_RULES, may_have_ignored_other_paths, missing_paths
from ...text.progress import ProgressBar
from ..forgotten_deletes import HORIZON_KEY
from ..main_loop import REPORT_INTERVAL_S, REPORT_REFRESH_S, Bridge
from ..refused_writes import RefusedWrites
from ..replica_freshness import require_caught_up
from ..stalls import PathStallMonitor
from .comparison.convergence_check import FilesStatusResponder, path_fields, skipped_problem
from .comparison.database_report import DatabaseReport
from .comparison.verify import FileScrubber
from .disk.directory_io import SyncedDirectory, UnreadContent
from .disk.watcher import FileWatcher
from .history.archive import Archive
from .history.locations import HistoryHome
from .ignore.databases import database_of
from .ignore.rules import IGNORE_FILE, IgnoreRules
from .large.large_files import LargeFiles
from .large.large_format import file_version_store, unpack_file_version
from .merge import PathMerger
from .merge_plan import write_order
from .path_versions import (
    ABSENT,
    DIRECTORY,
    MODE_KEY,
    Distrust,
    PathRecord,
    StatSignature,
    body_of,
    display_path,
    is_safe_path,
    is_within,
    parents_of,
)
from .reload.command import Reloader
from .report import RecentChanges, local_change_fields, stall_problem
from .root_mode import share_modes, sync_root_mode
from .safeguards.granted_subdirectories import GrantedSubdirectories
from .safeguards.missing_files import is_ignore_file
from .safeguards.mount_monitor import RESUME_FILE, VolumeMonitor
from .safeguards.old_deletes import DirectoryStore
from .safeguards.restore_detection import QUIET_S, RestoreDetector
from .safeguards.root_monitor import RootMonitor
from .safeguards.saved_copies import SavedFiles
from .state_db import StateDb
from .subdirectory import prefix_of

DEBOUNCE_S = 0.2
OPEN_FILE_DEBOUNCE_S = 10.0
"""How long a file that is open for writing must remain unchanged before it is merged."""
SCAN_INTERVAL_RANGE_S = 10.0, 300.0
"""The minimum and maximum interval between full scans."""
FALLBACK_SCAN_INTERVAL_S = 2.0
"""The fixed interval between full scans without inotify."""
SCAN_TIME_SHARE = 1 / 500
"""The fraction of time that an idle bridge spends on full scans, subject to `SCAN_INTERVAL_RANGE_S`."""
RETRY_DELAY_RANGE_S = 1.0, 30.0
"""The initial and maximum backoff for retrying a path that could not be read or written."""


class DirectoryMirror:
    """The event loop that synchronizes one directory with a keyspace.

    Two background threads queue inotify events and keyspace changes, and others transfer large files. All merging
    happens in the thread that calls `run`.
    """

    def __init__(
        self,
        bridge: Bridge,
        directory: SyncedDirectory,
        state_db: StateDb,
        reloader: Reloader,
        volumes: VolumeMonitor,
        saved: SavedFiles,
        archive: Archive,
        history_home: HistoryHome,
        subdirectory: str,
    ) -> None:
        self._bridge, self._subdirectory = bridge, subdirectory
        self._directory = directory
        self._state_db = state_db
        self._reloader = reloader
        self._ignore_rules = IgnoreRules(directory.root)
        self._granted = GrantedSubdirectories(bridge, directory, state_db, self._ignore_rules)
        self._store = DirectoryStore(
            bridge.node,
            bridge.keyspace,
            bridge.name,
            state_db,
            is_read_only=bridge.is_read_only,
            is_on_leaf=bridge.is_on_leaf,
            prefix=prefix_of(subdirectory),
            granted_subdirectories=self._granted.read,
        )
        self._refused = RefusedWrites(bridge)
        self._large = LargeFiles(bridge, directory, state_db)
        self._merger = PathMerger(
            directory,
            state_db,
            self._store,
            bridge.name,
            bridge.id,
            self._keys_with_prefix,
            saved,
            self._large,
            archive,
            is_receive_only=bridge.is_read_only,
        )
        self._volumes = volumes
        self._saved = saved
        self._archive, self._history_home = archive, history_home
        self._restores = RestoreDetector(
            directory, state_db, bridge.log, self._recheck, self._store.forgotten
        )
        blobs = None if bridge.is_read_only else Blobs(bridge.node, bridge.keyspace)
        self._scrubber = FileScrubber(directory, state_db, self._store, blobs)
        self._watcher = FileWatcher(directory, bridge.wake)
        self._root = RootMonitor(
            bridge, directory, state_db, volumes, self._ignore_rules, self._distrust_root
        )
        self._recent = RecentChanges()
        self._stalls = PathStallMonitor(lambda path: state_db.get(path).context)
        self._databases = DatabaseReport(self._ignore_rules, state_db, self._store)
        has_ignore_file = os.path.lexists(directory.root / os.fsdecode(IGNORE_FILE))
        if may_have_ignored_other_paths(state_db.meta, has_ignore_file=has_ignore_file):
            self._distrust_interrupted(missing_paths(directory.root, state_db.records))
        state_db.set_meta(HAS_GIT_RULES, True)
        self._remote_changes: dict[bytes, str | None] = {}
        """The new version of each changed key: "" if it was deleted, and None if the version is unknown."""
        self._failure: PeernodeError | None = None
        self._stored_keys: set[bytes] = set()
        """The keys that exist, according to the watch on the keyspace."""
        self._due: dict[bytes, float] = {}
        """For each path that must be examined, the monotonic time at which it is due: infinity during a transfer."""
        self._owed = -math.inf, set[bytes]()
        """The `since_s` of the last `_unsent` call, and the paths that were pending in every call with that value."""
        self._debouncing: dict[bytes, tuple[StatSignature, float]] = {}
        """For each locally changed path, its latest stat signature and when that was first seen."""
        self._scan_began_s = self._last_scan_s = self._earliest_scan_s = -math.inf
        self._scan_interval_s = SCAN_INTERVAL_RANGE_S[0]
        self._watch_error = ""
        self._has_new_mode = False
        self._missed_by_inotify: set[bytes] = set()
        """Changed paths that a periodic scan has found, and that inotify has not reported so far."""
        self._retries: dict[bytes, tuple[str, float]] = {}
        """For each blocked path, the reason that was last logged, and the delay before its next retry."""

    def run(self, bar: ProgressBar) -> None:
        bridge = self._bridge
        changes = None
        responder = FilesStatusResponder(bridge)
        while not bridge.is_stopped:
            with bridge.tolerating(OSError, sqlite3.OperationalError):
                changes = changes or self._start_watch()
                if self._failure is not None:
                    raise self._failure
                with (
                    responder.responding(self._report, self._subtotals) as is_asked,
                    bridge.state.answering(lambda: self._unsent(bridge.state.asked_s)),
                ):
                    if is_asked and self._watcher.inotify_error:  # only a scan finds the latest changes
                        self._watcher.needs_full_scan = True
                    next_s = self._process_due()
                self._refused.give_up_superseded(file_version_store(bridge.node, bridge.keyspace))
                self._archive.step()
                self._history_home.step()
                bridge.warn("history", self._archive.problem or self._archive.loss)
                is_idle = not self._remote_changes and next_s > time.monotonic()
                next_s = min(next_s, self._reloader.step(is_idle=is_idle))
                bridge.report(self._report)  # this fails while the daemon is down
                bridge.log_state(
                    self._root.pause_reason
                    or f"synchronizing {bridge.location} with the keyspace {bridge.keyspace!r}"
                )
                if bar.is_enabled:
                    done, remaining = self._large.progress()
                    bar.update(done, done + remaining)
                is_changing = bridge.is_report_deferred or self._large.is_busy
                report_interval_s = REPORT_INTERVAL_S if is_changing else REPORT_REFRESH_S
                bridge.wait(min(next_s - time.monotonic(), report_interval_s))
        stopped_s = time.monotonic()
        if changes and self._watcher.inotify_error and not self._root.pause_reason:
            with suppress(OSError, sqlite3.OperationalError, PeernodeError):
                self._scan(stopped_s)
        bridge.state.is_drained = not self._unsent(stopped_s)

    def _unsent(self, since_s: float) -> str:
        """Return why the keyspace may lack a change that was made before the monotonic time `since_s`, or ""."""
        watcher = self._watcher
        watcher.collect()
        if self._root.pause_reason or self._merger.blocked or watcher.unreadable or self._suspended:
            return "it is paused, or skips paths; see: peernode files status"
        if watcher.needs_full_scan or (watcher.inotify_error and self._scan_began_s < since_s):
            return "the directory has yet to be scanned"
        pending = {*self._due, *watcher.changed_paths}
        self._owed = since_s, pending & self._owed[1] if self._owed[0] == since_s else pending
        return "paths wait to be synchronized" if self._owed[1] else ""

    def _start_watch(self) -> Changes:
        bridge = self._bridge
        if not bridge.is_read_only:
            bridge.ensure_keyspace("manual")
        elif not bridge.has_keyspace("manual", is_partial=bool(self._subdirectory)):
            text = f"no machine has shared a directory through the keyspace {bridge.keyspace!r} yet"
            text += f"; if a leaf will, run on a member: {bridge.creation_command('manual')}"
            raise PeernodeError(text, retryable=True)
        if self._state_db.meta.get("is_new") and not bridge.is_read_only:
            # A file from an old machine image would win against its delete if it were sent before the delete
            # arrived.
            require_caught_up(bridge.node)
        # Fetch the ignore file first, because it determines which other paths are synchronized.
        is_new = self._state_db.get(IGNORE_FILE).version is None
        if is_new and self._root.check() and not self._directory.signature(IGNORE_FILE):
            self._merger.merge({IGNORE_FILE: ()}, self._ignore_rules, self._reloader.schedule)
        changes = bridge.node.watch(self._store.prefix, keyspace=bridge.keyspace)
        self._remote_changes = dict.fromkeys(self._state_db.records)
        while not changes.is_complete and not bridge.is_stopped:
            self._receive_change(changes, 1)
        if not bridge.is_read_only:  # version 1.0 stores no modes for receivers of a subdirectory
            records, stored = self._state_db.records.items(), self._remote_changes
            current = ((path, record.version) for path, record in records if record.context == stored[path])
            share_modes(self._store.plain, {path: version for path, version in current if version})
        if self._subdirectory and not self._remote_changes:
            bridge.log(f"the keyspace {bridge.keyspace!r} has nothing in {self._subdirectory}/ yet")
        threading.Thread(target=self._listen, args=(changes,), daemon=True).start()
        return changes

    def _listen(self, changes: Changes) -> None:
        try:
            while True:
                self._receive_change(changes, None)
                self._bridge.wake()
        except PeernodeError as error:
            is_refusal = error.code == "not_allowed"  # keeps its exit code, because it is never retried
            self._failure = error if is_refusal else PeernodeError(error.message, hint=error.hint)
            self._bridge.wake()

    def _receive_change(self, changes: Changes, wait_s: float | None) -> None:
        if (change := changes.hear(wait_s)) is None:
            return
        change = change._replace(key=change.key.removeprefix(self._store.prefix))
        if change.type == "resync":
            self._remote_changes.update(dict.fromkeys(self._state_db.records.copy()))
        elif is_safe_path(change.key) or change.key in (HORIZON_KEY, MODE_KEY):
            if change.type == "delete":
                self._remote_changes[change.key] = ""
            else:
                version = unpack_file_version(change.value) if change.value else None
                if version and change.version:
                    self._merger.timeline.observe(change.key, version, change.version)
                # 1.0 has recorded the version of a sticky directory without applying that bit.
                is_sticky = version and body_of(version).mode & stat.S_ISVTX
                self._remote_changes[change.key] = change.version if change.value and not is_sticky else None

    def _process_due(self) -> float:
        """Examine and merge the paths that are due. Return the monotonic time at which more work is due."""
        if not self._root.check():
            self._recheck(self._large.release_all())
            return time.monotonic() + 1
        self._collect_changes()
        now_s = time.monotonic()
        self._restores.begin_iteration(now_s)
        due = [path for path, due_s in self._due.items() if due_s <= now_s]
        interrupted: list[bytes] = []
        signatures = {
            path: examined
            for path in due
            if (examined := self._examine(path, now_s, interrupted)) is not None
        }
        self._distrust_interrupted(interrupted)
        ready = {path: signature for path, signature in signatures.items() if self._is_stable(path, now_s)}
        if self._has_remounted():  # the signatures may come from another volume
            return now_s
        ready = self._defer_for_ignore_files(ready, now_s)
        self._restores.detect(signatures, ready, now_s)
        if undecided := self._restores.undecided:
            ready = {path: signature for path, signature in ready.items() if not is_within(path, undecided)}
        if self._has_paused_or_resumed(ready, now_s):
            return now_s
        self._defer_rename_sources(ready, now_s)
        order = write_order(
            {
                path: not signature
                for path, signature in ready.items()
                if self._state_db.get(path).local.kind != ABSENT
            }
        )
        order = [*order, *sorted(ready.keys() - order)]
        for start in range(0, len(order), BRIDGE_BATCH_KEYS_MAX):
            if self._bridge.is_stopped or not self._root.check() or self._has_remounted():
                break
            if len(order) > BRIDGE_BATCH_KEYS_MAX:
                self._bridge.report(self._report)
            self._merge({path: ready[path] for path in order[start : start + BRIDGE_BATCH_KEYS_MAX]})
        self._stored_keys.difference_update(self._store.forget_old_deletes(now_s))
        return min([self._next_scan_s, self._scrubber.next_s, self._store.next_s, *self._due.values()])

    def _defer_for_ignore_files(
        self, ready: dict[bytes, StatSignature], now_s: float
    ) -> dict[bytes, StatSignature]:
        """Postpone the paths below an ignore file that is not merged yet: outdated rules could send a secret."""
        rules = {path for path in self._due if is_ignore_file(path) and path not in self._merger.blocked}
        directories = {path.rpartition(b"/")[0] for path in rules if self._directory.signature(path)}
        deferred = {
            path
            for path in ready.keys() - rules - directories
            if directories and is_within(path, directories)
        }
        self._due |= dict.fromkeys(deferred, now_s + DEBOUNCE_S)
        return {path: signature for path, signature in ready.items() if path not in deferred}

    def _defer_rename_sources(self, ready: dict[bytes, StatSignature], now_s: float) -> None:
        """Remove the old names of large files from `ready`, until the new names have been sent."""
        if () in ready.values():
            changed = {path: signature for path, (signature, _) in self._debouncing.items()}
            for path in self._large.rename_sources(changed, ready) & ready.keys():
                del ready[path]
                self._due[path] = now_s + QUIET_S
                self._restores.release(path)

    def _merge(self, signatures: dict[bytes, StatSignature]) -> None:
        before = {path: self._state_db.get(path) for path in signatures}
        if self._merger.merge(signatures, self._ignore_rules, self._reloader.schedule):
            self._reloader.schedule()
        for path in signatures:
            self._restores.release(path)
            if path in self._merger.waiting:
                self._due[path] = math.inf
                continue
            self._large.release(path)
            self._reloader.observe(path, before[path].version)
            self._recent.observe(path, before[path], self._state_db.get(path))
            del self._due[path]
            self._debouncing.pop(path, None)
            if path in self._missed_by_inotify:
                self._missed_by_inotify.remove(path)
                self._report_missed(path, "has changed without a notification from the file system")
            if (reason := self._merger.blocked.get(path)) is not None:
                self._block(path, reason)
            elif path in self._merger.outdated:  # if the change is undone, no scan would find the path again
                self._due[path] = time.monotonic() + DEBOUNCE_S
            else:
                self._retries.pop(path, None)
                if is_ignore_file(path) and self._merger.is_unfinished(path, before[path].version):
                    self._recheck([path])
        self._recheck(self._merger.outdated - signatures.keys())

    def _block(self, path: bytes, reason: str) -> None:
        """Mark a path as blocked, and schedule a retry with exponential backoff.

        The first failure is not logged, because a directory may arrive shortly after its files.
        """
        logged_reason, delay_s = self._retries.get(path, ("", 0.0))
        if delay_s and reason != logged_reason:
            self._bridge.log(f"{os.fsdecode(path)} is skipped: {reason}")
        delay_s = min(max(2 * delay_s, RETRY_DELAY_RANGE_S[0]), RETRY_DELAY_RANGE_S[1])
        self._retries[path] = reason if delay_s > RETRY_DELAY_RANGE_S[0] else "", delay_s
        self._merger.blocked[path] = reason
        self._due[path] = time.monotonic() + delay_s

    def _collect_changes(self) -> None:
        self._has_remounted()
        self._watcher.collect()
        changed_paths = self._watcher.changed_paths
        now_s = time.monotonic()
        is_scan_due = now_s >= self._next_scan_s
        if HORIZON_KEY in self._remote_changes:
            self._store.forgotten.refresh()
        while self._remote_changes:
            path, version = self._remote_changes.popitem()
            self._has_new_mode |= path == MODE_KEY
            if path in (HORIZON_KEY, MODE_KEY):
                continue
            if version == "":
                self._stored_keys.discard(path)
            else:
                self._stored_keys.add(path)
            self._databases.invalidate(path)
            if not version or version != self._state_db.get(path).context:
                self._due[path] = now_s
        store, root = self._store.plain, self._directory.root
        sync_root_mode(self._bridge, store, root, self._state_db, has_arrived=self._has_new_mode)
        self._has_new_mode = False
        self._recheck(self._large.take_done())
        while changed_paths:
            path = changed_paths.pop()
            self._due[path] = now_s
            self._missed_by_inotify.discard(path)
        if self._watcher.needs_full_scan:
            self._missed_by_inotify.clear()
        self._read_rules()
        if is_scan_due:
            self._scan(now_s)
        for path, difference in self._scrubber.step(now_s, self._is_in_sync):
            self._report_missed(path, difference)
            self._due[path] = now_s

    def _has_remounted(self) -> bool:
        """Return whether any mount below the directory has changed, and if so request a full scan."""
        blocked = self._volumes.blocked
        if not self._volumes.check(self._ignore_rules.is_ignored, self._accept_volume):
            return False
        for path, reason in self._volumes.blocked.items():
            if blocked.get(path) != reason:
                self._bridge.log(reason)
        for path in blocked.keys() - self._volumes.blocked.keys():
            self._bridge.log(f"{display_path(path)} is synchronized again")
            self._recheck(key for key in self._stored_keys if is_within(key, [path]))
        self._watcher.needs_full_scan = True
        return True

    def _has_paused_or_resumed(self, ready: dict[bytes, StatSignature], now_s: float) -> bool:
        """Return whether syncing has paused or resumed in a subdirectory that a user is granted, and if so rescan.

        It pauses if all files of such a subdirectory vanish at once.
        """
        if refilled := self._granted.refilled():
            self._restores.distrust(refilled, Distrust.INTERRUPTED, now_s)
        if changed := self._granted.check(
            (path for path, signature in ready.items() if not signature), refilled
        ):
            self._recheck(key for key in self._stored_keys if is_within(key, changed))
            self._watcher.needs_full_scan = True
        return bool(changed)

    @property
    def _suspended(self) -> dict[bytes, str]:
        """The directories in which nothing is synchronized, each with the reason."""
        return self._granted.paused | self._volumes.blocked

    def _is_suspended(self, path: bytes) -> bool:
        paused = self._granted.paused
        return self._volumes.is_blocked(path) or (bool(paused) and is_within(path, paused))

    def _accept_volume(self, path: bytes) -> None:
        self._restores.distrust([path], Distrust.FOREIGN, time.monotonic())

    def _recheck(self, paths: Iterable[bytes]) -> None:
        self._due |= dict.fromkeys(paths, 0.0)

    def _is_in_sync(self, path: bytes) -> bool:
        """Return whether `path` should match its record: it is not ignored, blocked or awaiting a merge."""
        if (
            path in self._due
            or path in self._remote_changes
            or path in self._watcher.changed_paths
            or self._is_suspended(path)
        ):
            return False
        return not self._ignore_rules.is_ignored(path, self._state_db.get(path).local.kind == DIRECTORY)

    def _report_missed(self, path: bytes, difference: str) -> None:
        self._bridge.log(f"the periodic comparison found a missed change: {display_path(path)} {difference}")

    def _read_rules(self) -> None:
        if self._ignore_rules.refresh(self._due, self._merger.blocked):
            self._watcher.needs_full_scan = True
            self._recheck(self._stored_keys)
        self._bridge.warn("ignore file", self._ignore_rules.problem)

    def _distrust_interrupted(self, paths: Iterable[bytes]) -> None:
        """Mark previously synchronized paths that are now ignored or unreachable with `Distrust.INTERRUPTED`.

        Deleting an ignored path then stays a local change, even if the ignore rule is later removed.
        """
        records = ((path, self._state_db.get(path)) for path in paths)
        self._state_db.update(
            (path, record._replace(distrust=Distrust.INTERRUPTED))
            for path, record in records
            if record.local.kind != ABSENT and not record.distrust
        )

    @property
    def _next_scan_s(self) -> float:
        if self._watcher.needs_full_scan:
            return self._earliest_scan_s
        interval_s = FALLBACK_SCAN_INTERVAL_S if self._watcher.inotify_error else self._scan_interval_s
        return max(self._earliest_scan_s, self._last_scan_s + interval_s)

    def _scan(self, now_s: float) -> None:
        """Scan the whole directory tree, and schedule every path that differs from its record.

        Scans are spaced to take at most a fifth of the time, however often directories change.
        """
        unseen = {path for path, record in self._state_db.records.items() if record.signature != ()}
        is_periodic = not (self._watcher.needs_full_scan or self._watcher.inotify_error)
        differing = []
        for count, (path, signature) in enumerate(self._watcher.walk(self._ignore_rules)):
            if count >= DIRECTORY_PATHS_MAX:
                text = (
                    f"{self._directory.root} exceeds the limit of {DIRECTORY_PATHS_MAX} files and directories"
                )
                raise PeernodeError(
                    text, code="too_large", hint=f"exclude some paths in {os.fsdecode(IGNORE_FILE)}"
                )
            unseen.discard(path)
            if signature != self._state_db.get(path).signature:
                differing.append(path)
        if self._state_db.meta.get("is_new"):
            new = (path for path in differing if path not in self._state_db.records)
            self._state_db.update((path, PathRecord(distrust=Distrust.FOREIGN)) for path in new)
            self._state_db.set_meta("is_new", False)
        for path in (*differing, *unseen):
            if is_periodic and self._is_in_sync(path) and self._state_db.get(path).signature is not None:
                self._missed_by_inotify.add(path)
            if self._due.get(path, math.inf) == math.inf:
                self._due[path] = now_s
        self._schedule_databases(self._ignore_rules.databases.skipped, now_s)
        if (error := self._watcher.inotify_error) and not self._watch_error:
            self._watch_error = f"{error}; scanning the directory every {FALLBACK_SCAN_INTERVAL_S:g} s"
            self._bridge.log(self._watch_error)
        self._scan_began_s, self._last_scan_s = now_s, time.monotonic()
        duration_s = self._last_scan_s - now_s
        self._earliest_scan_s = self._last_scan_s + 4 * duration_s
        shortest_s, longest_s = SCAN_INTERVAL_RANGE_S
        self._scan_interval_s = min(max(shortest_s, duration_s / SCAN_TIME_SHARE), longest_s)

    def _examine(self, path: bytes, now_s: float, interrupted: list[bytes]) -> StatSignature | None:
        """Return a path's stat signature, and restart its debounce timer if the signature has changed.

        Returns None if the path is ignored, unreadable, or suspended. If the path is ignored, so that what is
        recorded about it may become outdated, the path is added to `interrupted`.
        """
        record = self._state_db.get(path)
        if path == RESUME_FILE or self._is_suspended(path):
            self._unschedule(path)
            return None
        try:
            signature = self._directory.signature(path)
        except OSError as error:
            self._unschedule(path)
            self._block(path, error.strerror or str(error))
            return None
        is_directory = stat.S_ISDIR(signature[0]) if signature else record.local.kind == DIRECTORY
        is_known = signature or record.local.kind != ABSENT  # otherwise the merge goes by the cluster's kind
        possible_kinds = [is_directory] if is_known else [False, True]
        if all(self._ignore_rules.is_ignored(path, as_directory) for as_directory in possible_kinds):
            if self._ignore_rules.is_ignored(path, record.local.kind == DIRECTORY):
                interrupted.append(path)
            self._unschedule(path)
            self._schedule_databases([path], now_s)
            return None
        reason = self._find_obstacle(path, signature) if record.local.kind != ABSENT else ""
        if reason:
            interrupted.append(path)
            self._unschedule(path)
            self._block(path, reason)
            return None
        if signature == record.signature:
            self._debouncing.pop(path, None)
            self._restores.release(path)
        elif self._debouncing.get(path, (None, 0))[0] != signature:
            self._debouncing[path] = signature, now_s
            self._large.release(path)
            self._restores.observe(path, signature, now_s)
            if record.version:
                self._merger.timeline.observe_local(path, is_missing=not signature)
        return signature

    def _schedule_databases(self, skipped: Iterable[bytes], now_s: float) -> None:
        """Examine the databases of any logs among these paths. A commit into a WAL leaves the database unchanged."""
        for path in skipped:
            if path.endswith(b"-wal"):
                self._due.setdefault(database_of(path), now_s)

    def _find_obstacle(self, path: bytes, signature: StatSignature) -> str:
        """Return a message if the directory at or above `path` was replaced by something unsupported.

        Returns "" otherwise.
        """
        for directory in parents_of(path) if not signature else [path]:
            if directory and self._state_db.get(directory).local.kind == DIRECTORY:
                try:
                    if self._directory.read(directory).kind != ABSENT:
                        break
                except UnreadContent:
                    break
                except OSError as error:
                    return (
                        f"the directory {display_path(directory)} was replaced ({error.strerror or error}); "
                        "put a directory or a bind mount in its place"
                    )
        return ""

    def _unschedule(self, path: bytes) -> None:
        del self._due[path]
        self._large.release(path)
        self._debouncing.pop(path, None)
        self._merger.blocked.pop(path, None)
        self._missed_by_inotify.discard(path)
        self._restores.release(path)

    def _is_stable(self, path: bytes, now_s: float) -> bool:
        """Return whether a path has stopped changing. If it has not, schedule another check."""
        if path not in self._debouncing:
            return True
        since_s = self._debouncing[path][1]
        until_s = max(since_s + DEBOUNCE_S, self._restores.wait_until_s(path))
        if until_s <= now_s < since_s + OPEN_FILE_DEBOUNCE_S and self._directory.is_being_written(path):
            until_s = now_s + DEBOUNCE_S
        if until_s > now_s:
            # Recheck often, because the restore detector can move the deadline earlier or later.
            self._due[path] = min(until_s, now_s + QUIET_S)
        return until_s <= now_s

    def _distrust_root(self, reason: Distrust) -> None:
        self._restores.distrust([b""], reason, time.monotonic())
        self._watcher.needs_full_scan = True

    def _keys_with_prefix(self, prefix: bytes) -> list[bytes]:
        return [path for path in self._stored_keys if path.startswith(prefix)]

    def _report(self) -> dict[str, Any]:
        state_db = self._state_db
        watcher = self._watcher
        failed = {
            path: reason
            for path, reason in self._merger.blocked.items()
            if not self._large.is_advancing(path)
        }
        blocked = failed | watcher.unreadable
        bytes_done, bytes_remaining = self._large.progress()
        pending = self._due.keys() - blocked.keys()
        stalled = self._stalls.stalled_path(pending, bytes_done, time.monotonic())
        return {
            "files": state_db.file_count,
            **({"subdirectory": self._subdirectory} if self._subdirectory else {}),
            **local_change_fields(
                state_db,
                self._ignore_rules,
                self._databases.checksum(self._stored_keys),
                is_receive_only=self._bridge.is_read_only,
                is_on_leaf=self._bridge.is_on_leaf,
            ),
            "changed_ms": state_db.changed_ms,
            "recent": list(self._recent.items),
            "is_emptied": self._root.is_emptied,
            **self._databases.fields(self._directory.databases_in_use & failed.keys()),
            "pending": len(pending),
            "bytes_done": bytes_done,
            "bytes_remaining": bytes_remaining,
            "max_file_size": self._directory.file_bytes_max,
            "scanning": watcher.needs_full_scan,
            **({"watch_error": self._watch_error} if self._watch_error else {}),
            "responds": True,  # version 1.0 ignores the replies of a bridge without this
            "paused": self._root.pause_reason or None,
            **path_fields(state_db.conflicts, blocked | self._suspended),
            "saved_in": str(self._saved.path) if self._saved.path.exists() else None,
            "problems": self._problems(failed) or stall_problem(stalled, self._large.is_transferring),
        }

    def _subtotals(self, asked: set[bytes]) -> dict[bytes, int]:
        """Return the checksums of the `asked` subdirectories, except those with paths that are not synced."""
        watcher, state_db = self._watcher, self._state_db
        if self._subdirectory or self._root.pause_reason or watcher.needs_full_scan:
            return {}
        unsettled = {*self._due, *self._merger.blocked, *watcher.unreadable, *self._suspended}
        unsettled |= state_db.local_changes if self._bridge.is_read_only else set()
        above = asked.union(*map(parents_of, asked))
        unsettled |= {path for path in above if state_db.get(path).local.kind not in (ABSENT, DIRECTORY)}
        settled = asked.difference(*map(parents_of, unsettled))
        return self._databases.subtotals(
            self._stored_keys, (path for path in settled if not is_within(path, unsettled))
        )

    def _problems(self, failed: dict[bytes, str]) -> list[str]:
        """Return the problem messages for the status report. A path is included after its second failure."""
        blocked = {path: reason for path, reason in failed.items() if self._retries.get(path, ("",))[0]}
        blocked |= self._watcher.unreadable
        problems = self._root.pause_reason, *self._suspended.values(), skipped_problem(blocked)
        return list(filter(None, problems))
