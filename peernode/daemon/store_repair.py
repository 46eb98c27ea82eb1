"""Rebuilds or quarantines a corrupt database before the daemon restarts, and reports what a start has recovered."""

from sqlite3 import DatabaseError

from peernode.protocol.replica.store import CorruptRow

from ..log import Log
from ..memory_budget import budget_for
from ..runtime.data_dir import DataDir
from ..runtime.data_loss_log import DataLossLog
from ..runtime.integrity_checks import CheckFailed
from ..store.check import check
from ..store.schema import NO_SPACE_ERRNOS
from ..store.wal import DISK_FULL_CODES
from ..store.writer import StoreWriter
from .fatal_errors import StartError
lazy from ..store.rebuild import rebuild

COUNTER_LOST = (
    "acknowledged writes may be gone from the store: the file commits.N is missing, "
    "as it can be in a copy that was made while the node was running"
)
RECORDS_LOST = (
    "this node's records of members, tickets and pending transactions were damaged, and some may be lost"
)


def report_recovery(writer: StoreWriter, data_dir: DataDir, log: Log, wall_ms: int) -> None:
    """Log the replay of the journal, and record the loss of acknowledged commits for `health`."""
    recovery = writer.recovery
    is_corrupt = recovery.has_gap or (recovery.has_invalid_tail and writer.commits_lost > 0)
    if recovery.replayed_count or recovery.has_invalid_tail or is_corrupt:
        end = "corrupt" if is_corrupt else "torn" if recovery.has_invalid_tail else "complete"
        log.event("store.replayed", commits=str(recovery.replayed_count), journal=end)
    if writer.commits_lost:
        cause = "the database or its journal was damaged, deleted, or replaced by an older copy"
        loss = f"the last {writer.commits_lost} commits are gone from the store, with their writes: {cause}"
        DataLossLog(data_dir, log).record(loss, wall_ms, is_rollback=True)
    elif writer.lacks_counter:
        DataLossLog(data_dir, log).record(COUNTER_LOST, wall_ms, is_rollback=True)


def repair_store(
    data_dir: DataDir, why: BaseException, wall_ms: int, target_bytes: int | None = None
) -> str | None:
    """Rebuild the corrupt database, or else move it aside if other members can supply its data.

    Returns a description of what was done, or None if neither was possible. Raises `StartError` if the rebuild only
    lacks disk space, which is no reason to abandon the data. `target_bytes` is the value of `run --memory`.
    """
    cache_bytes = budget_for(target_bytes).check_cache_bytes
    try:
        check(data_dir.database, cache_bytes=cache_bytes)
    except UnicodeDecodeError:  # SQLite's error message quotes a corrupt schema, which no rebuild can read
        is_rebuilt = False
    except CorruptRow, DatabaseError:
        is_rebuilt = _try_rebuild(data_dir, wall_ms, cache_bytes)
    else:
        if isinstance(why, CheckFailed):
            return f"the store was damaged ({why}), but later writes have replaced the damaged rows"
        is_rebuilt = False  # the check finds no corruption, so a rebuild would change nothing
    if is_rebuilt:
        return (
            f"the store was damaged ({why}) and has been rebuilt; "
            f"the original file is saved as {data_dir.database}.before"
        )
    aside = data_dir.set_store_aside()
    if aside is None:
        return None
    return f"the store is damaged ({why}) and was moved to {aside}: this node starts with an empty store"


def _try_rebuild(data_dir: DataDir, wall_ms: int, cache_bytes: int) -> bool:
    losses: list[str] = []
    try:
        is_whole = rebuild(data_dir.database, losses.append, cache_bytes)
    except (CorruptRow, DatabaseError, OSError) as failed:
        if (
            getattr(failed, "sqlite_errorcode", None) in DISK_FULL_CODES
            or getattr(failed, "errno", None) in NO_SPACE_ERRNOS
        ):
            text = f"the store is damaged, and there is not enough disk space to rebuild it: {failed}"
            raise StartError(
                text, f"free as much space as {data_dir.database} takes, then restart the daemon"
            ) from None
        return False
    if not is_whole:
        losses.append(RECORDS_LOST)
    for loss in losses:
        DataLossLog(data_dir).record(loss, wall_ms)
    return True
