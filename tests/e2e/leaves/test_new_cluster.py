"""After a change of cluster or user, a leaf uploads nothing old, and keeps what differs in `local/refused`."""

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import REFUSED, add_leaf, await_values, invite_leaf, start_leaf, values_of
from ..harness.ordering import await_in_sync
from .unsent_sales import GRANT, SALES, assert_counted_as_unsent, await_all_sent, run

GRANTS = GRANT, "read prices"


def write_later(hub: Daemon, leaf: Daemon, values: dict[str, bytes]) -> None:
    """Check that both daemons have `values`, also after a new write that any old one would precede."""
    await_values(leaf, SALES, values)
    with leaf.connect() as site:
        site.put("later", "1", keyspace=SALES)
    for daemon in (hub, leaf):
        await_values(daemon, SALES, {**values, "later": b"1"})


def test_a_write_counts_once_after_a_move_to_a_new_cluster(daemons: Daemons) -> None:
    """The new cluster comes from a backup. Later writes stay visible as refused, also if they were uploaded."""
    old, backup = daemons("old").start(), daemons.home / "all.jsonl"
    await_in_sync(leaf := add_leaf(daemons, old, "shop", *GRANTS))
    with leaf.connect() as site, old.connect() as office:
        site.incr("total", 100, keyspace=SALES)
        site.put_many(dict.fromkeys(("same", "void", "corrected"), "tea"), keyspace=SALES)
        await_in_sync(leaf)
        run(daemons, "--node", "old", "backup", backup)
        site.incr("total", 5, keyspace=SALES)
        site.put("uploaded", "tea", keyspace=SALES)
        office.put("tea", "3", keyspace="prices")
        await_in_sync(leaf)
        old.kill()
        site.put_many({"corrected": "cake", "offline": "tea"}, keyspace=SALES)
        site.delete("void", keyspace=SALES)
    leaf.terminate()
    new = daemons("new", "other").start()
    run(daemons, "--cluster", "other", "restore", backup)
    start_leaf(leaf, "--ticket", invite_leaf(new, "shop", *GRANTS))
    restored = {"total": b"100", "same": b"tea", "void": b"tea", "corrected": b"tea"}
    write_later(new, leaf, restored)
    await_values(leaf, "prices", {})
    refused = {
        "total": b"105",
        "uploaded": b"tea",
        "offline": b"tea",
        "corrected": b"cake",
        "void": b"(deleted)",
    }
    await_values(leaf, REFUSED, {f"{SALES}/{key}": it for key, it in refused.items()})
    leaf.kill()
    with start_leaf(leaf).connect() as site:
        assert wait_until(lambda: site.status()["leaf"]["member"]) == "new"
        assert site.incr("total", 1, keyspace=SALES) == 101
        await_values(new, SALES, {**restored, "total": b"101", "later": b"1"})
        assert_counted_as_unsent(daemons, leaf)
        for key in values_of(leaf, REFUSED):
            site.delete(key, keyspace=REFUSED)
    await_all_sent(leaf)


def test_a_write_counts_once_after_a_change_of_user(daemons: Daemons) -> None:
    """The new user has the same grant. What the member has already is not refused."""
    hub = daemons("hub").start()
    await_in_sync(leaf := add_leaf(daemons, hub, "shop", GRANT))
    with leaf.connect() as site:
        site.incr("total", 100, keyspace=SALES)
        site.put("same", "tea", keyspace=SALES)
        await_in_sync(leaf)
        hub.terminate()
        site.put("offline", "tea", keyspace=SALES)
    leaf.terminate()
    start_leaf(leaf, "--ticket", invite_leaf(hub.start(listen=hub.address), "successor", GRANT))
    write_later(hub, leaf, {"total": b"100", "same": b"tea"})
    await_values(leaf, REFUSED, {f"{SALES}/offline": b"tea"})
