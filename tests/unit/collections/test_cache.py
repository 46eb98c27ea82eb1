"""Tests that the collection cache never changes a result and stays within its memory limit."""

from collections.abc import Iterator
from random import Random

import pytest
from msgspec.structs import replace

from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import CollectionKind, decode_member, row_kind
from peernode.protocol.collections.reader import is_active
from peernode.protocol.config import CacheSizes
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Input, Tick
from peernode.protocol.keyspaces.definitions import DEFAULT_ID, MEMBERS_KEYSPACE
from peernode.protocol.limits import ABSENT_VIEWS_MAX

from ...sim.cluster.fakes import Disk
from ..fixtures.node import effects_of
from .rig import FULL_KEY, Site, add, expire, overwrite, remove

NAMES = [b"%d" % number for number in range(8)]


class CountingDisk(Disk):
    """Counts the rows that range queries return."""

    rows_read = 0

    def member_rows(self, *arguments, **options) -> Iterator[Entry]:
        for row in super().member_rows(*arguments, **options):
            self.rows_read += 1
            yield row


def numbered(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def member_rows(site: Site) -> list[Entry]:
    """Return the current member rows, without using the indexes of stored or staged rows."""
    replica = site.node.components.replica
    full_keys = sorted(
        it for it in {*site.disk.entries, *replica.staging.by_full_key} if it[0] == MEMBERS_KEYSPACE
    )
    return [row for row in map(replica.newest, full_keys) if row is not None and row_kind(row.key)]


def check_against_rows(site: Site) -> None:
    reader, time_ms = site.node.components.collection_reader, site.time_ms
    entry = reader.entry(FULL_KEY)
    if entry is not None and reader.packed_kind(entry, time_ms):
        kind, members = CollectionKind.ZSET, packed.unpack(entry)[0]
    else:
        floor = reader.bounds(FULL_KEY, time_ms).effective_floor
        rows = [row for row in member_rows(site) if is_active(row, floor, time_ms)]
        kind = row_kind(rows[0].key) if rows else None
        members = [decode_member(row) for row in rows if row_kind(row.key) is kind]
    members.sort(key=lambda it: (it.order, it.name))
    assert site.names() == [it.name for it in members]
    index = site.collections.index(FULL_KEY, time_ms)
    assert list(index.members.values()) == members
    assert index.ranked == sorted((float(it.value), it.name) for it in members if kind is CollectionKind.ZSET)
    assert index.size_bytes == sum(len(it.name) + len(it.value) for it in members)


def any_write(rng: Random, site: Site) -> Input:
    state = site.collections.state(FULL_KEY, site.time_ms)
    kind = state.kind if state else rng.choice(list(CollectionKind))
    names, soon_ms = rng.sample(NAMES, rng.randint(1, 4)), site.time_ms + rng.randint(1, 900)
    addition = add(*names, value=b"%d" % rng.randrange(4), kind=kind)
    old = packed.encode(CollectionKind.ZSET, {name: packed.PackedField(1, b"2") for name in names})
    writes = [
        *[addition, remove(*names, kind=kind)] * 5,
        *[add(*names, kind=kind, expires_ms=soon_ms)] * 3,
        replace(addition, replace=True),
        expire(rng.choice((0, soon_ms))),
        overwrite(rng.choice((None, b"text", old))),
    ]
    return rng.choice(writes)


@pytest.mark.parametrize("seed", range(12))
def test_the_cache_agrees_with_the_rows(seed: int) -> None:
    """The cache stays correct as rows are staged, merged, dropped, rolled back or lost, even mid-load."""
    rng, site, other = Random(seed), Site("a"), Site("b")
    delivered: set[Entry] = set()  # a real node covers what it has merged, and never merges it again
    for _ in range(200):
        match rng.choice(("write", "write", "write", "merge", "commit", "fail", "strike", "undo", "time")):
            case "write":
                site.handle(any_write(rng, site))
            case "merge":
                other.now_s = site.now_s
                other.run(any_write(rng, other))
                entries = [it for it in other.disk.entries.values() if it not in delivered]
                site.merge(sample := rng.sample(entries, min(5, len(entries))))
                delivered.update(sample)
            case "commit":
                site.commit(min(2, len(site.staged)))
            case "fail":
                site.fail()
            case "time":
                site.now_s += rng.uniform(-0.1, 0.4)
            case action:
                turn = site.node.begin(site.now)
                if action == "undo":
                    savepoint = site.node.savepoint(turn)
                    site.node.handle_input(turn, any_write(rng, site))
                    check_against_rows(site)
                    savepoint.roll_back()
                elif rows := member_rows(site):
                    site.node.components.replica.drop(turn, rng.choice(rows))
                site.staged += effects_of(site.node.finish(turn), Stage)
        if rng.random() < 0.5:
            check_against_rows(site)
        else:
            site.collections.load(FULL_KEY, site.time_ms, 1)


def test_changes_during_a_load_are_not_lost() -> None:
    """Writes during a partial index load apply to both loaded and not yet loaded members."""
    site = Site()
    site.run(add(*NAMES))
    assert site.collections.load(FULL_KEY, site.time_ms, 4) is False
    site.run(remove(NAMES[0], NAMES[7]), add(NAMES[1], NAMES[6], b"new", value=b"2"))
    check_against_rows(site)


def test_a_loaded_index_reads_no_more_rows() -> None:
    """Writes, a rollback and the expiry of a field all update a loaded index in place."""
    disk = CountingDisk()
    site = Site(disk=disk)
    site.run(add(*numbered(100)))
    site.names()
    disk.rows_read = 0
    site.run(add(b"x", expires_ms=site.time_ms + 1), remove(b"50"))
    turn = site.node.begin(site.now)
    savepoint = site.node.savepoint(turn)
    site.node.handle_input(turn, remove(b"51"))
    savepoint.roll_back()
    site.now_s += 1
    assert (len(site.names()), disk.rows_read) == (99, 0)


def test_removals_in_one_commit_take_linear_time() -> None:
    """Each removal checks whether any member remains, which must not rescan the rows already removed."""
    disk, names = CountingDisk(), numbered(300)
    site = Site(disk=disk)
    site.run(add(*names))
    site.run(*map(remove, names))
    assert site.names() == [] and disk.rows_read < 5 * len(names)


def test_removals_on_a_slow_disk_take_linear_time() -> None:
    """Row reads stay linear when the sweeper repeatedly visits a key whose removals are not yet durable."""
    disk, names = CountingDisk(), numbered(600)
    site = Site(disk=disk)
    site.run(add(*names))
    for start in range(0, len(names), 10):
        site.node.components.repair.add(FULL_KEY)
        site.now_s += 5
        site.handle(remove(*names[start : start + 10]), Tick())
    assert site.names() == [] and disk.rows_read < 5 * len(names)


def test_an_index_beyond_the_bound_is_refused() -> None:
    """An oversized index fails, the second time without reading rows. Point reads, scans and deletes work."""
    disk = CountingDisk()
    site = Site(disk=disk)
    site.node.components.collection_cache.bytes_max = 20_000
    site.run(add(*numbered(200)))
    assert site.collections.index(FULL_KEY, site.time_ms).code == "too_large"
    assert disk.rows_read < 100
    disk.rows_read = 0
    assert site.collections.load(FULL_KEY, site.time_ms, 10).code == "too_large" and disk.rows_read == 0
    assert site.collections.member(FULL_KEY, b"199", site.time_ms).value == b"1"
    assert len(site.collections.page(FULL_KEY, None, 500, site.time_ms).members) == 200
    site.run(overwrite(None), add(b"x"))
    assert site.names() == [b"x"]


def test_indexes_share_the_bound() -> None:
    """Two interleaved index loads both finish, although they do not fit into the cache together."""
    site = Site()
    cache = site.node.components.collection_cache
    cache.bytes_max = 50_000
    waiting = [b"one", b"two"]
    site.run(*(replace(add(*numbered(110)), key=key) for key in waiting))
    for step in range(60):
        key = waiting[step % len(waiting)]
        is_loaded = site.collections.load((DEFAULT_ID, key), site.time_ms, 30 if key == b"one" else 29)
        assert not isinstance(is_loaded, RequestError) and cache.used_bytes <= cache.bytes_max
        if is_loaded:
            waiting.remove(key)
        if not waiting:
            break
    assert not waiting


def test_lookups_of_other_keys_evict_no_index() -> None:
    """A client that deletes many strings must not cost a large collection its index."""
    disk = CountingDisk()
    site = Site(disk=disk)
    site.node.components.collection_cache.bytes_max = 1 << 20
    site.run(add(*NAMES))
    site.names()
    disk.rows_read = 0
    assert not any(
        site.collections.state((DEFAULT_ID, it), site.time_ms) for it in numbered(5 * ABSENT_VIEWS_MAX)
    )
    assert (site.names(), disk.rows_read) == (NAMES, 0)


def test_the_version_changes_with_every_write() -> None:
    """A collection's version changes even if a write keeps the header or restores the earlier members."""
    site, versions = Site(), []
    for write in (add(b"x"), add(b"x"), add(b"y"), remove(b"y"), expire(site.time_ms + 9), overwrite(None)):
        site.handle(write)
        assert site.collections.is_staged(FULL_KEY)
        versions.append(site.collections.version(FULL_KEY, site.time_ms))
        site.commit()
        assert not site.collections.is_staged(FULL_KEY)
        assert site.collections.version(FULL_KEY, site.time_ms) == versions[-1]
    assert len(set(versions)) == len(versions)


def test_pages_return_each_member_once() -> None:
    """Paging includes staged members, and a cursor stays valid when a packed value is converted to rows."""
    site, names = Site(), numbered(20)
    site.run(
        overwrite(packed.encode(CollectionKind.HASH, {name: packed.PackedField(1, b"1") for name in names}))
    )
    scanned, after = [], None
    for number in range(7):
        page = site.collections.page(FULL_KEY, after, 3, site.time_ms)
        scanned, after = [*scanned, *(it.name for it in page.members)], page.next
        site.commit()
        site.handle(add(*names[number::3]))
    assert after is None and sorted(scanned) == sorted(names)


def test_little_memory_evicts_small_collections_but_no_large_index() -> None:
    """A collection that exceeds the reduced size still works, and others that pass through do not evict it."""
    disk = CountingDisk()
    site = Site(disk=disk, caches=CacheSizes(collections_bytes=20_000))
    cache = site.node.components.collection_cache
    site.run(add(*numbered(200)))
    assert len(site.names()) == 200
    large_bytes = cache.used_bytes
    for key in numbered(100):
        site.run(replace(add(b"x"), key=key))
        assert len(site.collections.index((DEFAULT_ID, key), site.time_ms).members) == 1
    assert 10_000 < cache.used_bytes - large_bytes <= 20_000 < large_bytes
    disk.rows_read = 0
    assert (len(site.collections.index(FULL_KEY, site.time_ms).members), disk.rows_read) == (200, 0)
