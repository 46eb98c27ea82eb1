"""No takeover, old disk or deleted record loses a state without a report, and each safeguard has a mutant."""

import pytest

from peernode.bridges.sql_keep.sender.sender import Sender
from peernode.bridges.sql_keep.sender.succession import Succession
from peernode.bridges.sql_keep.shared.sender_state import SenderFiles, SenderState
from peernode.bridges.sql_keep.shared.sent_format import TERM_SHIFT
from peernode.bridges.sql_keep.shared.sent_store import SentStore
from peernode.cli.commands import sql_history

from ..mutation import caught_by, despite, mutants_of, noop, scripts_of, wrap
from . import schedules, scripts
from .conftest import on_member_and_leaf
from .nodes import KEYSPACE, Leaf
from .scripts import scripted
from .simulation import Simulation, read
from .successions import play

pytestmark = pytest.mark.fast


@pytest.mark.seeds(300, sample=5, fast=2, pinned=(276,))
def test_random_successions(seed):
    """Whatever an office has held stays recoverable, or its loss is reported."""
    play(seed)


def leaves(patch):
    patch.setattr(Simulation, "has_leaves", True)


def sell(shop, count, *offices):
    """Make small sales that reach `offices`, or else all. Return the last state."""
    for _ in range(count):
        shop.write(size=5)
        shop.run()
        shop.simulation.sync(shop, *(offices or shop.simulation.offices))
    return read(shop.path)


def prepare_successor(simulation):
    sell(simulation.shop, 2)
    simulation.settle()
    new = simulation.add_shop("new")
    simulation.sync()
    assert new.recover()
    new.write()
    return new


@scripted
def successor_boots_offline(simulation):
    """The old machine goes on selling after `sql recover --take-over`."""
    new = prepare_successor(simulation)
    new.node.is_online = False
    newest = sell(simulation.shop, 3)
    simulation.shop.kill()
    new.run()
    simulation.end(new)
    assert new.saved_versions() == [newest] and new.problems, "kept: the sales were not saved"


@scripted
def successor_uploads_first(simulation):
    """The successor's image is confirmed before the last sales of the old machine have reached it."""
    new, hq = prepare_successor(simulation), simulation.offices[0]
    new.run()
    newest = sell(simulation.shop, 1)
    simulation.shop.kill()
    for _ in ("rows", "chunks"):
        simulation.deliver(new, hq)
    new.run()
    simulation.end(new)
    assert new.saved_versions() == [newest], "kept: the sale was not saved"


@scripted
def sale_during_the_deletion(simulation):
    """A sale of the old machine reaches an office just before the deletes of its edition."""
    new = prepare_successor(simulation)
    new.run()
    simulation.shop.write(size=5)
    simulation.shop.run()
    simulation.shop.node.is_online = False
    simulation.sync()
    new.run()
    simulation.shop.node.is_online = True
    simulation.sync(simulation.shop, *simulation.offices)
    simulation.shop.kill()
    simulation.end(new)
    rows = simulation.offices[0].node.rows.values()
    assert all(it.timestamp[1] == "new" for it in rows if it.value), "bounded: records are left over"


@scripted
def old_disk_takes_over(simulation):
    """The operator follows the advice of `health`."""
    schedules.old_disk(simulation)
    shop, newest = simulation.shop, simulation.offices[0].content
    simulation.may_go_back = True
    shop.kill()
    shop.run(may_take_over=True)
    simulation.end()
    assert newest in shop.saved_versions(), "kept: the later sales were not saved"


@scripted
def takeover_before_the_image(simulation):
    """The new machine has the rows of the cluster's version, but not its blob."""
    newest, new = sell(simulation.shop, 2), simulation.add_shop("new")
    simulation.shop.kill()
    simulation.deliver(
        simulation.offices[0], new, lambda missing: [it for it in missing if type(it) is bytes]
    )
    new.write()
    new.run(may_take_over=True)
    for _ in ("rows", "chunks"):
        simulation.deliver(new, simulation.offices[0])
    new.run()
    simulation.end(new)
    assert new.saved_versions() == [newest], "kept: the version was not saved"


