"""Compares the digests that a node would load from a disk with a recount of that disk's rows (T1)."""

from collections import Counter

from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE, SYSTEM_KEYSPACE
from peernode.protocol.limits import ROW_GROUPS
from peernode.protocol.replica.digests import StoreDigests, bucket_of, is_internal, short_hash
from peernode.protocol.replica.entry import DIGEST_MODULUS, hashes_of
from peernode.protocol.replica.gc_horizon import GcHorizons
from peernode.protocol.replica.replica import DIGESTS_META_KEY

from .checks import require
from .fakes import Disk


def check_stored_digests(name: str, disk: Disk) -> None:
    """Check the root store and each shard replica of a disk, except those that the test has damaged."""
    for store in (disk, *(disk.shard(it.number) for it in disk.replicas() if not it.is_dropped)):
        if not store.is_damaged:
            wrong = _wrong_values(store)
            require(not wrong, f"T1: {name} has stored values that differ from a recount: {', '.join(wrong)}")


def _wrong_values(disk: Disk) -> list[str]:
    horizons, entries = GcHorizons(disk, 0, collection_rules=None), disk.entries.values()
    for entry in disk.scan(SYSTEM_KEYSPACE, b"", None):
        horizons.on_system_entry(entry.key, entry.value)
    stored = StoreDigests(disk.get_meta(DIGESTS_META_KEY), horizons.gc_keyspaces, None)
    if not stored.is_counted:
        return []
    stored.load(disk)
    live = [it for it in entries if it.is_live_at(stored.swept_ms)]
    keys = [it for it in live if not is_internal(it)]
    content = sum(hashes_of(it)[0] for it in live if not is_internal(it) or it.keyspace == MEMBERS_KEYSPACE)
    matches = {
        "content digest": stored.durable.content_digest == content % DIGEST_MODULUS,
        "keys": stored.durable.keys == len(keys),
        "entries": stored.durable.entries == sum(not is_internal(it) for it in entries),
        "key counts": stored.key_counts == Counter((it.keyspace, it.has_expiry) for it in keys),
    }
    if stored.has_seq_sum:
        matches["sequence sum"] = stored.durable.seq_sum == sum(it.seq for it in entries)
    if stored.has_row_digest:
        groups = [0] * ROW_GROUPS
        for entry in entries:
            is_current = entry.expires_ms > stored.as_of_ms if entry.expires_ms else entry.value is not None
            if is_current or entry.keyspace not in stored._gc_keyspaces:
                groups[bucket_of(entry.key) % ROW_GROUPS] += hashes_of(entry)[1]
        matches["row digest"] = stored.durable.row_digest == sum(groups) % DIGEST_MODULUS
        matches["groups"] = stored.repair_hashes() == b"".join(map(short_hash, groups))
    return [name for name, is_equal in matches.items() if not is_equal]
