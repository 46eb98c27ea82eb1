"""Tests that the core's shortcuts save work, and change no row, digest or reply."""

from random import Random
from unittest.mock import patch

import pytest

from peernode.protocol.collections.cache import CollectionCache
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.core.effects import Stage
from peernode.protocol.inputs import Increment, Input, SetExpiry, Tick, WriteKeys, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_ID, MEMBERS_KEYSPACE
from peernode.protocol.kv.counters import sums
from peernode.protocol.outcomes import CountResult
from peernode.runtime.runtime import PLAIN_WRITES

from ...unit.collections.rig import FULL_KEY, Site, add, expire, overwrite, remove
from ...unit.fixtures.node import effects_of
from .shortcut_runs import HASHES, HEADERS, SUMS, SWITCHES, UPDATES, visible_shortcuts

COUNTERS = (b"c", b"d")


@pytest.mark.long
@pytest.mark.parametrize("swarm", SWITCHES)
def test_simulations_do_not_depend_on_shortcuts(swarm) -> None:
    """Under faults, a seed gives the same trace, rows, digests and replies with each shortcut turned off."""
    assert visible_shortcuts(lambda: swarm(1).run(), SWITCHES[swarm]) == []


def random_write(rng: Random, time_ms: int) -> Input:
    counter, soon_ms, names = (
        rng.choice(COUNTERS),
        time_ms + rng.randrange(400),
        rng.sample([b"a", b"b", b"c"], 2),
    )
    writes = {
        Increment("", "default", counter, rng.randrange(-5, 9)): 10,
        add(*names[: rng.randint(1, 2)], value=b"%d" % rng.randrange(9)): 8,
        add(names[0], expires_ms=soon_ms): 2,
        remove(names[0]): 2,
        expire(rng.choice((0, soon_ms))): 2,
        SetExpiry("", "default", counter, rng.choice((0, soon_ms))): 1,
    }
    rare = (overwrite(None), WriteKeys.single("", "default", counter, rng.choice((b"7", None))))
    return rng.choices([*writes, *rare], [*writes.values(), 0.5, 1])[0]


def long_turns(seed: int) -> list[object]:
    """Run turns of many writes on two nodes, with rollbacks and merges. Return what reads see meanwhile."""
    rng, sites, seen = Random(seed), (Site("a"), Site("b")), []
    for _ in range(150):
        site, other = rng.sample(sites, 2)
        site.now_s = other.now_s = site.now_s + rng.choice((0, 0.01, 0.15))
        node, turn = site.node, site.node.begin(site.now)
        for _ in range(3):
            savepoint = node.savepoint(turn)
            for _ in range(rng.randrange(4)):
                node.handle_input(turn, random_write(rng, site.time_ms))
            if rng.random() < 0.15:
                savepoint.roll_back()
            seen += [node.queries.root_store.latest((DEFAULT_ID, it), site.time_ms) for it in COUNTERS]
            seen += [site.names(), site.collections.state(FULL_KEY, site.time_ms)]
        site.staged += effects_of(node.finish(turn), Stage)
        if rng.random() < 0.6:
            site.run(Tick())
        if rng.random() < 0.3:
            site.pull(other)
    return seen


@pytest.mark.seeds(6, sample=3)
def test_long_turns_do_not_depend_on_shortcuts(seed: int) -> None:
    """Turns with many writes, reads and rollbacks, which the simulators lack, are equal without each shortcut."""
    assert visible_shortcuts(lambda: long_turns(seed), (SUMS, UPDATES, HEADERS, HASHES)) == []


def test_plain_writes_set_no_timer() -> None:
    """The runtime may leave the core's deadline unread after a turn of plain writes, which do not advance it."""
    rng, site = Random(0), Site()
    for _ in range(300):
        site.wait(rng.choice((0, 0.1)))
        before_s, write = site.node.deadline_s, random_write(rng, site.time_ms)
        site.handle(write)
        assert type(write) in PLAIN_WRITES and site.node.deadline_s >= before_s
        site.commit()


def test_a_string_is_in_doubt_while_members_may_replace_it() -> None:
    """Later members of another node put a string in doubt while staged, while queued, and after a restart."""
    site, other = Site("a"), Site("b")
    site.run(WriteMembers("", "default", b"other", CollectionKind.SET, ((b"a", b"", 0),)), overwrite(b"text"))
    site.wait(70)
    assert not site.collections.may_replace_string(FULL_KEY)
    other.now_s = site.now_s
    other.run(add(b"a"))

    site.merge([it for it in other.disk.entries.values() if it.keyspace == MEMBERS_KEYSPACE])
    assert site.collections.may_replace_string(FULL_KEY)
    site.commit()
    assert site.collections.may_replace_string(FULL_KEY)
    assert Site("a", site.disk, run=2).collections.may_replace_string(FULL_KEY)


def test_adding_a_member_looks_its_collection_up_once() -> None:
    """An addition to an existing collection, even one with a TTL, needs one lookup and no update of its view."""
    site = Site()
    site.run(add(b"a"), expire(site.time_ms + 60_000), add(b"a"))

    with (
        patch.object(CollectionCache, "view", autospec=True, side_effect=CollectionCache.view) as view,
        patch.object(CollectionCache, "_update") as update,
    ):
        site.run(add(b"b", b"c"))

    assert (view.call_count, update.call_count) == (1, 0)


def test_increments_of_other_nodes_cause_no_scan() -> None:
    """A counter's rows are scanned once, although another node increments it in between."""
    site, other, increment = Site("a"), Site("b"), Increment("", "default", b"c")
    site.run(increment)

    for total in (3, 5):
        other.run(increment)
        site.pull(other)
        with patch.object(site.disk, "scan", side_effect=AssertionError):
            assert site.run(increment) == [CountResult(total)]


def test_cached_sums_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """More counters than the cache holds are summed correctly, and leave no more than its limit behind."""
    monkeypatch.setattr(sums, "CACHED_SHARES_MAX", 3 * sums.SHARES_PER_SUM)
    site, increments = Site(), [Increment("", "default", b"%d" % it) for it in range(10)]

    for total in (1, 2):
        assert site.run(*increments) == [CountResult(total)] * 10
        assert len(site.node.components.replica.staging.changed_counters) <= 3
