"""The background work on collections, on one node. tests/sim/cluster/test_collections.py covers several nodes."""

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.collections.layout import CollectionKind, is_header, written_of
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import CreateKeyspace, DropKeyspace, Tick, WriteKeys, WriteMembers
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.limits import REPAIR_STEP_ROWS_MAX
from peernode.protocol.outcomes import KeyspaceDropped

from ..fixtures.node import Peer, effects_of
from ..recovery.fast_joiners import AHEAD_MS, join_and_sync, retract_future
from .rig import FULL_KEY, KEY, Site, add, expire, overwrite, remove


def stored_rows(site: Site) -> list[Entry]:
    return [row for row in site.disk.scan(MEMBERS_KEYSPACE, b"", None) if row.value is not None]


def correct_clock(site: Site) -> None:
    """Make the node correct its clock, by adding two peers that show it to be ten minutes ahead."""
    peers, wrong_ms = (Peer("b"), Peer("c")), site.time_ms
    join_and_sync(site, *peers)
    for peer in peers:
        site.sample_clock(peer, ahead_ms=-AHEAD_MS)
    retract_future(site)
    site.run(Tick())
    assert site.time_ms == wrong_ms - AHEAD_MS


def test_a_large_collection_is_swept_in_bounded_commits() -> None:
    """DEL writes one entry, and the sweeper then deletes at most `REPAIR_STEP_ROWS_MAX` rows per commit."""
    site = Site()
    site.run(add(*(b"%d" % it for it in range(3 * REPAIR_STEP_ROWS_MAX + 1))))
    site.run(overwrite(None))
    assert len(stored_rows(site)) == 3 * REPAIR_STEP_ROWS_MAX + 1
    sizes = [sum(isinstance(row, Entry) for row in stage.rows) for stage in effects_of(site.wait(1), Stage)]
    assert (max(sizes), stored_rows(site)) == (REPAIR_STEP_ROWS_MAX, [])


def test_a_sweep_continues_after_a_restart() -> None:
    """A restart loses the sweeper's queue, but its scan finds the deleted collection again."""
    site = Site()
    site.run(add(b"a", b"b"), overwrite(None))
    site = Site(disk=site.disk, run=2)
    site.wait(70)
    assert stored_rows(site) == []


def test_a_sweep_is_repeated_after_a_full_disk() -> None:
    """If a sweep's commit fails after the startup scan has finished, the scan runs again."""
    site = Site()
    site.run(add(b"a", b"b"))
    site.wait(70)
    site.run(overwrite(None))
    site.now_s += 0.1
    site.handle(Tick())
    site.fail()
    assert len(stored_rows(site)) == 2
    site.wait(40)
    assert stored_rows(site) == []


def test_header_is_deleted_when_the_last_field_expires() -> None:
    """The node deletes the header of a collection whose last field expires, without any client write."""
    site = Site()
    site.run(add(b"a", expires_ms=site.time_ms + 500))
    site.wait(1)
    assert not is_header(site.disk.get(*FULL_KEY))


def test_an_expired_collection_is_swept_after_the_tombstone_age() -> None:
    """Expired rows stay for the tombstone age, so that a concurrent PERSIST can restore the collection.

    The TTL row of an emptied collection is then swept too.
    """
    site = Site()
    site.run(add(b"a"))
    site.wait(70)
    site.run(expire(site.time_ms + 500))
    site.run(
        WriteMembers(
            "", "default", b"emptied", CollectionKind.SET, ((b"a", b"", 0),), False, site.time_ms + 500
        )
    )
    site.run(WriteMembers("", "default", b"emptied", CollectionKind.SET, ((b"a", None, 0),)))
    site.wait(595)
    assert len(stored_rows(site)) == 3
    site.wait(15)
    assert stored_rows(site) == []


def test_the_rows_of_a_dropped_keyspace_are_swept() -> None:
    """Only an empty keyspace can be dropped, but its deleted collections may still have rows."""
    site = Site()
    (created,) = site.run(CreateKeyspace("", "other", "lww"))
    site.run(WriteMembers("", "other", KEY, CollectionKind.SET, ((b"a", b"", 0),)))
    site.run(WriteKeys.single("", "other", KEY, None))
    assert isinstance(
        site.run(DropKeyspace("", "other", created.definition.id))[0], KeyspaceDropped
    ) and stored_rows(site)
    site.wait(1)
    assert stored_rows(site) == []


def test_a_wrong_clock_is_corrected_in_rows_and_floors() -> None:
    """Clock repair preserves member order, TTL duration and earlier deletes, and a new delete takes effect."""
    site = Site()
    for event in (
        add(b"deleted"),
        overwrite(None),
        add(b"c", b"b", b"removed"),
        remove(b"removed"),
        add(b"a"),
    ):
        site.run(event)
    site.run(expire(site.time_ms + 60_000))
    correct_clock(site)
    assert site.names() == [b"c", b"b", b"a"]
    assert site.collections.state(FULL_KEY, site.time_ms).deadline_ms == site.time_ms + 60_000
    assert max(written_of(row) >> COUNTER_BITS for row in stored_rows(site)) == site.time_ms
    site.run(overwrite(None))
    assert site.names() == []


def test_a_collection_that_expired_by_a_wrong_clock_stays_expired() -> None:
    """An expired collection does not return when a clock correction moves its deadline into the future."""
    site = Site()
    site.run(add(b"a"), expire(site.time_ms + 1000))
    site.run(add(b"b"))
    site.wait(5)
    correct_clock(site)
    assert site.names() == []
