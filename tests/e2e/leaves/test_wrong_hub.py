"""A leaf loses no write because its member is stale or restored, or lacks a grant for a while."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ...release import PROTOCOL_8
from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..harness import old_releases
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import (
    REFUSED,
    add_leaf,
    await_grants,
    await_values,
    invite_leaf,
    start_leaf,
    ungrant,
    values_of,
)
from ..harness.ordering import await_in_sync
from .unsent_sales import GRANT, SALES, assert_counted_as_unsent, await_all_sent, run

HOUR_S = 3600
EARLY_PURGE = "from peernode.protocol.gc import expired_values\nexpired_values.JUMP_HOLD_S = 0"
"""A patch with which a node without peers trusts its clock from the start."""


@contextmanager
def losing_grant(hub: Daemon, leaf: Daemon, prefix: tuple[str, ...] = ()) -> Iterator[None]:
    """Cut the leaf off during the block. It then finds its grant removed. `prefix` is that of both daemons."""
    await_in_sync(leaf)
    hub.terminate()
    yield
    leaf.terminate()
    ungrant(hub.start(listen=hub.address, prefix=prefix), "shop", GRANT)
    start_leaf(leaf, prefix=prefix)
    wait_until(lambda: values_of(leaf, REFUSED), what="the refusal")


def test_sales_outlast_a_member_that_has_missed_their_grant(daemons: Daemons) -> None:
    """They count as unsent while only the stale member runs, and arrive when the other is back."""
    a, b = daemons.start("ab")
    leaf = add_leaf(daemons, a, "shop", "read prices", options=("--seed", b.address))
    await_in_sync(a)
    b.terminate()
    invite_leaf(a, "shop", GRANT)
    await_grants(leaf, 2)
    await_in_sync(leaf)
    a.terminate()
    sales = {f"sale{it}": b"tea" for it in range(20)}
    with leaf.connect() as site:
        site.put_many(sales, keyspace=SALES)
    leaf.terminate()
    b.start(listen=b.address)
    await_grants(start_leaf(leaf, "--seed", b.address), 1)
    await_values(leaf, REFUSED, {f"{SALES}/{key}": it for key, it in sales.items()})
    assert_counted_as_unsent(daemons, leaf)
    a.start(listen=a.address)
    for daemon in (a, b, leaf):
        await_values(daemon, SALES, sales)
    await_all_sent(leaf)


def test_refused_writes_are_uploaded_whole_when_their_grant_returns(daemons: Daemons) -> None:
    """A delete deletes, a TTL stays, and an increment adds to the member's. A write that was given up stays away."""
    hub = daemons("hub").start()
    leaf = add_leaf(daemons, hub, "shop", GRANT)
    await_in_sync(leaf)
    with leaf.connect() as site:
        site.put("void", "tea", keyspace=SALES)
        site.incr("total", 100, keyspace=SALES)
    with losing_grant(hub, leaf), leaf.connect() as site:
        site.delete("void", keyspace=SALES)
        site.incr("total", 5, keyspace=SALES)
        site.put("voucher", "cake", ttl=HOUR_S, keyspace=SALES)
        site.put_many({"empty": "", "mistake": "tea"}, keyspace=SALES)
    shown = {"void": b"(deleted)", "total": b"(incremented by 5)", "empty": b"", "mistake": b"tea"}
    wait_until(lambda: len(values_of(leaf, REFUSED)) == 5)
    assert {key: values_of(leaf, REFUSED)[f"{SALES}/{key}"] for key in shown} == shown
    assert_counted_as_unsent(daemons, leaf)
    with leaf.connect() as site, hub.connect() as office:
        assert site.delete(f"{SALES}/mistake", keyspace=REFUSED)
        office.incr("total", 10, keyspace=SALES)
        leaf.kill()
        invite_leaf(hub, "shop", GRANT)
        await_all_sent(start_leaf(leaf))
        expected = {"total": b"115", "voucher": b"cake", "empty": b""}
        assert values_of(hub, SALES) == values_of(leaf, SALES) == expected
        assert 0 < office.get("voucher", keyspace=SALES).expires_in_ms <= 1000 * HOUR_S


