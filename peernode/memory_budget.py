"""Derives the sizes of all caches and histories from one memory target for the process (`run --memory`).

What the target leaves beyond `MEMORY_BASE_BYTES` scales every size by the same factor, between a minimum at which it
still works and its limit. Limits that clients rely on are not scaled: see docs/operations/requirements.md.

A smaller size never evicts a key or makes a write less durable. It has these costs:

- Entries, responses and small collections: more reads go to SQLite. `EXEC` fails more often after a `WATCH` of a
  collection that was evicted.
- The key filter and the missing keys: beyond about a million keys, writes of new keys and reads of absent ones
  slow down.
- Journal segments and SQLite's caches: sustained writes, checks and rebuilds are slower, and write more bytes.
- Changes: a slow watcher skips to the latest values sooner.
- Gossip and pushed rows: after a short outage or a burst of writes, a peer more often needs a sync session.
- Contended keys: the conflict log can list more values that were merely overwritten.
"""

import msgspec

from peernode.protocol import limits as core_limits
from peernode.protocol.config import CacheSizes

from . import limits
from .system.memory import cgroup_limit_bytes, machine_bytes

KIB, MIB = 1 << 10, 1 << 20


class MemoryBudget(msgspec.Struct, frozen=True):
    """The sizes that follow from a memory target. `core_caches` goes into the node's `Config`."""

    target_bytes: int
    entry_cache_bytes: int
    missing_keys: int
    key_filter_bytes: int
    response_cache_bytes: int
    journal_segment_bytes: int
    writer_cache_bytes: int
    check_cache_bytes: int
    trace_bytes: int
    core_caches: CacheSizes


def budget_for(target_bytes: int | None) -> MemoryBudget:
    """Return the sizes for a target, or for this machine's default. From `MEMORY_FULL_BYTES` on, none is reduced."""
    target_bytes = target_bytes or default_target(machine_bytes(), cgroup_limit_bytes())
    spare_bytes = min(target_bytes, limits.MEMORY_FULL_BYTES) - limits.MEMORY_BASE_BYTES

    def scaled(most: int, least: int) -> int:
        return max(
            min(least, most), most * spare_bytes // (limits.MEMORY_FULL_BYTES - limits.MEMORY_BASE_BYTES)
        )

    return MemoryBudget(
        target_bytes,
        entry_cache_bytes=scaled(limits.CACHE_BYTES_MAX, MIB),
        missing_keys=scaled(limits.MISSING_MAX, 1000),
        key_filter_bytes=scaled(limits.KEY_FILTER_BYTES_MAX, MIB),
        response_cache_bytes=scaled(limits.RESPONSE_CACHE_BYTES_MAX, 512 * KIB),
        journal_segment_bytes=scaled(limits.JOURNAL_SEGMENT_BYTES, MIB),
        writer_cache_bytes=scaled(limits.WRITER_CACHE_BYTES_MAX, MIB),
        check_cache_bytes=scaled(limits.CHECK_CACHE_BYTES_MAX, MIB),
        trace_bytes=scaled(limits.TRACE_BYTES_MAX, 256 * KIB),
        core_caches=CacheSizes(
            changes_bytes=scaled(core_limits.CHANGES_KEPT_BYTES_MAX, MIB),
            gossip_bytes=scaled(core_limits.GOSSIP_KEPT_BYTES_MAX, core_limits.FRAME_BYTES_MAX),
            collections_bytes=scaled(core_limits.COLLECTION_CACHE_BYTES_MAX, MIB),
            contended_keys=scaled(core_limits.CONTENDED_KEYS_MAX, 1000),
            pushed_bytes=scaled(core_limits.STAGED_BYTES_MAX, 2 * MIB),
            first_sync_chunks=scaled(core_limits.FIRST_SYNC_STAGED_MAX, core_limits.SYNC_STAGED_MAX),
            snapshot_blocks=scaled(core_limits.BLOCKS_STAGED_MAX, 2),
        ),
    )


def default_target(machine_bytes: int, cgroup_bytes: int | None) -> int:
    """Return the target of a node without `--memory`, given the machine's memory and the limit of its cgroup.

    A machine is shared with applications. A cgroup usually is not, but it also pays for the page cache, for bridges
    and for what the target does not cover.
    """
    target_bytes = machine_bytes // 4 if cgroup_bytes is None else min(machine_bytes // 4, cgroup_bytes // 2)
    return max(limits.MEMORY_BYTES_MIN, target_bytes // MIB * MIB)


FULL_BUDGET = budget_for(limits.MEMORY_FULL_BYTES)
