"""An upload meets the limits of a client's write, and pays for the work that it causes."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from peernode.protocol.collections import layout as collections
from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import CollectionKind, CollectionMember
from peernode.protocol.core.rows import Entry
from peernode.protocol.features.leaves.messages import Row, Verdict
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.kv.counters import layout as counters
from peernode.protocol.limits import TTL_MS_MAX, VALUE_BYTES_MAX

from ...waiting import wait_until
from ..harness.daemons import Daemons, daemons_in
from ..harness.leaves import add_leaf
from .forgery import increment_row, member_row
from .thief import Thief


class Theft:
    """A hub, and a link with the certificate of its leaf."""

    def __init__(self, daemons: Daemons, thief: Thief) -> None:
        self.daemons, self.hub, self.thief = daemons, daemons.all[0], thief
        self.sales = thief.keyspaces["sales"]


@pytest.fixture(scope="module")
def theft(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Theft]:
    with daemons_in(tmp_path_factory.mktemp("limits")) as daemons:
        hub = daemons("hub").start()
        with hub.connect() as owner:
            owner.put("first", "1", keyspace="sales")
        (leaf := add_leaf(daemons, hub, "shop", "write sales")).terminate()
        with Thief(leaf.directory, hub) as thief:
            yield Theft(daemons, thief.open())


def test_no_ttl_is_longer_than_a_restore_accepts(theft: Theft, tmp_path: Path) -> None:
    """These are the TTLs of a value, a counter, a deleted counter that an increment revives, and a set."""
    sales, now = theft.sales, theft.thief.now
    far_ms, kind = (now >> 16) + 2 * TTL_MS_MAX, CollectionKind.SET
    counter = Entry(
        sales, b"", now, b"", 0, 0, *counters.counter_fields(5, counters.FIRST_GENERATION, far_ms, 0)
    )
    deleted = Entry(sales, b"", now - 1, b"", 0, 0, *counters.deleted_fields(counter))
    ttl_key = collections.ttl_key(collections.prefix_of((sales, b"ttl/set")))
    ttl = collections.encode_ttl(now, b"ttl/set", far_ms, now)
    uploads = [
        [Row(sales, b"ttl/value", 0, now, b"1", expires_ms=far_ms)],
        [Row.of((sales, b"ttl/counter"), counter)],
        [Row.of((sales, b"ttl/revived"), deleted), increment_row((sales, b"ttl/revived"), now, 0, 1)],
        [
            Row(sales, b"ttl/set", 0, now, collections.HEADERS[kind], expires_ms=far_ms, refreshes=1),
            member_row((sales, b"ttl/set"), now, kind),
            Row(sales, b"ttl/set", 0, now, ttl, hidden_keyspace=MEMBERS_KEYSPACE, hidden_key=ttl_key),
        ],
    ]
    assert theft.thief.push(*uploads).count == len(uploads)
    with theft.hub.connect() as owner:
        wait_until(lambda: owner.get("ttl/revived", keyspace="sales"))
        ttls_ms = [
            it["expires_in_ms"] for it in owner.call("kv.scan", prefix=b"ttl/", keyspace="sales")["items"]
        ]
    assert [TTL_MS_MAX // 2 < it <= TTL_MS_MAX for it in ttls_ms] == 4 * [True]
    for verb in ("backup", "restore"):
        done = theft.daemons.command(verb, str(tmp_path / "backup"), "--node", "hub")
        assert done.returncode == 0, done.stderr


def test_a_member_that_no_client_could_write_is_refused(theft: Theft) -> None:
    """It is too large, has a value in a set, or has a TTL outside a hash."""
    owner, now = (theft.sales, b"m"), theft.thief.now
    later_ms = (now >> 16) + 10**7
    rows = [
        member_row(owner, now, CollectionKind.HASH, bytes(VALUE_BYTES_MAX)),
        member_row(owner, now, CollectionKind.SET, b"1"),
        replace(member_row(owner, now, CollectionKind.SET), expires_ms=later_ms),
        replace(member_row(owner, now, CollectionKind.ZSET, b"1"), expires_ms=later_ms),
    ]
    assert [theft.thief.push([row]).verdict for row in rows] == 4 * [Verdict.REFUSED]
    assert theft.thief.push([replace(member_row(owner, now, CollectionKind.HASH), expires_ms=later_ms)]).count


def test_an_increment_without_its_key_is_visible_and_can_be_cancelled(theft: Theft) -> None:
    """A set and an increment by the owner then give exactly their sum."""
    assert theft.thief.push([increment_row((theft.sales, b"stock"), theft.thief.now, 0, -5000)]).count == 1
    with theft.hub.connect() as owner:
        before = owner.get("stock", keyspace="sales")
        owner.put("stock", "0", keyspace="sales")
        owner.call("kv.incr", key="stock", by=10, keyspace="sales")
        assert owner.get("stock", keyspace="sales").value == b"10"
    assert before.value == b"-5000"


def test_small_uploads_to_a_large_packed_set_are_paid_for(theft: Theft) -> None:
    """Each may make the member unpack the set, so a push of many is taken in parts."""
    owner, now = (theft.sales, b"packed"), theft.thief.now
    value = packed.pack(CollectionKind.SET, [CollectionMember(b"%d" % it, b"") for it in range(2100)])
    assert theft.thief.push([Row(*owner, 0, now, value)]).count == 1
    removal = replace(member_row(owner, now, CollectionKind.SET), value=None)
    assert theft.thief.push(*[[removal]] * 100).count <= 2
