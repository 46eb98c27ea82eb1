"""Reconciles paths with the keyspace in batches, once they have stopped changing. Safe to interrupt at any point.

A local change is written with the causal context of the version that the directory had, so it supersedes only that
version. A path without local changes is updated to the keyspace's version. The first bridge to see concurrent
versions stores the losers in the keyspace as conflict copies. Their names are deterministic, so all bridges agree
on them.

A change of only the modification time is stored as the same version with another time. Every edit or delete of that
version therefore supersedes it, also a concurrent one, and it causes no conflict.
"""

import errno
import os
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import assert_never

from ...client import PeernodeError
from ..version_store import VersionWrite
from ..versions import ID_BYTES, ItemVersion, StoredVersions, nearest_ancestors
from .disk.directory_io import MISSING_PATH_ERRNOS, SyncedDirectory, UnreadContent, UnsupportedPath
from .history.archive import Archive
from .history.keeper import NO_ROOM_REASON, VersionKeeper
from .history.timeline import Timeline
from .ignore.rules import IgnoreRules
from .large.large_files import CHANGED_REASON, LargeFiles, TransferPending
from .merge_cases import Backup, PathAction, PathFacts, choose_action, choose_backup
from .merge_plan import MergePlan, prepared_writes
from .path_versions import (
    ABSENT,
    DIRECTORY,
    FILE,
    LINK,
    OLD_COPY_REASON,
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
from .root_mode import share_modes
from .safeguards.missing_files import is_ignore_file
from .safeguards.old_deletes import DirectoryStore
from .safeguards.saved_copies import SavedFiles
from .safeguards.uncovered_files import rules_after, uncovered_files
from .state_db import StateDb

PREEXISTING_MS = 0
"""The timestamp for a local file that existed before its path was first synchronized.

It is 0, so that the cluster's version wins the conflict.
"""
BEHIND_REASON = (
    "this node's daemon has an older version than the file; if the cluster was restored on purpose, "
    "run peernode files verify --repair"
)
DIRECTORY_CONFLICTS = {
    errno.ENOTEMPTY: "the directory was deleted on another node, but is not empty on this node"
}
DIRECTORY_CONFLICTS |= dict.fromkeys(
    MISSING_PATH_ERRNOS, "the path's parent directory does not exist on this node"
)


class PathMerger:
    """Sends local file changes to the keyspace, and applies remote changes to the directory.

    `blocked` maps each path that could not be merged to the reason. `keys_with_prefix` lists keys of the keyspace.
    `waiting` has the paths of the last batch that must be merged again when their transfers are done, and
    `outdated` those that must be merged again soon, as when they have changed meanwhile. If `is_receive_only`,
    nothing is sent: a local change is recorded, and stays until the cluster's version changes.
    """

    def __init__(
        self,
        directory: SyncedDirectory,
        state_db: StateDb,
        store: DirectoryStore,
        node: str,
        bridge_id: str,
        keys_with_prefix: Callable[[bytes], list[bytes]],
        saved: SavedFiles,
        large: LargeFiles,
        archive: Archive,
        *,
        is_receive_only: bool = False,
    ) -> None:
        self._large = large
        self._keeper = VersionKeeper(archive, directory, large)
        self._clock = store.forgotten.clock
        self.timeline = Timeline(directory.root, state_db, self._clock)
        self._is_receive_only = is_receive_only
        self._overrides: dict[bytes, bytes] = {}
        """For each path, the change with which this bridge has last superseded a version whose chunks were lost."""
        self.waiting: set[bytes] = set()
        self.outdated: set[bytes] = set()
        self._directory = directory
        self._state_db = state_db
        self._store = store
        self._node = node
        self._keys_with_prefix = keys_with_prefix
        self._saved = saved
        self.blocked: dict[bytes, str] = {}
        self._bridge_id = bridge_id

    def merge(
        self,
        signatures: dict[bytes, StatSignature],
        rules: IgnoreRules,
        before_writing: Callable[[], None],
    ) -> bool:
        """Merge the given paths with the keyspace. Return whether anything was written to the directory.

        A path is skipped if its stat signature no longer matches the one in `signatures`.
        """
        plan = MergePlan()
        were_blocked = signatures.keys() & self.blocked.keys()
        self.waiting.clear()
        self.outdated.clear()
        self._keeper.begin_batch()
        self._directory.sync_ahead(
            [
                path
                for path, signature in signatures.items()
                if signature and signature != self._state_db.get(path).signature
            ]
        )
        for path, stored in self._store.read(signatures).items():
            last_reason = self.blocked.pop(path, None)
            kind = body_of(resolve_siblings(stored)[0]).kind if stored.versions else ABSENT
            is_directory = (kind or self._state_db.get(path).local.kind) == DIRECTORY
            if plan.has_put(path) or (not signatures[path] and rules.is_ignored(path, is_directory)):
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
        self._directory.sync()
        for path in self._keeper.commit():
            del plan.writes[path]
            self.blocked[path] = NO_ROOM_REASON
        self._state_db.update(plan.before.items())
        self._revive_parents(path for path, record in plan.sent.items() if record.local.kind != ABSENT)
        self._send(plan, plan.puts)
        for path, puts in plan.large_puts.items():
            try:
                self._send(plan, puts)
            except PeernodeError as error:
                self.blocked[path] = error.message
        self._state_db.update(
            (path, record._replace(signature=self._directory.set_time(path, signatures[path], modified_ns)))
            for path, (modified_ns, record) in plan.times.items()
        )
        if plan.writes.keys() - were_blocked:  # retries of failed writes must not trigger a reload
            before_writing()
        return bool(plan.writes) and self._write(plan, were_blocked, rules)

    def is_unfinished(self, path: bytes, before: ItemVersion | None) -> bool:
        """Return whether a path that was just merged may need another merge.

        `before` is the version that the path had before the merge.
        """
        if self._state_db.get(path).version != before:
            return True
        stored = self._store.read([path])[path]
        return bool(stored.versions) and stored.context != self._state_db.get(path).context

    def _read(self, path: bytes, signature: StatSignature) -> PathState | None:
        """Return the state of a path, or None if it no longer has `signature`. May raise TransferPending.

        A change is synced before anything is recorded about it. Otherwise a power cut could empty or remove the
        file, and that would be sent as the next edit.
        """
        if signature:
            self._directory.check_unused(path, is_replacing=False)
        try:
            on_disk = self._directory.read(path)
        except UnreadContent as unread:
            if unread.signature != signature:
                return None
            if self._is_receive_only:
                self._large.read(path, signature)
            else:  # it will probably be sent, so one pass hashes and uploads it
                self._large.upload(path, signature)
            return self._read(path, signature)
        record = self._state_db.get(path)
        if on_disk.summary != record.local or record.signature not in (None, signature):
            self._directory.sync_change(path, on_disk)
        return on_disk if self._directory.signature(path) == signature else None

    def _send(self, plan: MergePlan, puts: list[VersionWrite]) -> None:
        refusals: dict[bytes, str] = {}
        share_modes(self._store.plain, {put.key: put.version for put in puts})
        contexts = self._store.write(puts, refusals)
        self._state_db.update(
            (path, record._replace(context=contexts[path]))
            for path, record in plan.sent.items()
            if path in contexts
        )
        self._overrides |= {path: override for path, override in plan.overrides.items() if path in contexts}
        self.blocked |= {
            write.key: refusals.get(write.key, "the file has too many concurrent versions")
            for write in puts
            if write.key not in contexts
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

        merge_cases.py describes the cases. If this raises TransferPending or OSError, the plan is unchanged, so the
        next attempt starts from the same record.
        """
        summary = on_disk.summary
        recovered = self._state_db.get(path).recovered(summary, stored)
        winner = resolve_siblings(stored)[0] if stored.versions else None
        resolution = self._classify(path, recovered, on_disk, signature)
        facts = PathFacts(path, on_disk, summary, signature, recovered, resolution, stored, winner)
        if stored.doubt and (self._keeps_local(path) or not facts.has_new_edit):
            raise UnsupportedPath(stored.doubt)
        if self._keeps_local(path):
            self._plan_receive_only(plan, facts)
        elif self._may_undo_forgotten_delete(facts):
            raise UnsupportedPath(stored.doubt or OLD_COPY_REASON)
        else:
            self._plan_action(plan, self._back_up(facts))

    def _plan_receive_only(self, plan: MergePlan, facts: PathFacts) -> None:
        """Plan the merge of a path whose local changes are recorded, but never sent."""
        trusted = PathRecord() if facts.resolution is PathResolution.OBSOLETE else facts.recovered
        record = PathRecord(trusted.version, trusted.context, facts.summary, facts.signature)
        self._follow_keyspace(plan, facts, self._without_sending(record, facts.stored))

    def _may_undo_forgotten_delete(self, facts: PathFacts) -> bool:
        """Return whether sending a path could bring back a file whose delete the keyspace has forgotten."""
        forgotten = self._store.forgotten
        horizon_ms = forgotten.horizon_max_ms if facts.stored.doubt else forgotten.horizon_ms
        sent_ms = self._state_db.get(facts.path).unconfirmed_send_ms(facts.on_disk, facts.stored)
        if sent_ms and sent_ms <= forgotten.possible_horizon_ms():
            return True
        if facts.winner or not facts.recovered.distrust:
            return False
        return facts.recovered.may_be_old_copy(facts.signature, horizon_ms, self._clock.from_local)

    def _back_up(self, facts: PathFacts) -> PathFacts:
        """Save the content that the merge would lose. Return the facts afterwards, because a file may be renamed."""
        backup = choose_backup(facts)
        if backup is Backup.NONE:
            return facts
        assert facts.winner is not None
        if backup is Backup.CLUSTER_VERSION:
            self._save_replaced(facts.path, body_of(facts.winner))
            return facts
        is_gone = self._save_before_delete(facts.path, facts.on_disk, facts.signature, body_of(facts.winner))
        return facts.after_removal() if is_gone else facts

    def _plan_action(self, plan: MergePlan, facts: PathFacts) -> None:
        """Plan what `choose_action` decides for a path."""
        record = facts.base._replace(signature=facts.signature)
        match action := choose_action(facts):
            case PathAction.RECEIVE:
                self._restore_chunks(facts)
                self._follow_keyspace(plan, facts, record)
            case PathAction.ADOPT:
                assert facts.winner is not None
                adopted = summarized(facts.winner._replace(body=facts.on_disk))
                self._restore_chunks(facts)
                self._follow_keyspace(plan, facts, PathRecord(adopted, "", facts.summary, facts.signature))
            case PathAction.RESEND:
                assert record.version is not None
                lost = record.version._replace(body=record.body_to_send(facts.on_disk))
                self._plan_put(plan, facts, record, *facts.stored.resend(lost))
            case PathAction.SEND:
                self._plan_edit(plan, facts, record)
            case _:
                assert_never(action)

    def _follow_keyspace(self, plan: MergePlan, facts: PathFacts, record: PathRecord) -> None:
        """Plan to save `record`, and to receive the cluster's version of the path if there is one."""
        if facts.winner:
            record = self._plan_receive(plan, facts.path, record, facts.on_disk, facts.stored)
        plan.before[facts.path] = record

    def _plan_edit(self, plan: MergePlan, facts: PathFacts, record: PathRecord) -> None:
        """Plan to send a local change as a new version."""
        base = facts.base
        is_preexisting = base.version is None and facts.winner is not None
        version = self._new_version(base, facts.on_disk, is_preexisting=is_preexisting)
        if facts.resolution is PathResolution.EDIT and not facts.recovered.distrust:
            version = self.timeline.dated(facts.path, base, version)
        if facts.resolution is PathResolution.OVERRIDE and facts.winner:
            version = version._replace(at_ms=max(self._clock.now_ms(), facts.winner.at_ms + 1))
            record = facts.recovered  # if sending fails, the retry must reach the same resolution
        self._plan_put(plan, facts, record, version, facts.stored.context_after(base.version, base.context))

    def _plan_put(
        self, plan: MergePlan, facts: PathFacts, record: PathRecord, version: ItemVersion, context: str
    ) -> None:
        """Upload the content of `version` if it is large, and plan its put. `record` is saved before the put."""
        path, on_disk = facts.path, facts.on_disk
        overwritten = overwritten_by(version, record, facts.stored)
        # Save the old content before uploading the new one, because a path has only one transfer at a time.
        if overwritten and on_disk.kind == FILE:
            self._keeper.copy_from_daemon(path, overwritten)
        if on_disk.large_content and self._large.upload(path, facts.signature) != on_disk.content:
            raise UnsupportedPath(CHANGED_REASON)
        plan.before[path] = record._replace(
            signature=None, outgoing=version._replace(body=facts.summary), outgoing_ms=self._clock.now_ms()
        )
        plan.sent[path] = PathRecord(summarized(version), "", facts.summary, facts.signature)
        plan.add_puts(path, [VersionWrite(path, version, context)])
        if overwritten:
            self._keep_overwritten(path, record, overwritten, version)

    def _keeps_local(self, path: bytes) -> bool:
        """Return whether changes to a path are not sent. Members accept no ignore file from a leaf."""
        return self._is_receive_only or (self._store.is_on_leaf and is_ignore_file(path))

    def _without_sending(self, record: PathRecord, stored: StoredVersions) -> PathRecord:
        """Return the record of a path in a receive-only directory. Raises UnsupportedPath instead of a rollback."""
        winner = summarized(resolve_siblings(stored)[0]) if stored.versions else None
        is_behind = record.version and stored.is_before(record.version.change, record.version.past)
        if record.local.is_like(body_of(winner) if winner else PathState()):
            return record._replace(version=winner) if is_behind or record.has_local_change else record
        if is_behind and record.version and (winner or body_of(record.version).kind != ABSENT):
            raise UnsupportedPath(BEHIND_REASON)
        return record

    def _plan_receive(
        self, plan: MergePlan, path: bytes, record: PathRecord, on_disk: PathState, stored: StoredVersions
    ) -> PathRecord:
        """Plan the merge of a stored path that has no edit to send. Return the record to save beforehand."""
        if len(stored.versions) > 1 and not self._keeps_local(path):
            self._plan_resolution(plan, path, record, stored)
            return record
        winner = resolve_siblings(stored)[0]
        body = body_of(winner)
        signature = record.signature or ()
        if winner.change not in record.seen_changes:
            missed = self.timeline.replaced_by(path, record, PathState(), winner, stored)
            if missed.has_gap or missed.is_late:  # a kept version takes its place below
                self._keeper.keep(missed, b"")
        if record.version and body.summary.with_owner_of(known := body_of(record.version)) == known:
            record = record._replace(version=summarized(winner), context=stored.context)
            return self._plan_time(plan, path, record, on_disk, winner)
        if body.kind == ABSENT == record.local.kind:
            return PathRecord(summarized(winner), stored.context)
        self._directory.check_unused(path, is_replacing=True)
        is_only_copy = self._keeps_local(path) and record.has_local_change and record.local.kind != DIRECTORY
        is_kept = (
            record.local.kind and (record.version or is_only_copy) and not body.has_same_content(on_disk)
        )
        if is_kept:
            self._keeper.prepare_large(path, on_disk, signature, body, is_only_copy=is_only_copy)
        if body.large_content:
            plan.staged[path] = self._large.download(path, body.large_content)
        if is_kept and stored.is_forgotten and on_disk.kind != DIRECTORY:
            self._save_before_delete(path, on_disk, signature, PathState())
        if is_kept:
            kept = (
                self.timeline.replaced_here(path, record, on_disk, winner)
                if is_only_copy
                else self.timeline.replaced_by(path, record, on_disk, winner, stored)
            )
            self._keeper.keep(kept, on_disk.content, is_only_copy=is_only_copy)
        plan.writes[path] = winner, stored.context
        return record._replace(signature=None, incoming=summarized(winner), incoming_context=stored.context)

    def _plan_resolution(
        self, plan: MergePlan, path: bytes, record: PathRecord, stored: StoredVersions
    ) -> None:
        """Plan to replace concurrent versions by their winner, and to store the losers as conflict copies.

        If one of them is this directory's, those whose chunks cannot be fetched are left out, and are not named as
        obsolete. A bridge that has such a file sends it again, which starts the conflict again. That is done once
        for each change, so that two bridges cannot take turns for ever.
        """
        change = record.version.change if record.version else b""
        available = stored
        if change != self._overrides.get(path) and any(
            version.change == change for version in stored.current
        ):
            versions = tuple(
                version
                for version in stored.versions
                if version.change == change or not self._is_lost(body_of(version))
            )
            available = stored._replace(versions=versions)
        winner, losers = resolve_siblings(available)
        puts = [*self._conflict_copies(path, losers, plan), VersionWrite(path, winner, stored.context)]
        contents = [content for put in puts if (content := body_of(put.version).large_content)]
        if contents:
            self._large.await_chunks(path, contents)
        plan.add_puts(path, puts)
        if available != stored:
            plan.overrides[path] = change

    def _plan_time(
        self, plan: MergePlan, path: bytes, record: PathRecord, on_disk: PathState, winner: ItemVersion
    ) -> PathRecord:
        """Plan to send or apply a new modification time of an unchanged file. Return the record to save first."""
        before = self._state_db.get(path)
        body = body_of(winner)
        is_same_file = on_disk.kind == FILE and body.has_same_content(on_disk)
        if not is_same_file or body.modified_ns == on_disk.modified_ns:
            return record
        is_touched = before.local == record.local and before.is_touched(record.signature or ())
        if is_touched and not self._keeps_local(path):
            touched = winner._replace(body=body._replace(modified_ns=on_disk.modified_ns))
            plan.add_puts(path, [VersionWrite(path, touched, record.context)])
            plan.sent[path] = record
            return before
        if record.context != before.context:
            plan.times[path] = body.modified_ns, record
            return record._replace(context=before.context)
        return record

    def _is_lost(self, body: PathState) -> bool:
        return bool(body.large_content and self._large.state(body.large_content).error)

    def _restore_chunks(self, facts: PathFacts) -> None:
        """Upload a large file again if a stored version has its content, and the daemon cannot fetch its chunks."""
        is_stored = any(facts.on_disk.has_same_content(body_of(version)) for version in facts.stored.versions)
        if is_stored and self._is_lost(facts.on_disk):
            self._large.upload(facts.path, facts.signature)

    def _keep_overwritten(self, path: bytes, record: PathRecord, old: PathState, new: ItemVersion) -> None:
        """Add the state `old`, which the local change `new` replaces, to this machine's history.

        The machines that receive the change normally save the old version. If the file is edited on all machines
        at the same time, none of them would, so the sender saves it too.
        """
        self._keeper.keep(self.timeline.replaced_here(path, record, old, new, new.date_ms), old.content)

    def _classify(
        self, path: bytes, record: PathRecord, on_disk: PathState, signature: StatSignature
    ) -> PathResolution:
        if not record.distrust:
            has_same_stat = signature and signature == record.signature
            if has_same_stat and not on_disk.summary.has_same_content(record.local):
                return PathResolution.BACKDATED_EDIT  # a write through a memory mapping, or a corrupt disk
            return PathResolution.EDIT
        summary = on_disk.summary
        if summary == record.local:
            return PathResolution.EDIT
        modified_ns = times_of(signature)[0] if on_disk.kind == LINK and signature else on_disk.modified_ns
        return record.classify(summary, modified_ns, had_content=self._state_db.had_content(path, summary))

    def _save_replaced(self, path: bytes, body: PathState) -> None:
        if not body.large_content:
            self._saved.save_replaced(path, body)
        elif not self._saved.has_replaced(path, body.content):
            staged = self._large.copy_to_save(path, body.large_content, self._saved.open_directory)
            if staged:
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
        free = (
            candidate
            for candidate in conflict_paths(path, self._node)
            if not self._directory.signature(candidate)
        )
        if content:
            self._directory.rename(path, next(free))
        else:
            self._directory.write(next(free), on_disk, PathState())
        return bool(content)

    def _new_version(
        self, record: PathRecord, on_disk: PathState, *, is_preexisting: bool = False
    ) -> ItemVersion:
        if is_preexisting:
            at_ms = PREEXISTING_MS
        elif on_disk.kind == FILE:
            at_ms = self._clock.from_local(on_disk.modified_ns // 10**6)
        else:
            at_ms = self._clock.from_local(round(time.time() * 1000))
        past = nearest_ancestors(record.seen_changes)
        body = record.body_to_send(on_disk)
        version = ItemVersion(os.urandom(ID_BYTES), past, at_ms, self._node, body)
        return version.as_edit_of(self._bridge_id, record.version, now_ms=self._clock.now_ms())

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
                is_planned = plan.has_put(name) or any(write.key == name for write in puts)
                if not is_planned and all(body_of(version).kind == ABSENT for version in stored.versions):
                    past = nearest_ancestors(sorted(version.change for version in stored.versions))
                    puts.append(VersionWrite(name, loser._replace(past=past), stored.context))
                    break
        return puts

    def _write(self, plan: MergePlan, were_blocked: set[bytes], rules: IgnoreRules) -> bool:
        done: dict[bytes, PathRecord] = {}

        def is_local(path: bytes, is_directory: bool) -> bool:
            record = done.get(path, self._state_db.get(path))
            is_unsent = self._is_receive_only and not record.expected.kind
            return rules.is_ignored(path, is_directory) or record.is_leftover or is_unsent

        bodies = {path: body_of(version) for path, (version, _) in plan.writes.items()}
        links = rules.links()
        with closing(prepared_writes(self._directory, bodies)) as paths:
            for path in paths:
                version, context = plan.writes[path]
                try:
                    body, summary = bodies[path], self._state_db.get(path).local
                    if files := links.get(path, []) + [path] * is_ignore_file(path):
                        self._check_uncovers_nothing(path, body, files, rules)
                    if not (
                        body.kind == ABSENT
                        and summary.kind == DIRECTORY
                        and self._directory.has_only(path, is_local)
                    ):
                        destination = self._keeper.destination(path)
                        summary = self._directory.write(
                            path, body, summary, plan.staged.get(path), destination
                        )
                        self._keeper.finish(path)
                    signature = self._directory.signature(path) if body.kind == FILE else ()
                    is_intact = signature[4:6] == (body.size, body.modified_ns)
                    done[path] = PathRecord(
                        summarized(version), context, summary, signature if is_intact else None
                    )
                except OSError as error:
                    if error.errno == errno.ENOTEMPTY and self._large.is_transferring_below(path):
                        self.outdated.add(path)
                        continue
                    if error.errno == errno.ENOTEMPTY and self._state_db.get(path).version is None:
                        # A restored directory has new files, so it is sent as new.
                        done[path] = PathRecord(signature=None)
                    self.blocked[path] = (
                        DIRECTORY_CONFLICTS.get(error.errno or 0) or error.strerror or str(error)
                    )
                    # Not on the first failure: related changes may be in flight.
                    if error.errno in MISSING_PATH_ERRNOS and self._is_receive_only:
                        self._revert_parents(path)
                    elif (
                        error.errno in DIRECTORY_CONFLICTS
                        and path in were_blocked
                        and not self._is_receive_only
                    ):
                        self._resolve_directory_conflict(path, error)
        self._directory.sync()
        self._state_db.update(done.items())
        return bool(done)

    def _check_uncovers_nothing(
        self, path: bytes, body: PathState, files: list[bytes], rules: IgnoreRules
    ) -> None:
        """Raise UnsupportedPath if writing `body` to `path` would uncover an unsent file, which may be a secret.

        `files` are the ignore files that have the content of `path`: itself, or symbolic links to it.
        """
        changed = rules_after(self._directory.root, path, body, files)
        for found, signature in uncovered_files(self._directory.root, rules, changed, files):
            if signature != self._state_db.get(found).signature:
                rules.refused[path] = changed
                raise UnsupportedPath(
                    f"it was changed on another machine, but still hides {display_path(found)} on this one; "
                    "move the hidden files away, or make the same change here to distribute them"
                )

    def _revive_parents(self, paths: Iterable[bytes]) -> None:
        """Republish parent directories of `paths` that the cluster has deleted but that still exist locally."""
        for parent in sorted({parent for path in paths for parent in parents_of(path)}):
            if self._state_db.get(parent).is_leftover:
                on_disk = self._directory.read(parent)
                if on_disk.kind == DIRECTORY:
                    self._resurrect_directory(parent, on_disk)

    def _revert_parents(self, path: bytes) -> None:
        """Have the cluster's directories above `path` written again, after a user has removed them here."""
        for parent in parents_of(path):
            if not parent:
                continue
            record = self._state_db.get(parent)
            if record.local.kind != DIRECTORY:
                self._state_db.update([(parent, record._replace(version=None, context=""))])
                self.outdated.add(parent)

    def _resolve_directory_conflict(self, path: bytes, error: OSError) -> None:
        """Resurrect a directory that one node deleted while another node added a file to it."""
        if self._store.is_half_synced():  # the delete of the file may be in the other half
            return
        parent = path.rpartition(b"/")[0]
        if error.errno == errno.ENOTEMPTY:
            inside = self._store.read(self._keys_with_prefix(path + b"/"))
            if any(
                body_of(version).kind != ABSENT for stored in inside.values() for version in stored.current
            ):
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
        if stored.versions and all(body_of(version).kind != DIRECTORY for version in stored.current):
            version = self._new_version(PathRecord(), directory, is_preexisting=is_preexisting)
            self._store.write([VersionWrite(path, version, "")])


def overwritten_by(new: ItemVersion, record: PathRecord, stored: StoredVersions) -> PathState | None:
    """Return the stored state whose content the local change `new` replaces, if there is one."""
    bodies = (
        body_of(version)
        for version in stored.versions
        if record.version and version.change == record.version.change
    )
    return next(
        (state for state in bodies if state.kind != ABSENT and not state.has_same_content(body_of(new))), None
    )
