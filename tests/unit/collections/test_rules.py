"""The rules that decide what a collection contains, on one node and after concurrent writes on two."""

import pytest
from msgspec.structs import replace

from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import HEADERS, CollectionKind
from peernode.protocol.collections.queries import CollectionState
from peernode.protocol.inputs import Increment
from peernode.protocol.outcomes import CountResult

from .rig import FULL_KEY, KEY, Site, add, converged, expire, overwrite, remove, run_in_order


@pytest.fixture
def a() -> Site:
    return Site("a")


@pytest.fixture
def b() -> Site:
    return Site("b")


def packed_hash(*names: bytes, expires_ms: int = 0) -> bytes:
    return packed.encode(
        CollectionKind.HASH, {name: packed.PackedField(1, b"old", expires_ms) for name in names}
    )


def test_the_header_mirrors_the_collection(a: Site) -> None:
    """The header holds kind and deadline, is not rewritten per member, and is deleted with the last member."""
    a.run(add(b"x"), expire(a.time_ms + 500))
    header = a.disk.entries[FULL_KEY]
    assert (header.value, header.expires_ms) == (HEADERS[CollectionKind.HASH], a.time_ms + 500)
    a.run(add(b"y"), remove(b"x"))
    assert a.disk.entries[FULL_KEY] == header
    a.run(remove(b"y"))
    assert a.disk.entries[FULL_KEY].value is None and a.names() == []


def test_members_keep_their_insertion_order(a: Site) -> None:
    """An updated member keeps its position, and a member that is removed and added again comes last."""
    a.run(add(b"z", b"y", b"x"), add(b"y", value=b"2"), remove(b"z"), add(b"z"))
    assert a.names() == Site("a", a.disk, run=2).names() == [b"y", b"x", b"z"]


def test_concurrent_creation_and_emptying_remove_no_member(a: Site, b: Site) -> None:
    """Creating or emptying a collection does not raise its floor, the timestamp below which members are deleted."""
    run_in_order((a, add(b"x")), (b, add(b"y")), (b, remove(b"y")), (b, add(b"z")))
    assert converged(a, b) == [b"x", b"z"]


@pytest.mark.parametrize("value", [None, b"text"])
def test_a_write_of_the_key_removes_only_earlier_members(a: Site, b: Site, value: bytes | None) -> None:
    """A later addition on another node survives a DEL or SET, and brings nothing back."""
    run_in_order((a, add(b"user", b"admin")), (b, add(b"early")), (a, overwrite(value)), (b, add(b"cart")))
    assert converged(a, b) == [b"cart"]


def test_the_later_of_two_replacements_wins(a: Site, b: Site) -> None:
    """When two nodes replace a collection concurrently, only the members of the later write remain."""
    run_in_order((a, replace(add(b"x"), replace=True)), (b, replace(add(b"y"), replace=True)))
    assert converged(a, b) == [b"y"]


def test_expired_members_do_not_return_with_a_new_ttl(a: Site) -> None:
    """The first write to an expired collection makes the expiry final."""
    a.run(add(b"x"), expire(a.time_ms + 500))
    a.now_s += 1
    assert a.names() == []
    a.run(add(b"y"), expire(a.time_ms + 500))
    assert a.names() == [b"y"]


def test_a_concurrent_persist_undoes_an_unsealed_expiry(a: Site, b: Site) -> None:
    """A PERSIST on another node restores a whole collection whose expiry is not yet final, as for a string."""
    a.run(add(b"x"), expire(a.time_ms + 500))
    b.pull(a)
    b.run(expire(0))
    a.now_s += 1
    assert a.names() == []
    assert converged(a, b) == [b"x"]


def test_a_refilled_collection_has_no_ttl(a: Site) -> None:
    """Emptying a collection discards its TTL, so members added later do not expire."""
    a.run(add(b"x"), expire(a.time_ms + 500), remove(b"x"), add(b"y"))
    assert a.collections.state(FULL_KEY, a.time_ms) == CollectionState(
        CollectionKind.HASH, 0, is_packed=False
    )


def test_members_expire_although_timestamps_run_ahead(a: Site) -> None:
    """Members expire with their collection even if their timestamps are later than its deadline."""
    a.node.components.clock.observe(a.time_ms + 4000 << 16)
    a.run(add(b"x"), expire(a.time_ms + 500), add(b"y"))
    a.now_s += 1
    assert a.names() == []
    a.run(add(b"z"))
    assert a.names() == [b"z"]


def test_ttl_refresh_adds_no_field(a: Site) -> None:
    """A delayed TTL refresh does not recreate a field that has been removed in the meantime."""
    a.run(add(b"x", b"y"), remove(b"x"), replace(add(b"x", expires_ms=a.time_ms + 500), is_refresh=True))
    assert a.names() == [b"y"]


