"""Run a bridge with patches that inject crashes, stalls or deliberate bugs (mutants).

    python -m tests.e2e.bridges.mutants PATCH,PATCH ARGUMENTS

Each PATCH is the name of a function in this module.
"""

import itertools
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from peernode.bridges.cluster_clock import ClusterClock
from peernode.bridges.files import merge as merge_module
from peernode.bridges.files import mirror
from peernode.bridges.files.comparison import verify
from peernode.bridges.files.disk import directory_io
from peernode.bridges.files.history import archive
from peernode.bridges.files.history.timeline import Timeline
from peernode.bridges.files.large import transfers
from peernode.bridges.files.safeguards.root_monitor import RootMonitor
from peernode.bridges.main_loop import Bridge
from peernode.bridges.sql_keep.copies import standby
from peernode.bridges.sql_keep.copies.history import recorder, segments
from peernode.bridges.sql_keep.failover import base_policy, writer
from peernode.bridges.sql_keep.failover import roles as failover
from peernode.bridges.sql_keep.passive.reader import PassiveFile
from peernode.bridges.sql_keep.shared import base_image, page_patch, page_store, wal
from peernode.bridges.sql_keep.shared.database import SqliteFile
from peernode.bridges.sql_keep.shared.transfer import Transfer
from peernode.bridges.sql_sync import backend, merge, outgoing_rows, sqlite, syncer
from peernode.bridges.sql_sync.syncer import DatabaseSyncer
from peernode.bridges.version_store import VersionStore
from peernode.cli.root import main
from peernode.client import Client, PeernodeError

from .running import edit_lock

CRASH_PROBABILITY = 0.004


