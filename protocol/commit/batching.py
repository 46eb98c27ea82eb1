"""Write batching: merges unconditional writes of this node's clients into one transaction.

A transaction costs about the same with one key as with fifty: votes, disk commits, signatures and wake-ups.
Unconditional single-key writes therefore share a transaction if they arrive in the same turn or were queued for the
same key. Of several writes to one key, only the last is stored. The earlier ones get their own versions, as if each
had been visible for a moment, so two writers of a key never receive the same version.
"""

from collections.abc import Iterable, Iterator

from ..limits import TXN_BYTES_MAX, TXN_OPS_MAX
from ..types import FullKey
from .coordinator_txn_state import ActiveTask
from .request_types import TxnTask


def is_batchable(active: ActiveTask) -> bool:
    """Return whether a task is a single write with no check, request id or voter change."""
    task = active.task
    return (
        not task.checks and task.request_id is None and task.reconfigures is None and len(task.changes) == 1
    )


def merge_tasks(batch: list[ActiveTask]) -> TxnTask:
    """Return one task that performs all writes of a batch. The last write to each key wins."""
    first = batch[0].task
    if len(batch) == 1:
        return first
    last_writes = {change.full_key: change for active in batch for change in active.task.changes}
    return TxnTask(None, (), tuple(last_writes.values()), first.timeout_s, fences=first.fences)


def timestamp_offsets(batch: list[ActiveTask]) -> list[tuple[ActiveTask, int]]:
    """Pair each task of a batch with the number of later writes to the same key in that batch.

    The version reported to the task's client is the transaction's timestamp minus this offset.
    """
    if len(batch) == 1:
        return [(batch[0], 0)]
    offsets: list[tuple[ActiveTask, int]] = []
    later_writes: dict[FullKey, int] = {}
    for active in reversed(batch):
        (full_key,) = active.full_keys
        later_writes[full_key] = offset = later_writes.get(full_key, -1) + 1
        offsets.append((active, offset))
    return offsets[::-1]


def overwrite_bases(offsets: list[tuple[ActiveTask, int]], timestamp: int) -> dict[FullKey, int]:
    """For each key written several times in a batch, return the newest timestamp it may already have.

    The batch's writes to such a key use consecutive versions that end at `timestamp`. Voters check the returned
    bound, so that no other transaction can have used one of these versions.
    """
    return {
        full_key: timestamp - offset - 1
        for active, offset in reversed(offsets)
        if offset
        for full_key in active.full_keys
    }


def split_into_batches(tasks: Iterable[ActiveTask]) -> Iterator[list[ActiveTask]]:
    """Group single-write tasks into batches that each fit into one transaction.

    A batch covers one keyspace, because the voters of another keyspace may be slow. A task that is being retried is
    batched only with retries for the same key, so that its conflict does not delay writes to other keys.
    """
    groups: dict[object, list[ActiveTask]] = {}
    for active in tasks:
        (full_key,) = active.full_keys
        groups.setdefault((full_key if active.tries else full_key[0], active.task.fences), []).append(active)
    for group in groups.values():
        batch: list[ActiveTask] = []
        size = 0
        for active in group:
            (change,) = active.task.changes
            size += len(change.full_key[1]) + len(change.value or b"")
            if batch and (size > TXN_BYTES_MAX // 2 or len(batch) == TXN_OPS_MAX):
                yield batch
                batch, size = [], len(change.full_key[1]) + len(change.value or b"")
            batch.append(active)
        yield batch