@scripted
def sender_dies_in_an_upload(simulation):
    """The offices have the row of a new image without its blob."""
    shop, newest = simulation.shop, read(simulation.shop.path)
    shop.write(size=30_000)
    shop.run()
    simulation.deliver(shop, simulation.offices[0], lambda keys: [it for it in keys if type(it) is bytes])
    shop.kill()
    shop.node.is_online = False
    new = simulation.add_shop("new")
    simulation.sync()
    assert new.recover() and read(new.path) == newest, "whole: the earlier version is not recovered"
    simulation.end(new)


@scripted
def deleted_record(simulation):
    """`sql recover` admits the hole, and the sender repairs it although its file does not change."""
    shop, hq = simulation.shop, simulation.offices[0]
    sell(shop, 3)
    simulation.end()
    edition = SentStore(hq.node, KEYSPACE).editions()[0]
    simulation.delete_record(hq, edition.key(1))
    new = simulation.add_shop("new")
    simulation.sync()
    assert new.recover()["degraded"], "kept: a part of the sales passes for all"
    simulation.end()


@scripted
def one_office_is_down(simulation):
    """The sender restarts and is then replaced, and the other office follows."""
    shop, (hq, lab) = simulation.shop, simulation.offices
    lab.node.is_online = False
    new = prepare_successor(simulation)
    for sender in (shop, new):
        for _ in range(3):
            sender.kill()
            sender.write(size=5)
            simulation.settle(sender)
            assert hq.content == read(sender.path), "newest: the sender waits for a member that is down"
    shop.kill()
    simulation.end(new)


@scripted
def old_disk_during_a_partition(simulation):
    """The only office that has the later sales is away while the old disk sends."""
    shop, (hq, lab) = simulation.shop, simulation.offices
    image = shop.image()
    lab.node.is_online = False
    shop.node.sync_status = lambda: {"peers": []}  # answered just before the outage
    newest = sell(shop, 2, hq)
    del shop.node.sync_status
    shop.restore(image)
    hq.node.is_online, lab.node.is_online = False, True
    for _ in range(4):
        simulation.settle()
        sell(shop, 1, lab)
    simulation.may_go_back = True
    simulation.end_faults()
    simulation.settle()
    shop.kill()
    shop.run(may_take_over=True)
    simulation.end()
    assert newest in shop.saved_versions(), "kept: the later sales were not saved"


def disk_of_a_series(simulation, *, is_stopped):
    """A disk is copied while an office is away. The sender goes on, and that office alone gets its last sales."""
    shop, (hq, lab) = simulation.shop, simulation.offices
    lab.node.is_online = False
    for _ in range(2):
        shop.kill()
        sell(shop, 3, hq)
    if is_stopped:
        shop.kill()
    image = shop.image()
    hq.node.is_online, lab.node.is_online = False, True
    simulation.sync()
    for size in (5000, 20_000):
        shop.write(size=size)
        simulation.settle()
        newest = sell(shop, 1, lab)
    shop.restore(image)
    hq.node.is_online, lab.node.is_online = True, False
    for _ in range(6):
        shop.write(size=3000)
        simulation.settle()
    simulation.may_go_back = True
    simulation.end_faults()
    simulation.settle()
    shop.kill()
    shop.run(may_take_over=True)
    simulation.end()
    assert newest in shop.saved_versions(), "kept: the later sales were not saved"


@scripted
def disk_of_a_running_sender(simulation):
    """The process that was running has gone on under its ids."""
    disk_of_a_series(simulation, is_stopped=False)


@scripted
def disk_of_a_stopped_sender(simulation):
    """The next process has had the same series, but another office."""
    disk_of_a_series(simulation, is_stopped=True)