@pytest.mark.long
def test_giving_up_the_last_refused_write_restores_the_claims(daemons: Daemons) -> None:
    """The write does not come back with its grant."""
    hub = daemons("hub").start()
    with losing_grant(hub, leaf := add_leaf(daemons, hub, "shop", GRANT)), leaf.connect() as site:
        site.incr("total", 5, keyspace=SALES)
    run(daemons, "--node", "shop", "del", f"{SALES}/total", "--keyspace", REFUSED)
    await_all_sent(leaf)
    invite_leaf(hub, "shop", GRANT)
    await_grants(leaf, 1)
    await_all_sent(leaf)
    assert values_of(hub, SALES) == values_of(leaf, SALES) == {}


@pytest.mark.long
def test_what_version_0_5_has_refused_is_not_retried(daemons: Daemons) -> None:
    """That version shows a delete as an empty value, which must not be written."""
    try:
        old = "env", f"PYTHONPATH={old_releases.code_of(PROTOCOL_8, daemons.home / 'release')}"
    except old_releases.NoHistory as missing:
        old_releases.skip(missing)
    with (hub := daemons("hub").start(prefix=old)).connect() as office:
        office.put("void", "tea", keyspace=SALES)
    leaf = add_leaf(daemons, hub, "shop", GRANT, prefix=old)
    with losing_grant(hub, leaf, old), leaf.connect() as site:
        site.delete("void", keyspace=SALES)
    leaf.terminate()
    hub.terminate()
    invite_leaf(hub.start(listen=hub.address), "shop", GRANT)
    assert_not_retried(daemons, hub, start_leaf(leaf), {"void": b"tea"})


def test_a_refused_write_does_not_undo_a_purged_delete(daemons: Daemons) -> None:
    """The member deletes the key after the refusal, and purges the tombstone before the grant returns."""
    hub, prefix = daemons("hub").start(), tombstone_gc_prefix(0, 1.0, EARLY_PURGE)
    leaf = add_leaf(daemons, hub, "shop", GRANT)
    with losing_grant(hub, leaf, prefix), leaf.connect() as site:
        site.put("void", "tea", keyspace=SALES)
    with hub.connect() as office:
        tombstones = office.status()["markers"]  # that of the grant is never purged
        office.put("void", "cake", keyspace=SALES)
        office.delete("void", keyspace=SALES)
        wait_until(lambda: office.status()["markers"] <= tombstones, what="the purge")
    invite_leaf(hub, "shop", GRANT)
    assert_not_retried(daemons, hub, leaf, {})


def assert_not_retried(daemons: Daemons, hub: Daemon, leaf: Daemon, values: dict[str, bytes]) -> None:
    """Check that the key `void` stays refused. The second of two later writes would follow its retry."""
    await_grants(leaf, 1)
    for number in (b"1", b"2"):
        await_values(leaf, SALES, values)
        with leaf.connect() as site:
            site.put("later", number, keyspace=SALES)
        await_values(hub, SALES, values := {**values, "later": number})
    assert [*values_of(leaf, REFUSED)] == [f"{SALES}/void"]
    assert_counted_as_unsent(daemons, leaf)


def test_a_restored_hub_gets_back_the_keys_that_the_lost_one_had_changed(daemons: Daemons) -> None:
    """The lost hub had given a sale a TTL, overwritten another, and created a counter that the leaf increments."""
    hub, archive = daemons("hub").start(), daemons.home / "hub.tar.gz"
    await_in_sync(leaf := add_leaf(daemons, hub, "shop", GRANT))
    run(daemons, "--node", "hub", "backup", "--identity", archive)
    with leaf.connect() as site, hub.connect() as office:
        site.put_many(dict.fromkeys(("untouched", "expiring", "corrected"), "tea"), keyspace=SALES)
        await_in_sync(leaf)
        office.touch("expiring", HOUR_S, keyspace=SALES)
        office.put("corrected", "cake", keyspace=SALES)
        office.incr("total", 100, keyspace=SALES)
        await_in_sync(leaf)
        site.incr("total", 5, keyspace=SALES)
        await_in_sync(leaf)
        hub.kill()
        site.incr("total", 2, keyspace=SALES)
    shutil.rmtree(hub.directory)
    run(daemons, "restore", "--identity", archive)
    hub.start(listen=hub.address)
    for daemon in (hub, leaf):
        await_values(
            daemon, SALES, {"untouched": b"tea", "expiring": b"tea", "corrected": b"cake", "total": b"107"}
        )
    await_all_sent(leaf)
    with hub.connect() as office:
        assert 0 < office.get("expiring", keyspace=SALES).expires_in_ms <= 1000 * HOUR_S
