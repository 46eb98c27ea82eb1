"""The order of writes and deletes on real daemons that return from a partition after tombstones were purged."""

from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..harness.clusters import value
from ..harness.daemons import Daemon, Daemons, cut
from ..harness.ordering import await_later_time

AGE_S = 1.0
TTL_S = 3600


def start(daemons: Daemons, name: str, seed: Daemon | None = None, *blocked: Daemon) -> Daemon:
    """Start a daemon that purges all tombstones after a second."""
    daemon = daemons(name)
    cut(daemon, *blocked)
    return daemon.start(*(("--seed", seed.address) if seed else ()), prefix=tombstone_gc_prefix(0, AGE_S))


def partition(*sides: list[Daemon]) -> None:
    """Let only the daemons of one side reach each other."""
    for side in sides:
        for daemon in side:
            cut(daemon, *(it for other in sides if other is not side for it in other))


def delete_and_purge(daemon: Daemon, *keys: str) -> None:
    with daemon.connect() as node:
        assert all(node.delete(key) for key in keys)
        wait_until(lambda: node.status()["markers"] == 0, what="the tombstones to be purged")


def converged(key: str, *daemons: Daemon) -> set[bytes | None]:
    """Return the values of a key once the daemons have exchanged all that they hold."""

    def digests() -> set[str]:
        found = set()
        for daemon in daemons:
            with daemon.connect() as node:
                found.add(node.status()["digest"])
        return found

    wait_until(lambda: len(digests()) == 1, what="equal digests")
    values = set()
    for daemon in daemons:
        with daemon.connect() as node:
            values.add(value(node, key))
    return values


def test_later_writes_win_when_their_node_returns_last(daemons: Daemons) -> None:
    """A node's second write wins over its first, and a stale TTL refresh does not delete a later login."""
    c = start(daemons, "c")
    a, b = start(daemons, "a", c), start(daemons, "b", c)
    daemons.await_links()
    with a.connect() as last, b.connect() as first, c.connect() as centre:
        centre.put("session", "old", ttl=TTL_S, acks=2)
        for key in ("passing", "passing later"):
            centre.put(key, "v", acks=2)
        delete_and_purge(c, "passing")  # gives all nodes time to note that they are in sync
        partition([c], [a, b])
        last.put("setting", "v1", acks=1)
        partition([c], [a], [b])
        last.put("setting", "v2")
        # An open connection would deliver the tombstones when the partition heals, and no write would be
        # pre-horizon.
        wait_until(lambda: centre.status()["links"] == 0, what="the links to close")
        assert centre.delete("session")
        await_later_time(first, than=centre)
        assert first.touch("session", TTL_S)
        await_later_time(last, than=first)
        last.put("session", "new login", ttl=TTL_S)
        delete_and_purge(c, "passing later")  # moves the GC horizon past all of these writes
        partition([c, b], [a])
        assert converged("setting", b, c) == {b"v1"}
        partition([a, b, c])
        assert (converged("setting", a, b, c), converged("session", a, b, c)) == ({b"v2"}, {b"new login"})


def test_a_deleted_count_does_not_return(daemons: Daemons) -> None:
    """Increments that a delete had seen stay deleted after its tombstone is purged. Later ones remain."""
    c = start(daemons, "c")
    b = start(daemons, "b", c)
    daemons.await_links()
    with b.connect() as away, c.connect() as centre:
        away.put("ready", "v", acks=1)
        away.incr("hits", 100)
        wait_until(lambda: value(centre, "hits") == b"100")
        partition([b], [c])
        delete_and_purge(c, "hits")
        away.incr("hits", 1)
        centre.incr("hits", 2)
        partition([b, c])
        assert converged("hits", b, c) == {b"3"}


def test_a_refresh_by_a_joiner_does_not_undo_a_delete(daemons: Daemons) -> None:
    """A TTL refresh by a node that joined during a partition does not resurrect a deleted key.

    A key that the joiner wrote itself survives, although it is just as old and is also refreshed.
    """
    d = start(daemons, "d")
    a = start(daemons, "a", d)
    daemons.await_links()
    with d.connect() as node:
        node.put("session", "old", ttl=TTL_S, acks=1)
    partition([a], [d])
    e = start(daemons, "e", a, d)
    partition([a, e], [d])
    with e.connect() as joiner:
        assert converged("session", a, e) == {b"old"}
        joiner.put("login", "new", ttl=TTL_S, acks=1)
        partition([a], [e], [d])
        delete_and_purge(d, "session")
        assert joiner.touch("session", TTL_S) and joiner.touch("login", TTL_S)
    partition([a], [d, e])
    assert (converged("session", d, e), converged("login", d, e)) == ({None}, {b"new"})
