"""The node's disk: submits the core's commits to the store, and reports their outcomes and the disk's state."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

import trio

from peernode.protocol.core.disk import DiskState
from peernode.protocol.core.effects import (
    Stage,
    StoreAltered,
)
from peernode.protocol.inputs import DiskChecked, Durable, Input, PersistFailed
from peernode.protocol.queries import NodeQueries
from peernode.protocol.types import FullKey

from ..limits import DISK_STUCK_S, GROUP_ROWS_MAX, ROOM_CHECK_BYTES
from ..log import Log
from ..store.committer import (
    CommitDurable,
    CommitFailed,
    CommitOutcome,
    Committer,
    JournalApplied,
    JournalStalled,
    StoreFailed,
)
from ..store.reader import StoreReader
from .blob_observer import BlobObserver
from .data_dir import DataDir
from .data_loss_log import DataLossLog
from .disk_health import DiskHealth
from .integrity_checks import IntegrityChecker
from .keepalives import Keepalives
from .time_and_random import Environment
from .write_trace import WriteTrace

APPLIED_POLL_S = 0.02


class WriteAccess(NamedTuple):
    """The parts that a node needs in order to write its database. A node that starts on a full disk lacks them."""

    start_committer: Callable[[Callable[[CommitOutcome], None], trio.Nursery], Committer]
    """Starts a committer that calls its first argument in the main thread, with the outcome of each commit."""
    integrity_checker: IntegrityChecker


class DiskOwner(Protocol):
    """What the disk needs from the `Runtime`."""

    node: NodeQueries
    data_dir: DataDir
    reader: StoreReader
    environment: Environment
    log: Log
    nursery: trio.Nursery
    losses: DataLossLog
    keepalives: Keepalives
    write_trace: WriteTrace
    blobs: BlobObserver

    def dispatch(self, input_: Input) -> None: ...
    def fail(self, error: BaseException) -> None: ...


class NodeDisk:
    """Stores the commits of all stores of a node, and tells the core what the disk can take.

    With `write_access`, the constructor starts the committer and the integrity checks, and `close` must be called.
    """

    def __init__(self, owner: DiskOwner, write_access: WriteAccess | None) -> None:
        self._owner = owner
        self._node = owner.node
        self._reader = owner.reader
        self._losses = owner.losses
        self.health = DiskHealth(owner.data_dir.path, owner.log, trio.current_time)
        self.on_durable: list[Callable[[tuple[Stage, ...]], None]] = [
            owner.write_trace.on_durable,
            owner.blobs.on_durable,
        ]
        """Called when rows have become durable, before the core is notified."""
        self.integrity_checker: IntegrityChecker | None = None
        """Runs the integrity checks of the database. It is None without write access."""
        self.committer: Committer | None = None
        """Writes the commits to the store. It is None without write access, and after `close`."""
        if write_access is not None:
            self.integrity_checker = write_access.integrity_checker
            self.integrity_checker.apply_journal = self.apply_journal
            owner.nursery.start_soon(self.integrity_checker.run)
            self.committer = write_access.start_committer(self.on_commit_outcome, owner.nursery)
            self._reader.on_slow_scans = self.committer.hurry_journal

    def submit(self, stage: Stage) -> None:
        """Queue a commit. Its outcome reaches the core as the input `Durable` or `PersistFailed`."""
        assert self.committer is not None
        self.health.on_submitted(stage.commit_number)
        self.committer.submit(stage)

    def on_commit_outcome(self, outcome: CommitOutcome) -> None:
        """Handle the success or failure of a group commit, and notify the core. Runs in the main thread."""
        if self.committer is None:
            return  # the runtime is closed, so nothing waits for the outcome
        match outcome:
            case CommitDurable(stages, changes, segment, sync_s):
                self.health.on_durable(changes.size, sync_s)
                self.health.on_finished(stages[-1].commit_number)
                self._reader.on_durable(changes, segment, is_bulk=bool(self._node.root_store.filling_error))
                for listener in self.on_durable:
                    if changes.row_count > GROUP_ROWS_MAX:
                        self._owner.keepalives.send_if_late()
                    listener(stages)
                if self._node.shards.placed and changes.size > ROOM_CHECK_BYTES:
                    self.report()
                self._owner.dispatch(Durable(stages[-1].commit_number, self.health.sync_s))
                if self._node.disk.state.recent_error and not self.measure().recent_error:
                    self.report()  # until the core learns that the disk works, it refuses conditions
            case CommitFailed(why, size):
                self.health.on_commit_failed(size, why, self._free_page_bytes())
                self.committer.acknowledge_failure()
                self._owner.dispatch(PersistFailed(why))
                self.report()
            case JournalApplied(segment):
                self._reader.on_applied(segment)
            case JournalStalled(why):
                self.health.on_journal_stalled(why, self._free_page_bytes())
            case StoreFailed(error):
                self._owner.fail(error)

    def measure(self, free_page_bytes: int | None = None) -> DiskState:
        """Return the present state of the disk. The core's view of it may be as old as the last report."""
        return self.health.measure(
            has_lost_commits=bool(self._losses.incidents), free_page_bytes=free_page_bytes
        )

    def report(self) -> None:
        """Tell the core if the state of the disk has changed, because it limits what the stores may claim."""
        reported = self._node.disk.state
        counts_pages = self._node.shards.placed or reported.unwritable_reason or self.health.space().is_low
        free_page_bytes = self._free_page_bytes() if counts_pages else None
        self.health.clear_error_if_space_was_freed(free_page_bytes or 0)
        state = self.measure(free_page_bytes)
        if state.needs_reserve and self.committer is not None:
            self.committer.check_space()
        if state != reported or state.needs_probe:
            self._owner.dispatch(DiskChecked(state))

    @property
    def corrupt_keys(self) -> set[FullKey]:
        """The keys whose rows are corrupt, in the root store or in a shard replica."""
        return self._reader.all_corrupt_keys()

    def store_bytes(self) -> tuple[int, int]:
        """Return (total bytes, bytes in use) of the database."""
        return self._reader.sizes()

    def close(self) -> None:
        """Write the queued commits and close the store, without sending responses.

        Call this after all tasks have exited. Re-raises the store's fatal error, if it had one.
        """
        committer, self.committer = self.committer, None
        if committer is not None:
            committer.close()

    def on_altered(self, altered: StoreAltered) -> None:
        """Handle a mismatch between the stored rows and their digests: record data loss, and check the database."""
        self._reader.on_altered()
        self._owner.blobs.on_entries_lost()
        wall_ms = self._owner.environment.now().wall_ms
        has_members = self._node.root_store.collections.has_rows
        on_checked = self._losses.on_altered(altered, self.corrupt_keys, wall_ms, has_members=has_members)
        if self.integrity_checker is not None:
            self.integrity_checker.request(on_checked, force=True)

    def _free_page_bytes(self) -> int:
        total_bytes, used_bytes = self.store_bytes()
        return total_bytes - used_bytes

    async def apply_journal(self) -> bool:
        """Wait until all commits so far have moved from the journal to the database.

        Returns False if that takes longer than `DISK_STUCK_S`, because the disk is full or stuck.
        """
        assert self.committer is not None
        segments = self._reader.journaled_segments()
        self.committer.hurry_journal()
        with trio.move_on_after(DISK_STUCK_S):
            while segments := segments & self._reader.journaled_segments():  # noqa: ASYNC110 - too rare for an event
                await trio.sleep(APPLIED_POLL_S)
        return not segments
