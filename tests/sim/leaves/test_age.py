"""Years of daily starts of leaves leave no more rows behind than a few months, and stop nothing."""

from itertools import groupby

import pytest

from peernode.bridges.files.path_versions import FILE, PathState
from peernode.bridges.sql_sync.row_versions import RowBody
from peernode.bridges.versions import ItemVersion, nearest_ancestors, unpack_version
from peernode.protocol.clock import JUMP_HOLD_S
from peernode.protocol.features.leaves.member import version_intake
from peernode.protocol.features.leaves.member.shares import Shares
from peernode.protocol.inputs import Put
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE
from peernode.protocol.kv.conflicts import purge, siblings
from peernode.protocol.kv.conflicts.resolution import SiblingWrites
from peernode.protocol.kv.conflicts.siblings import ROW_PREFIX_BYTES, KeyVersions
from peernode.protocol.limits import TOMBSTONES_KEPT
from peernode.protocol.replica.entry import row_bytes

from .fleet import GC_AGE_S
from .world import World

BODIES = {b"a/notes.txt": PathState(FILE, b"text", 0o644), b'a/["stock",1]': RowBody(None, "lww")}
SHARED = ("both", b"shared/1")


def lone_hub():
    """Return a world whose only member has run for long enough to trust its clock, and so collects garbage."""
    world = World(members=1, tombstones_kept=TOMBSTONES_KEPT)
    world.advance(JUMP_HOLD_S)
    return world


def start(world, leaf, member):
    world.restart(leaf)
    world.connect(leaf, member)
    world.step_until(lambda: world.is_settled(leaf))


def write(world, leaf, key):
    value = world.put(leaf, key)
    world.step_until(lambda: world.history[key][-1].is_acked)
    end_day(world, leaf)
    return value


def end_day(world, leaf):
    """Wait for the upload, and until the members have erased the old values, which makes those rows theirs."""
    world.until(lambda: world.is_settled(leaf), 5, "the upload does not end")
    if all(member.node for member in world.members):
        world.until(lambda: not any(it.overwritten for it in versions_on(leaf)), 5, "nothing is erased")


def edit(world, leaf, key, body):
    """Write the next version of a file or row, as a bridge does."""
    stored = leaf.node.queries.root_store.get("both", key, world.instant(leaf))
    parent = stored and unpack_version(stored.value)
    past = nearest_ancestors((parent.change, *parent.past)) if parent else ()
    version = ItemVersion(world.rng.randbytes(8), past, 1, leaf.name, body).as_edit_of(leaf.name, parent)
    world.ask(leaf, Put, "both", key, version.packed, context=stored.context if stored else "")
    return version.packed


def versions_on(host):
    rows = host.disk.scan(SIBLINGS_KEYSPACE, b"", None)
    return [KeyVersions(it) for _, it in groupby(rows, lambda row: row.key[:ROW_PREFIX_BYTES])]


