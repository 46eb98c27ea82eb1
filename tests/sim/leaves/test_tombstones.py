"""A round passes over the tombstones that the leaf has had, and still brings every change.

- cost:    neither end reads more than a few pages of old tombstones for a new link.
- deletes: a delete that the leaf has missed arrives as a tombstone, which watchers and bridges see.
"""

import pytest

from peernode.protocol.features.leaves import pages
from peernode.protocol.features.leaves.leaf import comparison
from peernode.protocol.features.leaves.leaf.comparison import Comparison
from peernode.protocol.features.leaves.pages import Pages

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop, planted, wrap
from .scripts import DATA
from .world import World

PAGE_ROWS, DELETED = 8, 100
SET = "data", b"a/s"


def with_small_pages(schedule):
    def play(*arguments):
        with planted(lambda patch: patch.setattr(pages, "PAGE_ROWS", PAGE_ROWS)):
            world = World(members=1, tombstones_kept=10 * DELETED)
            schedule(world, *world.members, *arguments)
            world.finish()

    return play


def delete_many(world, hub, kind):
    keys = [(kind, b"a/%03d" % number) for number in range(DELETED)]
    for key in keys:
        world.add(hub, SET) if kind == "set" else world.put(hub, key)
    world.advance(0.5)
    for key in keys[1:]:
        if kind == "set":
            world.remove(hub, SET)
            world.advance(0.05)
        else:
            world.delete(hub, key)
    world.advance(0.5)


def reconnect(world, hub):
    world.connect(world.a, hub)
    world.until(lambda: world.is_settled(world.a), 10, "converges: the leaf does not settle")


@with_small_pages
def old_tombstones(world, hub, kind="data"):
    """Both ends restart, and both write in the meantime."""
    delete_many(world, hub, kind)
    for host in (world.a, hub):
        world.restart(host)
        world.advance(0.1)
        world.put(host, ("data", b"a/050" + host.name.encode() + b"0"))
    world.advance(1)
    read = []

    def counted(read_range, *arguments):
        for row in read_range(*arguments):
            read.append(row)
            yield row

    with planted(lambda patch: [wrap(patch, it, "read_range", counted) for it in (pages, comparison)]):
        reconnect(world, hub)
    require(len(read) < DELETED * 0.7, f"cost: {len(read)} rows are read")


@with_small_pages
def missed_delete(world, hub):
    """The other leaf has compared since, so the member has cached the page."""
    world.set_grants("b", {**world.grants["b"], b"a/": world.grants["b"][b"prices/"]})
    world.connect(world.b, hub)
    delete_many(world, hub, "data")
    world.put(hub, key := ("data", b"a/0500"))
    world.advance(0.3)
    for deleted in (("data", b"a/0600"), key):
        world.disconnect(world.a)
        world.put(hub, deleted)
        world.advance(0.1)
        world.delete(hub, deleted)
        world.advance(0.3)
        world.connect(world.b, hub)
        world.advance(1)
        reconnect(world, hub)
        entry = world.a.disk.get(DATA, deleted[1])
        require(entry is not None and entry.value is None, f"deletes: the leaf has {entry} under {deleted}")


@with_small_pages
def purged_delete(world, hub):
    world.put(hub, key := ("data", b"a/0500"))
    world.advance(0.3)
    delete_many(world, hub, "data")
    world.disconnect(world.a)
    world.delete(hub, key)
    world.advance(0.3)
    turn = hub.node.begin(world.instant(hub))
    hub.node.components.replica.drop(turn, hub.disk.get(DATA, key[1]))
    for effect in hub.node.finish(turn):
        world._perform(hub, effect)
    world.advance(0.3)
    reconnect(world, hub)


@caught_by(old_tombstones, "cost")
def never_sparse(patch):
    "Every round reads all tombstones."
    patch.setattr(Comparison, "begin_round", noop)


@caught_by(missed_delete, "deletes")
def new_tombstones_passed(patch):
    "A sparse page has no tombstones at all."
    wrap(patch, Pages, "page", lambda page, it, pull, heads, _, time_ms: page(it, pull, heads, {}, time_ms))


@caught_by(missed_delete, "deletes")
def cached_for_all(patch):
    "A cached sparse page also answers a leaf that has had fewer tombstones."
    wrap(
        patch,
        pages,
        "_summarize",
        lambda summarize, page, rows, _, time_ms: summarize(page, rows, {}, time_ms),
    )


@pytest.mark.parametrize("kind", ["data", "both", "set"])
def test_a_reconnect_passes_over_old_tombstones(kind):
    """That holds for deleted values, for deleted keys with versions, and for the removed members of a set."""
    old_tombstones(kind)


@pytest.mark.parametrize("script", [missed_delete, purged_delete], ids=["missed", "purged"])
def test_a_sparse_round_brings_deletes(script):
    """A delete among many old ones reaches a leaf that was away, even if its tombstone is gone."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant(mutant):
    """Each wrong rule violates the invariant that it should."""
    mutant.assert_caught()
