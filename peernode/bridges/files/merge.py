"""Reconciles paths with the keyspace in batches, once they have stopped changing. Safe to interrupt at any point.

A local change is written with the causal context of the version that the directory had, so it supersedes only that
version. A path without local changes is updated to the keyspace's version. The first bridge to see concurrent
versions stores the losers in the keyspace as conflict copies. Their names are deterministic, so all bridges agree
on them.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Iterable
from itertools import chain

from ...client import PeernodeError
from ..version_store import VersionStore, VersionWrite
from ..versions import ID_BYTES, ItemVersion, StoredVersions, nearest_ancestors
from .disk.directory_io import MISSING_PATH_ERRNOS, SyncedDirectory, UnreadContent, UnsupportedPath
from .disk.staged_file import StagedFile
from .disk.watcher import walk
from .ignore.rules import IGNORE_FILE, IgnoreRules
from .large.large_files import CHANGED_REASON, LargeFiles, TransferPending
from .path_versions import (
    ABSENT,
    DIRECTORY,
    FILE,
    LINK,
    Distrust,
    PathRecord,
    PathResolution,
    PathState,
    StatSignature,
    body_of,
    conflict_paths,
    display_path,
    parents_of,
    resolve_siblings,
    summarized,
    times_of,
)
from .safeguards.saved_copies import SavedFiles
from .state_db import StateDb

PREEXISTING_MS = 0
"""The timestamp for a local file that existed before its path was first synchronized.