@pytest.mark.parametrize(
    "starts", [40, pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])]
)
def test_rows_and_work_level_off(monkeypatch, starts):
    """They are as large after all starts as after half of them, on the hub and on the leaf."""
    if starts < 1000:
        monkeypatch.setattr(purge, "DELETED_VERSION_ROWS_KEPT", 4)
        monkeypatch.setattr(version_intake, "SUPERSEDED_ROWS_KEPT", 2)
        monkeypatch.setattr(siblings, "CONTEXT_DELETED_ROWS_MAX", 2)
    world, costs, charge = lone_hub(), [], Shares.charge
    monkeypatch.setattr(Shares, "charge", lambda *args: (costs.append(args[2]), charge(*args))[1])
    (hub,), leaf = world.members, world.a

    def day():
        start(world, leaf, hub)
        values = {key: edit(world, leaf, key, body) for key, body in BODIES.items()}
        end_day(world, leaf)
        assert all(world.read(hub, ("both", key)) == {value} for key, value in values.items())

    def measure_after(days):
        for _ in range(days - 1):
            day()
        world.advance(12 * GC_AGE_S)
        costs.clear()
        day()
        return {
            "rows of the hub": len(hub.disk.entries),
            "bytes of the hub": sum(map(row_bytes, hub.disk.entries.values())),
            "records of the hub": len(hub.disk.records("superseded")),
            "rows of the leaf": len(leaf.disk.entries),
            "work of a start": sum(costs),
            "bytes of a start": world.uplinks[leaf].bytes_down,
        }

    first, second = measure_after(starts // 2), measure_after(starts // 2)
    assert {name: it for name, it in second.items() if it > 1.1 * first[name] + 4} == {}
    assert len(leaf.node.components.replica.versions.checkpoints.heads) < 2 * world.plan.fold_min


@pytest.mark.parametrize("is_away", [False, True])
def test_a_key_that_leaves_share_keeps_syncing(monkeypatch, is_away):
    """They change hubs, or one member misses all of it. No superseded value returns as a sibling."""
    monkeypatch.setattr(version_intake, "VERSION_NAMES_MAX", 12)
    monkeypatch.setattr(version_intake, "SUPERSEDED_ROWS_KEPT", 3)
    monkeypatch.setattr(purge, "DELETED_VERSION_ROWS_KEPT", 2)
    world = World(members=3, tombstones_kept=TOMBSTONES_KEPT)
    write(world, world.a, SHARED)
    world.advance(0.5)
    if is_away:
        world.crash(world.members[2])
        monkeypatch.setattr(SiblingWrites, "_delete_obsolete_rows", lambda *_: None)  # as if they were erased
    for day in range(18):
        start(world, leaf := world.leaves[day % 2], world.members[day // 3 % 2])
        value = write(world, leaf, SHARED)
        world.advance(0.2)
    world.advance(5 * GC_AGE_S)
    if is_away:
        world.boot(world.members[2])
    world.finish()
    assert [world.read(it, SHARED) for it in world.members] == 3 * [{value}]


def test_a_writer_that_never_restarts_does_not_collect_the_names_of_the_others(monkeypatch):
    """It reuses its row. A context that grew to its limit would lose names, so that old values became siblings."""
    monkeypatch.setattr(siblings, "CONTEXT_ROWS_MAX", 8)
    monkeypatch.setattr(siblings, "CONTEXT_DELETED_ROWS_MAX", 1)
    monkeypatch.setattr(version_intake, "SUPERSEDED_ROWS_KEPT", 2)
    world = World(members=1, tombstones_kept=TOMBSTONES_KEPT)
    (hub,) = world.members
    for _ in range(20):
        start(world, world.a, hub)
        for writer in (world.a, hub):
            value = world.put(writer, SHARED)
            world.advance(0.2)
            assert world.read(hub, SHARED) == {value}


def test_a_key_at_the_limit_syncs_again(monkeypatch):
    """Its rows come from a member that deleted none."""
    monkeypatch.setattr(version_intake, "VERSION_NAMES_MAX", 12)
    monkeypatch.setattr(version_intake, "SUPERSEDED_ROWS_KEPT", 3)
    world = lone_hub()
    with monkeypatch.context() as earlier:
        earlier.setattr(version_intake, "SUPERSEDED_ROWS_KEPT", 1000)
        for _ in range(12):
            start(world, world.a, world.members[0])
            write(world, world.a, SHARED)
    assert len(versions_on(world.members[0])[0].all) == 12
    start(world, world.a, world.members[0])
    value = write(world, world.a, SHARED)
    assert world.read(world.members[0], SHARED) == {value}


def test_names_that_return_after_their_purge_do_not_fill_a_key(monkeypatch):
    """A leaf that was away for long still has them in the context of its offline write."""
    for name, value in {"VERSION_NAMES_MAX": 15, "SUPERSEDED_ROWS_KEPT": 3, "ABSENT_NAMES_MAX": 4}.items():
        monkeypatch.setattr(version_intake, name, value)
    monkeypatch.setattr(purge, "DELETED_VERSION_ROWS_KEPT", 1)
    monkeypatch.setattr(siblings, "CONTEXT_DELETED_ROWS_MAX", 1)
    world = lone_hub()
    (hub,), key = world.members, ("both", b"shared/w")
    for _ in range(4):
        world.disconnect(world.b)
        for _ in range(9):
            start(world, world.a, hub)
            write(world, world.a, key)
        world.advance(8 * GC_AGE_S)
        offline = world.put(world.b, key)
        world.advance(0.1)
        start(world, world.b, hub)
        assert offline in world.read(hub, key)
        context = hub.node.queries.root_store.get(*key, world.instant(hub)).context
        world.ask(world.b, Put, *key, b"resolved", context=context)
        world.advance(0.3)
