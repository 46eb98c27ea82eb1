"""A daemon's data directory is restored while its bridge remembers later changes of a file."""

from itertools import product
from random import Random

import pytest

from peernode.bridges.version_vector import EditHistory
from peernode.bridges.versions import ItemVersion, StoredVersions
from peernode.limits import ANCESTORS_KEPT, BRIDGE_AUTHORS_MAX

from ..mutation import caught_by, mutants_of, wrap
from .simulation import NAME, in_new_home, simulation_in

pytestmark = pytest.mark.fast

MANY = ANCESTORS_KEPT + 2


def edit(machine, times):
    """Edit the file and send each edit. Return the last content."""
    content = None
    for _ in range(times):
        content = machine.edit(NAME)
        machine.run_bridge()
    return content


def backup_of(machine):
    """Return a function that restores the machine's replica to its present state."""
    replica = machine.replica
    writes, own = dict(replica.writes), list(replica._own)

    def restore():
        replica.changed |= replica.keys()
        replica.writes, replica._own = dict(writes), list(own)

    return restore


def lose_edits(home, shared, lost, concurrent, later):
    """Return the final contents, and those of the last edit on each side, after a restore loses `lost` edits."""
    with simulation_in(home) as simulation:
        one, two, _ = simulation.machines
        edit(one, shared)
        simulation.settle()
        restore = backup_of(one)
        mine, theirs = edit(one, lost), edit(two, concurrent)
        restore()
        one.replica.pull(two.replica)
        mine = edit(one, later) or mine
        return sorted(simulation.settle().values()), sorted(filter(None, (mine, theirs)))


@pytest.mark.long(except_for=["0-1-0-0"])
@pytest.mark.parametrize(
    ("shared", "lost", "concurrent", "later"), list(product((0, MANY), (1, MANY), (0, 1, MANY), (0, 1)))
)
def test_edits_that_a_restore_lost_are_sent_again(tmp_path, shared, lost, concurrent, later):
    """The last edit of each side survives, however many came before it. No older edit becomes a conflict copy."""
    contents, expected = lose_edits(tmp_path, shared, lost, concurrent, later)
    assert contents == expected


@caught_by(in_new_home(lose_edits, MANY, MANY, 0, 0), "edits were lost")
def knows_only_nearest_ancestors(patch):
    """A version has no version vector."""
    patch.setattr(EditHistory, "packed", lambda *_: ())


def edit_after_a_snapshot(home, lost):
    """Restore a machine with its bridge's state, and the store of a receive-only machine. The next edit arrives."""
    with simulation_in(home) as simulation:
        server, shop, _ = simulation.machines
        shop._merger._is_receive_only = True

        def publish():
            content = edit(server, 1)
            shop.replica.pull(server.replica)
            shop.run_bridge()
            assert shop.files == {NAME: content}, "a new edit is ignored"

        publish()
        restores, commits = [backup_of(server), backup_of(shop)], list(server._commits)
        for _ in range(lost):
            publish()
        for restore in restores:
            restore()
        server._commits = commits
        server._start_bridge()
        publish()


@pytest.mark.parametrize("lost", [1, 3, MANY])
def test_the_first_edit_after_a_disk_snapshot_counts(tmp_path, lost):
    """A receive-only directory takes the new edit, however many edits the restored machine has forgotten."""
    edit_after_a_snapshot(tmp_path, lost)


@caught_by(in_new_home(edit_after_a_snapshot, 3), "a new edit is ignored")
def counts_without_the_time(patch):
    """A bridge only counts its edits, and so repeats its counts after a restore."""
    wrap(patch, EditHistory, "changed_by", lambda changed_by, history, name, _: changed_by(history, name, 0))


@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The checks catch a bridge that loses edits after a restore."""
    mutant.assert_caught()


def test_a_resent_edit_does_not_conflict_with_its_distant_descendant(tmp_path):
    """The restored daemon has not caught up when its bridge starts, and a peer has edited the lost version."""
    with simulation_in(tmp_path) as simulation:
        one, two, _ = simulation.machines
        edit(one, 1)
        restore = backup_of(one)
        edit(one, MANY)
        simulation.settle()
        newest = edit(two, MANY)
        restore()
        one.run_bridge()
        assert simulation.settle() == {NAME: newest}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_a_bridge_that_was_stopped_resends_nothing(tmp_path, seed):
    """However far two other bridges get ahead, with or without conflicts, the stopped one only receives."""
    rng = Random(seed)
    with simulation_in(tmp_path, seed) as simulation:
        stopped, *others = simulation.machines
        for machine in rng.sample(simulation.machines, rng.randint(1, 3)):
            edit(machine, rng.randint(1, 2))
        simulation.settle()
        simulation.machines = others
        for _ in range(3):
            for machine in rng.sample(others, rng.randint(1, 2)):
                edit(machine, rng.randint(1, MANY))
            files = simulation.settle()
        simulation.machines = [stopped, *others]
        sent = len(stopped.replica._own)
        assert simulation.settle() == files
        assert len(stopped.replica._own) == sent


def test_a_vector_that_an_older_bridge_copied_is_ignored():
    """Bridges before 0.3 pass the vector on as an ancestor. Their edit must not look like the version before it."""
    first = ItemVersion(b"first...", (), 0, "a", None)
    second = ItemVersion(b"second..", (first.change,), 0, "a", None).as_edit_of("a", first)
    third = ItemVersion(b"third...", (second.change,), 0, "a", None).as_edit_of("a", second)
    by_older_bridge = ItemVersion(b"older...", (second.change, *second.past), 0, "b", None)
    assert StoredVersions((first,)).is_before(third.change, third.past)
    assert not StoredVersions((by_older_bridge,)).is_before(third.change, third.past)


def test_two_bridges_on_one_node_count_their_edits_separately(tmp_path):
    """Two bridges on one node have separate edit counters, so the edits of both survive a restore.

    With a shared counter, one bridge's single edit would look like an ancestor of the other's lost edits.
    """
    with simulation_in(tmp_path) as simulation:
        one, two, _ = simulation.machines
        two._merger._node = one.name
        edit(one, 1)
        simulation.settle()
        restore = backup_of(one)
        edits = edit(one, 3), edit(two, 1)
        restore()
        one.replica.pull(two.replica)
        assert sorted(simulation.settle().values()) == sorted(edits)


def test_a_vector_starts_again_when_too_many_nodes_have_edited():
    """A file's version vector is reset at its size limit, and no bridge mistakes the reset for lost edits."""
    versions = [ItemVersion(bytes(8), (), 0, "n0", None)]
    for number in range(1, BRIDGE_AUTHORS_MAX + 3):
        parent = versions[-1]
        versions.append(
            ItemVersion(number.to_bytes(8), (parent.change,), 0, f"n{number}", None).as_edit_of(
                f"n{number}", parent
            )
        )
    assert max(len(it.history.counts) for it in versions) == BRIDGE_AUTHORS_MAX
    assert not any(StoredVersions((versions[-1],)).has_lost(it.change, it.past) for it in versions)
