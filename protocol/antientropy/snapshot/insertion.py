"""Stages the plain rows of a snapshot block as one `RowBlock`.

The result equals that of `Replica.merge` for each row, provided that the key has no entry yet, and that the replica
has neither purged nor retracted any. Rows whose keys have entries are therefore taken out, and merged one by one.
"""

from itertools import compress, islice, takewhile

from ...core.rows import Entry, RowBlock
from ...core.turn import Turn
from ...limits import SYNC_SCANNED_MAX
from ...replica.digests import bucket_of
from ...replica.entry import hashes_of
from ...replica.replica import Replica
from ...replica.store import Store


def insert_rows(turn: Turn, replica: Replica, store: Store, rows: RowBlock, sums: list[int]) -> list[Entry]:
    """Stage the rows whose keys have no entry, and return the others, which the caller must merge.

    `sums` is the sum of the rows' hashes in each bucket, and is modified. The clock must have observed the rows'
    timestamps. Raises `ProtocolViolation` if there are too many origins.
    """
    contested: list[Entry] = []
    if occupied := occupied_keys(replica, store, rows):
        is_new = [key not in occupied for key in rows.keys]
        contested = [rows.entry_at(index) for index, is_new_row in enumerate(is_new) if not is_new_row]
        if not any(is_new):
            return contested
        for entry in contested:
            sums[bucket_of(entry.key)] -= hashes_of(entry)[0]
        rows = _select(rows, is_new)
    record_origins(turn, replica, rows)
    replica.new_writes.record(rows.entry_at(rows.hlcs.index(min(rows.hlcs))))
    size = rows.size
    replica.commits.of(turn).size += size
    replica.backlog.staged_bytes += size
    replica.digests.add_sums(rows.keyspace, rows.seqs, sums, rows.entries())
    replica.staging.blocks.append((turn.commit_number, rows))
    turn.stage(rows)
    return contested


def occupied_keys(replica: Replica, store: Store, rows: RowBlock) -> set[bytes]:
    """Return a set that includes each key of `rows` that has a stored or staged entry.

    Staged blocks are not searched, because all their keys precede those of `rows`.
    """
    first, last = (rows.keyspace, rows.keys[0]), (rows.keyspace, rows.keys[-1])
    stored = [*islice(takewhile(last.__ge__, store.full_keys_after(first)), SYNC_SCANNED_MAX)]
    if len(stored) == SYNC_SCANNED_MAX:
        return set(rows.keys)
    staged = [
        full_key
        for full_key in (*replica.staging.by_full_key, *replica.staging.dropped)
        if first <= full_key <= last
    ]
    if replica.newest_or_damage(first) is not None:
        stored.append(first)
    return {key for _, key in stored + staged}


def record_origins(turn: Turn, replica: Replica, rows: RowBlock) -> None:
    """Record the highest sequence number that `rows` holds of each origin, without advancing any head."""
    for origin, seq in zip(rows.origins, _highest_seqs(rows), strict=True):
        replica.versions.advance(turn, origin, 0)
        replica.versions.record_held(turn, origin, seq)


def _highest_seqs(rows: RowBlock) -> list[int]:
    if len(rows.origins) == 1:
        return [max(rows.seqs)]
    highest = [0] * len(rows.origins)
    for index, seq in zip(rows.origin_indexes, rows.seqs, strict=True):
        if seq > highest[index]:  # faster than calling `max` for each row
            highest[index] = seq
    return highest


def _select(rows: RowBlock, is_kept: list[bool]) -> RowBlock:
    numbers = (
        [*compress(column, is_kept)] for column in (rows.origin_indexes, rows.seqs, rows.hlcs, rows.checksums)
    )
    keys, values = [*compress(rows.keys, is_kept)], [*compress(rows.values, is_kept)]
    return RowBlock(rows.keyspace, rows.origins, keys, values, *numbers)