@scripted
def last_term(simulation):
    """A thief sends once with the highest term. Two machines then take over in turn."""
    shop = simulation.shop
    shop.kill()
    state = shop.files.load()
    state.term = 2047
    shop.files.save(state)
    sell(shop, 1)
    assert SentStore(shop.node, KEYSPACE).head().fence >> TERM_SHIFT == state.term
    for name in ("new", "next"):
        shop.kill()
        shop = simulation.add_shop(name)
        simulation.sync()
        assert shop.recover()
        shop.write()
        simulation.end(shop)


@caught_by(despite(leaves, scripts.offline), "bounded")
def asks_only_the_member_list(patch):
    """A leaf has no other member in its list, and so never counts as cut off."""
    wrap(patch, SentStore, "is_cut_off", lambda original, it: bool(it._node.members()) and original(it))


@caught_by(successor_boots_offline, "kept")
@caught_by(old_disk_takes_over, "kept")
def deletes_whatever_it_has_taken_over(patch):
    """The decision at the start covers all that an earlier sender has written or will write."""
    patch.setattr(SenderState, "has_seen", SenderState.may_replace)


@caught_by(successor_uploads_first, "kept")
def deletes_with_an_old_view(patch):
    """A sender does not ask whether its node lacks rows."""
    patch.setattr(Succession, "has_current_view", lambda _: True)


@caught_by(takeover_before_the_image, "kept")
def skips_a_version_that_has_not_arrived(patch):
    """An edition whose image is missing counts as saved."""
    wrap(patch, Succession, "_save_edition", lambda save, it, edition: save(it, edition) or True)


@caught_by(sale_during_the_deletion, "kept")
def ignores_orphans(patch):
    """Records that have lost their edition are not reported."""
    patch.setattr(Succession, "report_orphans", noop)


@caught_by(sender_dies_in_an_upload, "whole")
def recovers_only_the_latest_edition(patch):
    """An unfinished upload hides the version before it."""
    patch.setattr(SentStore, "head", lambda it, **_: next((edition.head for edition in it.editions()), None))


@caught_by(deleted_record, "newest")
def never_reads_its_log_again(patch):
    """A sender trusts the records that it has read once."""
    patch.setattr(SentStore, "audit", lambda _: True)
    patch.setattr(Sender, "_is_whole", lambda *_: True)


@caught_by(deleted_record, "kept")
def overlooks_a_hole(patch):
    """A log ends at its first missing record."""
    patch.setattr(SentStore, "gap", lambda _: "")
    patch.setattr(sql_history, "deleted_tail", lambda *_: "")


@caught_by(despite(leaves, one_office_is_down), "newest")
def waits_for_all_members(patch):
    """A leaf takes any absent member for its own."""
    catch_up = Leaf.catch_up
    patch.setattr(
        Leaf, "catch_up", lambda leaf: (it := catch_up(leaf)) | {"is_answered": not it["unreachable"]}
    )


@caught_by(old_disk_during_a_partition, "kept")
def shares_ids_with_an_absent_member(patch):
    """A process reuses keys under which an unreachable member may hold a later version."""
    patch.setattr(Sender, "_reaches_all_members", lambda _: True)


@caught_by(disk_of_a_running_sender, "kept")
def continues_any_series(patch):
    """A process takes the ids of one that has not ended."""
    patch.setattr(SenderFiles, "series_of", lambda *_: "series")


@caught_by(disk_of_a_stopped_sender, "kept")
def shares_ids_between_members(patch):
    """The ids do not depend on the member that has confirmed the process."""
    patch.setattr(
        SentStore, "holders", lambda it, _: [peer["name"] for peer in it._node.sync_status()["peers"]]
    )


@caught_by(last_term, "newest")
def always_takes_the_next_term(patch):
    """A successor adds one to the term, although no fence has a higher one."""
    patch.setattr(SenderState, "begin_term", lambda it, fence: setattr(it, "term", (fence >> TERM_SHIFT) + 1))
    patch.setattr(Succession, "_reclaim_fences", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("script", scripts_of(MUTANTS)[1:], ids=lambda it: it.__name__)
@on_member_and_leaf
def test_script(script):
    """The scripts that catch the mutants pass on the real code. The first one is in test_roles.py."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
