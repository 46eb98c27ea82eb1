"""A copy outlives a restore of its cluster, after which the fences of a new sender repeat earlier ones."""

import pytest

from peernode.bridges.sql_keep.copies import standby
from peernode.bridges.sql_keep.shared.sender_reports import RecentReports
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ..mutation import caught_by, mutants_of, scripts_of
from .conftest import on_member_and_leaf
from .nodes import KEYSPACE
from .simulation import read, simulated


def replace(simulation, old):
    """Retire a machine for good, and return its successor, which has made a sale."""
    old.kill()
    simulation.cluster.nodes.remove(old.node)
    simulation.shops.remove(old)
    new = simulation.add_shop(f"shop{len(simulation.committed)}")
    simulation.sync()
    assert new.recover()
    new.write()
    return new


def restore_after_takeovers(simulation, count):
    """Back up the offices' nodes, replace the sender `count` times, and restore them. Return the last sender."""
    shop, simulation.may_go_back = simulation.shop, True
    shop.write()
    simulation.end()
    disks = {it.node: it.node.disk() for it in simulation.offices}
    for _ in range(count):
        shop = replace(simulation, shop)
        for _ in range(3):
            shop.write(size=9000)
            simulation.settle(shop)
    for node, disk in disks.items():
        node.boot(disk)
    simulation.is_restored = True
    return shop


def report(shop, age_ms=0):
    """Let the offices know the version that a sender has found to be all of its file."""
    version = SentStore(shop.node, KEYSPACE).head().snapshot
    view = {"keyspace": KEYSPACE, "sender": shop.node.name, "is_leaf": False, "version": version}
    shop.simulation.cluster.reports = [view | {"age_ms": age_ms}]


def second_takeover(takeovers=1):
    """The copies have the only sales of the lost machine. They save them, and say so until the files are removed."""
    with simulated() as simulation:
        simulation.history_s = 3600
        lost = restore_after_takeovers(simulation, takeovers)
        newest, new = read(lost.path), replace(simulation, lost)
        simulation.settle(new)
        report(new)
        new.write()
        simulation.settle(new)
        simulation.check_copies(read(new.path))
        for office in simulation.offices:
            office.kill()
        new.write()
        simulation.settle(new)
        simulation.check_copies(read(new.path))
        for office in simulation.offices:
            assert [*map(read, office.saved_paths())] == [newest], "kept: the sales were not saved"
            (saved,) = office.saved_paths()
            assert [saved.name in it for it in office.role.problems.values()] == [True]
            saved.unlink()
            office.run()
            assert not office.role.problems


def third_takeover():
    """The new sender has a lower term than the copies, which no number of editions would make up for."""
    second_takeover(takeovers=2)


def no_evidence():
    """A copy keeps its state without a report, with an old one, and with one of a version that has not arrived."""
    with simulated() as simulation:
        lost = restore_after_takeovers(simulation, 1)
        newest = read(lost.path)

        def check():
            for office in simulation.offices:
                office.run()
                assert office.content == newest and "ahead" in office.role.problems, (
                    "forward: it has gone back"
                )

        check()
        report(lost)
        check()
        simulation.settle(new := replace(simulation, lost))
        report(new, age_ms=3_600_000)
        check()
        new.write()
        new.run()
        report(new)
        check()


def test_a_copy_saves_a_limited_number_of_states(monkeypatch):
    """At the limit it stays as it is, so a sender that goes back and forth cannot fill its disk."""
    monkeypatch.setattr(standby, "SENT_VERSIONS_SAVED_MAX", 0)
    with pytest.raises(AssertionError, match="newest: hq has another state"):
        second_takeover()


@caught_by(second_takeover, "newest")
@caught_by(third_takeover, "newest")
def trusts_only_fences(patch):
    """A copy waits for a fence above its own."""
    patch.setattr(RecentReports, "confirms", lambda *_: False)


@caught_by(no_evidence, "forward")
def needs_no_report(patch):
    """A copy takes any older version that has lasted for a while."""
    patch.setattr(RecentReports, "confirms", lambda *_: True)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("script", scripts_of(MUTANTS), ids=lambda it: it.__name__)
@on_member_and_leaf
def test_script(script):
    """The scripts that catch the mutants pass on the real code."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