It is 0, so that the cluster's version wins the conflict.
"""
DIRECTORY_CONFLICTS = {
    errno.ENOTEMPTY: "the directory was deleted on another node, but is not empty on this node"
}
DIRECTORY_CONFLICTS |= dict.fromkeys(
    MISSING_PATH_ERRNOS, "the path's parent directory does not exist on this node"
)


class MergePlan:
    """The planned actions for one batch of paths.

    `puts` go to the keyspace and `writes` to the directory. The path records in `before` are saved before either
    happens, and those in `sent` after their put has succeeded. The daemon may refuse puts that name blobs, so
    `large_puts` keeps them apart for each merged path. `staged` has the content of the large files in `writes`.
    """

    def __init__(self) -> None:
        self.puts: list[VersionWrite] = []
        self.large_puts: dict[bytes, list[VersionWrite]] = {}
        self.staged: dict[bytes, StagedFile] = {}
        self.writes: dict[bytes, tuple[ItemVersion, str]] = {}
        self.before: dict[bytes, PathRecord] = {}
        self.sent: dict[bytes, PathRecord] = {}

    def add_puts(self, path: bytes, puts: list[VersionWrite]) -> None:
        if any(body_of(it.version).large_content for it in puts):
            self.large_puts[path] = puts
        else:
            self.puts += puts

    def has_put(self, path: bytes) -> bool:
        """Return whether the plan already writes this key to the keyspace.

        A key is written at most once per batch. Any remaining work is found when the watch reports that write.
        """
        return any(it.key == path for it in chain(self.puts, *self.large_puts.values()))


class PathMerger:
    """Sends local file changes to the keyspace, and applies remote changes to the directory.

    `blocked` maps each path that could not be merged to the reason. `keys_with_prefix` lists keys of the keyspace.
    `waiting` has the paths of the last batch that must be merged again when their transfers are done, and
    `outdated` those that were skipped because they had changed meanwhile.
    """

    def __init__(
        self,
        directory: SyncedDirectory,
        state_db: StateDb,
        store: VersionStore,
        node: str,
        bridge_id: str,
        keys_with_prefix: Callable[[bytes], list[bytes]],
        saved: SavedFiles,
        large: LargeFiles,
    ) -> None:
        self._large = large
        self.waiting: set[bytes] = set()
        self.outdated: set[bytes] = set()
        self._directory, self._state_db, self._store, self._node = directory, state_db, store, node
        self._keys_with_prefix, self._saved = keys_with_prefix, saved
        self.blocked: dict[bytes, str] = {}
        self._bridge_id = bridge_id

    def merge(
        self,
        signatures: dict[bytes, StatSignature],
        is_ignored: Callable[[bytes, bool], bool],
        before_writing: Callable[[], None],
    ) -> bool:
        """Merge the given paths with the keyspace. Return whether anything was written to the directory.

        A path is skipped if its stat signature no longer matches the one in `signatures`.
        """
        plan, were_blocked = MergePlan(), signatures.keys() & self.blocked.keys()
        self.waiting.clear()
        self.outdated.clear()
        for path, stored in self._store.read(signatures).items():
            last_reason = self.blocked.pop(path, None)
            kind = body_of(resolve_siblings(stored)[0]).kind if stored.versions else ABSENT
            if plan.has_put(path) or (not signatures[path] and is_ignored(path, kind == DIRECTORY)):
                continue
            try:
                on_disk = self._read(path, signatures[path])
                if on_disk is None:
                    self.outdated.add(path)
                else:
                    self._plan(plan, path, on_disk, signatures[path], stored)
            except TransferPending:
                self.waiting.add(path)
                if last_reason is not None:
                    self.blocked[path] = last_reason
            except OSError as error:
                self.blocked[path] = error.strerror or str(error)
        self._state_db.update(plan.before.items())
        self._revive_parents(path for path, it in plan.sent.items() if it.local.kind != ABSENT)
        self._send(plan, plan.puts)
        for path, puts in plan.large_puts.items():
            try:
                self._send(plan, puts)
            except PeernodeError as error:
                self.blocked[path] = error.message
        if plan.writes.keys() - were_blocked:  # retries of failed writes must not trigger a reload
            before_writing()
        return bool(plan.writes) and self._write(plan, were_blocked, is_ignored)

    def is_unfinished(self, path: bytes, before: ItemVersion | None) -> bool:
        """Return whether a path that was just merged may need another merge.

        `before` is the version that the path had before the merge.
        """
        if self._state_db.get(path).version != before:
            return True
        stored = self._store.read([path])[path]
        return bool(stored.versions) and stored.context != self._state_db.get(path).context

    def _read(self, path: bytes, signature: StatSignature) -> PathState | None:
        """Return the state of a path, or None if it no longer has `signature`. May raise TransferPending."""
        try:
            on_disk = self._directory.read(path)
        except UnreadContent as unread:
            if unread.signature != signature:
                return None
            self._large.upload(path, signature)  # it will probably be sent, so one pass hashes and uploads it
            return self._read(path, signature)
        return on_disk if self._directory.signature(path) == signature else None

    def _send(self, plan: MergePlan, puts: list[VersionWrite]) -> None:
        contexts = self._store.write(puts)
        self._state_db.update(
            (path, it._replace(context=contexts[path])) for path, it in plan.sent.items() if path in contexts
        )
        self.blocked |= {
            it.key: "the file has too many concurrent versions" for it in puts if it.key not in contexts
        }

    def _plan(
        self,
        plan: MergePlan,
        path: bytes,
        on_disk: PathState,
        signature: StatSignature,
        stored: StoredVersions,
    ) -> None:
        """Add the next action for one path to `plan`: send it, resolve its conflict, or update it locally.

        If this raises TransferPending or OSError, the plan is unchanged, so the next attempt starts from the same
        record.
        """
        summary = on_disk.summary
        recovered = self._state_db.get(path).recovered(summary, stored)
        winner, losers = resolve_siblings(stored) if stored.versions else (None, [])
        resolution = self._classify(path, recovered, on_disk, signature)
        is_edit = resolution in (PathResolution.EDIT, PathResolution.BACKDATED_EDIT)
        record = recovered._replace(distrust=Distrust.NONE) if is_edit else PathRecord()
        if resolution is PathResolution.BACKDATED_EDIT and winner and body_of(winner).kind in (FILE, LINK):
            self._save_replaced(path, body_of(winner))
        if resolution is PathResolution.OBSOLETE and winner and body_of(winner).kind == ABSENT:
            if on_disk.kind in (FILE, LINK) and self._save_before_delete(
                path, on_disk, signature, body_of(winner)
            ):
                on_disk, summary, signature = PathState(), PathState(), ()
            record = PathRecord(local=summary)
        version, context = None, record.context
        if summary != record.local:
            if (
                winner
                and body_of(winner).has_same_content(on_disk)
                and not record.local.has_same_content(summary)
            ):
                # Two nodes made the same change.
                record = PathRecord(summarized(winner._replace(body=on_disk)), "", summary)
            else:
                version = self._new_version(
                    record, on_disk, is_preexisting=record.version is None and winner is not None
                )
                context = stored.context_after(record.version, context)
        elif record.version and stored.has_lost(record.version.change, record.version.past):
            version, context = stored.resend(record.version._replace(body=record.body_to_send(on_disk)))
        record = record._replace(signature=signature)
        if version and winner and resolution is PathResolution.OVERRIDE:
            version = version._replace(at_ms=max(round(time.time() * 1000), winner.at_ms + 1))
            record = recovered  # if sending fails, the retry must reach the same resolution
        if version is None:
            plan.before[path] = (
                self._plan_receive(plan, path, record, stored, winner, losers) if winner else record
            )
        elif on_disk.large_content and self._large.upload(path, signature) != on_disk.content:
            raise UnsupportedPath(CHANGED_REASON)
        else:
            plan.before[path] = record._replace(signature=None, outgoing=version._replace(body=summary))
            plan.sent[path] = PathRecord(summarized(version), "", summary, signature)
            plan.add_puts(path, [VersionWrite(path, version, context)])

    def _plan_receive(
        self,
        plan: MergePlan,
        path: bytes,
        record: PathRecord,
        stored: StoredVersions,
        winner: ItemVersion,
        losers: list[ItemVersion],
    ) -> PathRecord:
        """Plan the merge of a path that has nothing to send. Return the record to save beforehand."""
        body = body_of(winner)
        if len(stored.versions) > 1:
            puts = [*self._conflict_copies(path, losers, plan), VersionWrite(path, winner, stored.context)]
            if contents := [content for it in puts if (content := body_of(it.version).large_content)]:
                self._large.await_chunks(path, contents)
            plan.add_puts(path, puts)
            return record
        if record.version and body.summary == body_of(record.version):
            return record._replace(version=summarized(winner), context=stored.context)
        if body.kind == ABSENT == record.local.kind:
            return PathRecord(summarized(winner), stored.context)
        if body.large_content:
            plan.staged[path] = self._large.download(path, body.large_content)
        plan.writes[path] = winner, stored.context
        return record._replace(signature=None, incoming=summarized(winner))

    def _classify(
        self, path: bytes, record: PathRecord, on_disk: PathState, signature: StatSignature
    ) -> PathResolution:
        if (
            signature
            and signature == record.signature
            and not record.distrust
            and not on_disk.summary.has_same_content(record.local)
        ):
            return PathResolution.BACKDATED_EDIT  # a write through a memory mapping, or a corrupt disk
        if not record.distrust or (summary := on_disk.summary) == record.local:
            return PathResolution.EDIT
        modified_ns = times_of(signature)[0] if on_disk.kind == LINK and signature else on_disk.modified_ns
        return record.classify(summary, modified_ns, had_content=self._state_db.had_content(path, summary))

    def _save_replaced(self, path: bytes, body: PathState) -> None:
        if not body.large_content:
            self._saved.save_replaced(path, body)
        elif not self._saved.has_replaced(path, body.content) and (
            staged := self._large.copy_to_save(path, body.large_content, self._saved.open_directory)
        ):
            self._saved.save_replaced(path, body, staged)

    def _save_before_delete(
        self, path: bytes, on_disk: PathState, signature: StatSignature, delete: PathState
    ) -> bool:
        """Preserve a local file that is about to be removed because the cluster has deleted its path.

        Content that a user has deleted must not be replicated again, so it is saved outside the directory. Any
        other content becomes a conflict copy. Returns whether the file has been renamed for that, and is thus gone.
        """
        content = on_disk.large_content
        if delete.modified_ns in (0, on_disk.summary.fingerprint) or self._state_db.had_content(
            path, on_disk.summary
        ):
            if not content:
                self._saved.save_deleted(path, on_disk)
            elif staged := self._large.copy_to_save(path, content, self._saved.open_directory, signature):
                self._saved.save_deleted(path, on_disk, staged)
            return False
        free = (it for it in conflict_paths(path, self._node) if not self._directory.signature(it))
        if content:
            self._directory.rename(path, next(free))
        else:
            self._directory.write(next(free), on_disk, PathState())
        return bool(content)

    def _new_version(
        self, record: PathRecord, on_disk: PathState, *, is_preexisting: bool = False
    ) -> ItemVersion:
        at_ms = (
            PREEXISTING_MS
            if is_preexisting
            else on_disk.modified_ns // 10**6
            if on_disk.kind == FILE
            else round(time.time() * 1000)
        )
        past, body = nearest_ancestors(record.seen_changes), record.body_to_send(on_disk)
        return ItemVersion(os.urandom(ID_BYTES), past, at_ms, self._node, body).as_edit_of(
            self._bridge_id, record.version
        )

    def _conflict_copies(self, path: bytes, losers: list[ItemVersion], plan: MergePlan) -> list[VersionWrite]:
        """Return the puts that store each losing version under the first free conflict-copy name.

        A version that another node has already stored as a conflict copy is skipped.
        """
        puts: list[VersionWrite] = []
        for loser in losers:
            for name in conflict_paths(path, loser.node):
                stored = self._store.read([name])[name]
                if loser.change in stored.changes:
                    break
                is_planned = plan.has_put(name) or any(it.key == name for it in puts)
                if not is_planned and all(body_of(it).kind == ABSENT for it in stored.versions):
                    past = nearest_ancestors(sorted(it.change for it in stored.versions))
                    puts.append(VersionWrite(name, loser._replace(past=past), stored.context))
                    break
        return puts

    def _write(
        self,
        plan: MergePlan,
        were_blocked: set[bytes],
        is_ignored: Callable[[bytes, bool], bool],
    ) -> bool:
        done: dict[bytes, PathRecord] = {}

        def is_local(path: bytes, is_directory: bool) -> bool:
            return is_ignored(path, is_directory) or done.get(path, self._state_db.get(path)).is_leftover

        for path in write_order(
            {path: body_of(version).kind == ABSENT for path, (version, _) in plan.writes.items()}
        ):
            version, context = plan.writes[path]
            try:
                body, summary = body_of(version), self._state_db.get(path).local
                if body.kind == ABSENT and path.endswith(b"/" + IGNORE_FILE):
                    self._check_hides_nothing(path, is_ignored)
                if not (
                    body.kind == ABSENT
                    and summary.kind == DIRECTORY
                    and self._directory.has_only(path, is_local)
                ):
                    summary = self._directory.write(path, body, summary, plan.staged.get(path))
                done[path] = PathRecord(summarized(version), context, summary, None)
            except OSError as error:
                if error.errno == errno.ENOTEMPTY and self._state_db.get(path).version is None:
                    # A restored directory has new files, so it is sent as new.
                    done[path] = PathRecord(signature=None)
                self.blocked[path] = DIRECTORY_CONFLICTS.get(error.errno or 0) or error.strerror or str(error)
                # Not on the first failure: related changes may be in flight.
                if error.errno in DIRECTORY_CONFLICTS and path in were_blocked:
                    self._resolve_directory_conflict(path, error)
        self._directory.sync()
        self._state_db.update(done.items())
        return bool(done)

    def _check_hides_nothing(self, ignore_file: bytes, is_ignored: Callable[[bytes, bool], bool]) -> None:
        """Raise UnsupportedPath if deleting a nested ignore file would replicate local files.

        The files that it hides may contain secrets.
        """
        root, directory = self._directory.root, ignore_file.removesuffix(IGNORE_FILE)
        for path, signature in walk(
            os.fsencode(root), IgnoreRules(root, without=ignore_file), {}, start=directory
        ):
            if signature and is_ignored(path, self._directory.is_directory(path)):
                raise UnsupportedPath(
                    "this ignore file was deleted on another machine, "
                    f"but still hides {display_path(path)} on this machine; move the hidden files"
                    " away, or delete this ignore file to distribute them"
                )

    def _revive_parents(self, paths: Iterable[bytes]) -> None:
        """Republish parent directories of `paths` that the cluster has deleted but that still exist locally."""
        for parent in sorted({it for path in paths for it in parents_of(path)}):
            if (
                self._state_db.get(parent).is_leftover
                and (on_disk := self._directory.read(parent)).kind == DIRECTORY
            ):
                self._resurrect_directory(parent, on_disk)

    def _resolve_directory_conflict(self, path: bytes, error: OSError) -> None:
        """Resurrect a directory that one node deleted while another node added a file to it."""
        parent = path.rpartition(b"/")[0]
        if error.errno == errno.ENOTEMPTY:
            inside = self._store.read(self._keys_with_prefix(path + b"/"))
            if any(body_of(it).kind != ABSENT for stored in inside.values() for it in stored.current):
                self._resurrect_directory(path, self._directory.read(path))
            return
        while parent and not self._directory.is_directory(parent):
            self._resurrect_directory(parent, PathState(DIRECTORY, mode=0o700), is_preexisting=True)
            parent = parent.rpartition(b"/")[0]

    def _resurrect_directory(
        self, path: bytes, directory: PathState, *, is_preexisting: bool = False
    ) -> None:
        """Store a directory as a concurrent version of `path`, where it wins against a delete or a file."""
        stored = self._store.read([path])[path]
        if stored.versions and all(body_of(it).kind != DIRECTORY for it in stored.current):
            self._store.write(
                [
                    VersionWrite(
                        path, self._new_version(PathRecord(), directory, is_preexisting=is_preexisting), ""
                    )
                ]
            )


def write_order(is_deleted_by_path: dict[bytes, bool]) -> list[bytes]:
    """Order paths for writing: deletions first, children before parents; then the rest, parents first."""
    deleted = sorted((path for path, is_deleted in is_deleted_by_path.items() if is_deleted), reverse=True)
    return deleted + sorted(path for path, is_deleted in is_deleted_by_path.items() if not is_deleted)