def test_a_field_expires_alone(a: Site, b: Site) -> None:
    """The expiry of one node's only field does not remove a field that another node added."""
    run_in_order((b, add(b"stays")), (a, add(b"goes", expires_ms=a.time_ms + 500)))
    assert converged(a, b) == [b"stays", b"goes"]
    a.now_s += 1
    assert converged(a, b) == [b"stays"]


def test_the_lowest_of_concurrent_kinds_is_visible(a: Site, b: Site) -> None:
    """If a key is concurrently made a hash and a set, the set stays hidden until the hash is emptied."""
    run_in_order((a, add(b"field")), (b, add(b"member", kind=CollectionKind.SET)))
    assert converged(a, b) == [b"field"]
    b.run(remove(b"field"))
    assert converged(a, b) == [b"member"]
    assert a.disk.entries[FULL_KEY].value == HEADERS[CollectionKind.SET]


def test_a_counter_does_not_survive_below_a_collection(a: Site) -> None:
    """A counter that is created after the collection has gone starts from zero."""
    a.run(Increment("", "default", KEY, 5, ttl_ms=500))
    a.now_s += 1
    a.run(add(b"x"), remove(b"x"))
    assert a.run(Increment("", "default", KEY, 1)) == [CountResult(1)]
    a.run(replace(add(b"x"), replace=True), remove(b"x"))
    assert a.run(Increment("", "default", KEY, 1)) == [CountResult(1)]


def test_conversion_keeps_order_and_ttl(a: Site) -> None:
    """A packed value is readable as it is, and the first write turns it into rows."""
    deadline_ms = a.time_ms + 500
    a.run(overwrite(packed_hash(b"z", b"y"), deadline_ms))
    assert a.names() == [b"z", b"y"] and not a.collections.has_rows
    a.run(add(b"x"))
    assert a.names() == [b"z", b"y", b"x"]
    assert a.collections.state(FULL_KEY, a.time_ms) == CollectionState(
        CollectionKind.HASH, deadline_ms, is_packed=False
    )


def test_conversion_on_full_disk_keeps_the_packed_value(a: Site) -> None:
    """A failed conversion to rows loses nothing and does not switch formats. The next write converts again."""
    a.run(overwrite(packed_hash(b"z", b"y")))
    a.handle(remove(b"z"))
    assert a.names() == [b"y"]
    a.fail()
    assert a.names() == [b"z", b"y"] and not a.collections.has_rows
    a.run(add(b"x"))
    assert a.names() == [b"z", b"y", b"x"]


def test_conversion_does_not_turn_a_field_ttl_into_a_key_ttl(a: Site) -> None:
    """A packed value whose fields all expire has the last expiry as its own. New members must not inherit it."""
    a.run(overwrite(packed_hash(b"x", expires_ms=a.time_ms + 500), a.time_ms + 500), add(b"y"))
    a.now_s += 1
    assert a.names() == [b"y"]


def test_a_late_conversion_undoes_no_new_deadline(a: Site, b: Site) -> None:
    """Key and field TTLs that one node removed stay removed when another node later converts the packed value."""
    fields = {b"x": packed.PackedField(1, b"1", a.time_ms + 500), b"y": packed.PackedField(1, b"1")}
    a.run(overwrite(packed.encode(CollectionKind.HASH, fields), a.time_ms + 900))
    b.pull(a)
    run_in_order((a, expire(0)), (a, replace(add(b"x"), is_refresh=True)), (b, add(b"z")))
    converged(a, b)
    assert b.collections.state(FULL_KEY, b.time_ms).deadline_ms == 0
    assert b.collections.member(FULL_KEY, b"x", b.time_ms).expires_ms == 0


def test_later_conversion_overrides_no_write(a: Site, b: Site) -> None:
    """A member that one node has removed does not return when another node converts the same value later."""
    a.run(overwrite(packed_hash(b"x", b"y")))
    b.pull(a)
    run_in_order((a, remove(b"x")), (b, add(b"z")))
    assert converged(a, b) == [b"y", b"z"]


@pytest.mark.parametrize("value", [None, packed_hash(b"old")])
def test_resurrected_entry_keeps_its_floor(a: Site, b: Site, value: bytes | None) -> None:
    """Rewriting an old entry above the GC horizon must not clear members added after the original write."""
    run_in_order((a, overwrite(value)), (b, add(b"x")))
    old = a.disk.entries[FULL_KEY]
    b.now_s += 5
    b.merge([replace(old, refreshes=b.time_ms << 16)])
    b.run(add(b"y"))
    assert b.names() == [*([b"old"] if value else []), b"x", b"y"]
    assert b.disk.entries[FULL_KEY].write_hlc == old.hlc