def wrap_attribute(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the function `owner.name` with `wrapper`, which receives the original and the arguments."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **kwargs: wrapper(original, *arguments, **kwargs))


def crashes() -> None:
    """Kill the bridge at random, after an operation has completed but before the bridge has recorded it.

    Crashes are disabled while the flag file `calm` or `steady` exists.
    """

    def maybe_crash(call: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Any:
        done = call(*arguments, **kwargs)
        flags = (Path(os.environ["PEERNODE_HOME"], it) for it in ("calm", "steady"))
        if random.random() < CRASH_PROBABILITY and not any(it.exists() for it in flags):
            os.kill(os.getpid(), signal.SIGKILL)
        return done

    for owner, name in (
        (os, "fsync"),
        (Client, "commit"),
        (VersionStore, "_write"),
        (SqliteFile, "apply_pages"),
    ):
        wrap_attribute(owner, name, maybe_crash)


def takes_turns() -> None:
    """Keep the bridge from writing a file between a simulated user's read and edit.

    The user can still edit between the bridge's read and write.
    """

    def in_turn(write: Callable[..., Any], directory: merge_module.SyncedDirectory, *arguments: Any) -> Any:
        with edit_lock(directory.root):
            return write(directory, *arguments)

    wrap_attribute(merge_module.SyncedDirectory, "write", in_turn)


def directory_flickers() -> None:
    """Make the directory `new` exist only during the first merge of that path, as a user's brief edit would."""
    pending = {b"new"}

    def flicker(merge: Callable[..., Any], merger: Any, signatures: dict[bytes, Any], *arguments: Any) -> Any:
        if not pending or signatures.get(b"new") != ():
            return merge(merger, signatures, *arguments)
        (path := merger._directory.root / pending.pop().decode()).mkdir()
        result = merge(merger, signatures, *arguments)
        path.rmdir()
        return result

    wrap_attribute(merge_module.PathMerger, "merge", flicker)


def stalls() -> None:
    """Suspend the bridge just before its first commit after the flag file `stall` appears."""

    def stall(commit: Callable[..., Any], *arguments: Any) -> Any:
        if (flag := Path(os.environ["PEERNODE_HOME"], "stall")).exists():
            flag.unlink()
            os.kill(os.getpid(), signal.SIGSTOP)
        return commit(*arguments)

    wrap_attribute(page_store.PageStore, "commit", stall)


def interferes() -> None:
    """Inject application writes that race with the bridge.

    One write comes just after a row with the value `goes` was sent. The other comes just before an incoming row
    with the value `comes` is applied.
    """

    def change(bridge: merge.RowMerger, before: str, after: str) -> None:
        bridge._backend.run("UPDATE item SET mark = ? WHERE id = 'a' AND mark = ?", after, before)

    def send(send: Callable[..., Any], bridge: merge.RowMerger) -> Any:
        def write(*arguments: Any) -> Any:
            return VersionStore.write(bridge._store, *arguments), change(bridge, "goes", "second")

        bridge._store.write = lambda *arguments: write(*arguments)[0]
        return send(bridge)

    def take(take: Callable[..., Any], bridge: merge.RowMerger, entries: list[bytes], *token: str) -> Any:
        if "comes" in str(bridge._store.read(entries)):
            change(bridge, "second", "meanwhile")
        return take(bridge, entries, *token)

    wrap_attribute(merge.RowMerger, "send", send)
    wrap_attribute(merge.RowMerger, "receive", take)


def complains_soon() -> None:
    standby.MISMATCH_WARNING_S = 0.3


def audits_often() -> None:
    syncer.AUDIT_INTERVAL_S = syncer.HELD_RETRY_S = 0.2
    syncer.BACKGROUND_SHARE = 0.5


def never_audits() -> None:
    wrap_attribute(DatabaseSyncer, "_audit", lambda *_: itertools.repeat(60))


def compares_soon() -> None:
    """Shorten the intervals between the periodic comparisons of `files`, and its wait for an open file."""
    verify.PASS_INTERVAL_S, mirror.SCAN_INTERVAL_RANGE_S, mirror.OPEN_FILE_DEBOUNCE_S = 0.5, (0.5, 0.5), 0.5
    verify.LARGE_FILES_SCRUB_S = 0.5


def syncs_as_tmpfs() -> None:
    """Leave the pages of a user's file dirty, so that a later write through a mapping changes no timestamp."""
    directory_io.sync_if_supported = transfers.sync_if_supported = lambda _: None


def starts_soon() -> None:
    failover.FIRST_FILE_WAIT_S = 0


def fails_to_create_a_keyspace_once() -> None:
    failures = [PeernodeError("too few members are alive", code="unavailable")]

    def create(create: Callable[..., Any], *arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return create(*arguments)

    create_keyspace = Client.create_keyspace
    Client.create_keyspace = lambda node, *it: create(create_keyspace.__get__(node), *it)


def never_audits_pages() -> None:
    standby.AUDIT_INTERVAL_S = 1e9


SMALL_CHUNK_BYTES = 64 << 10


def small_bases() -> None:
    """Make `sql keep` use base images for small files, and compact its log and maintain the image often."""
    base_policy.BASE_IMAGE_FILE_BYTES_MIN, base_policy.BASE_IMAGE_CHANGE_BYTES_MIN = 256 << 10, 128 << 10
    base_image.CHUNK_BYTES, page_store.PAGE_LOG_CHUNKS_KEPT = SMALL_CHUNK_BYTES, 8
    writer.MAINTENANCE_INTERVAL_S = writer.MAINTENANCE_RETRY_S = 0.2


def holds_transfers() -> None:
    """Hold a transfer of `sql keep` halfway while the flag file `hold-ACTIVITY` exists. Reporting goes on."""

    def hold(report: Callable[..., None], it: failover.SqliteFailover, transfer: Transfer) -> None:
        flag = Path(os.environ["PEERNODE_HOME"], f"hold-{transfer.activity}")
        report(it, transfer)
        while transfer.bytes_done >= transfer.bytes_remaining > 0 and flag.exists():
            it._bridge.wait(0.02)
            report(it, transfer)

    wrap_attribute(failover.SqliteFailover, "_report_progress", hold)


def second_upload_fails() -> None:
    numbers = itertools.count(1)

    def upload(run: Callable[..., bool], *arguments: object) -> bool:
        if next(numbers) == 2:
            raise PeernodeError("the disk is full", code="storage_full")
        return run(*arguments)

    wrap_attribute(transfers.Upload, "run", upload)


def sends_only_synced() -> None:
    """End a writer that publishes a version of its file which it has not synced."""
    synced = set()

    def commit(original: Callable[..., Any], store: Any, head: Any, after: Any, writes: Any) -> Any:
        if after and after.is_whole and after.total not in {*synced, head.total}:
            sys.exit("a version was published before it was durable")
        return original(store, head, after, writes)

    wrap_attribute(PassiveFile, "sync", lambda sync, file: synced.add(file.checksums.total) or sync(file))
    wrap_attribute(page_store.PageStore, "commit", commit)


def no_wal_commits() -> None:
    wrap_attribute(wal.WalFiles, "commit", lambda *_: sys.exit("a transaction was written to the WAL"))


def no_check_of_the_head() -> None:
    wrap_attribute(Client, "commit", lambda commit, node, params: commit(node, params | {"checks": []}))


def no_total() -> None:
    wrap_attribute(page_patch.PagePatch, "matches", lambda *_: True)


def no_saved_file() -> None:
    wrap_attribute(SqliteFile, "save_copy", lambda *_: Path("nowhere"))


def echoes() -> None:
    wrap_attribute(outgoing_rows, "contains_row", lambda *_: False)
    wrap_attribute(
        sqlite.SqliteBackend, "run_unlogged", lambda _, *arguments: backend.Backend.run_unlogged(*arguments)
    )
    wrap_attribute(
        merge.RowRecord,
        "is_changed",
        lambda changed, *it: changed(*it) or sys._getframe(2).f_code.co_name == "_prepare_outgoing",
    )


def lines_removed_unseen() -> None:
    wrap_attribute(
        backend.Backend,
        "clear_pending",
        lambda done, it, pending: done(it, pending._replace(last_seq=1 << 60)),
    )


def pending_rows_overwritten() -> None:
    wrap_attribute(
        merge.RowRecord,
        "is_changed",
        lambda changed, *it: changed(*it) and sys._getframe(2).f_code.co_name != "_receive_row",
    )


def triggers_stay_lost() -> None:
    wrap_attribute(
        sqlite.SqliteBackend,
        "install_triggers",
        lambda watch, it, tables: set() if "token" in it.state() else watch(it, tables),
    )
    wrap_attribute(
        DatabaseSyncer,
        "_resync_table",
        lambda compare, it, table: "colour" in table.columns or compare(it, table),
    )


def losers_dropped() -> None:
    wrap_attribute(merge_module.PathMerger, "_conflict_copies", lambda *_: [])


def empty_directory_believed() -> None:
    wrap_attribute(RootMonitor, "check", lambda *_: True)


def pause_not_stored() -> None:
    """Keep a pause out of the stored report, as if that were still on its way."""
    wrap_attribute(Bridge, "publish", lambda publish, it: it._report.get("paused") or publish(it))


def small_history() -> None:
    segments.FILE_HISTORY_BYTES_MAX = 1 << 20


def small_file_history() -> None:
    archive.FILE_HISTORY_BYTES_MAX = 1 << 20


def backdates_edits() -> None:
    """Claim that each edit of a file was made at the time in the environment variable `FORGED_MS`."""
    wrap_attribute(Timeline, "dated", lambda *it: it[-1].with_date(int(os.environ["FORGED_MS"])))


def prunes_often() -> None:
    recorder.PRUNE_INTERVAL_S = standby.AUDIT_INTERVAL_S = 0.1


def forges_the_time() -> None:
    """Use the time in the environment variable `FORGED_MS` as cluster time."""
    wrap_attribute(ClusterClock, "now_ms", lambda *_: int(os.environ["FORGED_MS"]))


def clock_behind() -> None:
    _shift_clock(-12 * 3600)


def clock_ahead() -> None:
    _shift_clock(3650 * 86400)


def clock_in_1970() -> None:
    _shift_clock(1000 - int(time.time()))


def _shift_clock(by_s: int) -> None:
    wrap_attribute(time, "time", lambda read: read() + by_s)
    wrap_attribute(time, "time_ns", lambda read: read() + by_s * 10**9)


if __name__ == "__main__":
    for change in sys.argv[1].split(","):
        globals()[change]()
    main(sys.argv[2:])
