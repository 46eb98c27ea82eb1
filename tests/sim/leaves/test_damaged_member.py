"""A member with damaged rows serves the others, misleads no leaf, and gets rows back from leaves that may write them.

- served: the intact keys travel in both directions.
- kept:   no other node drops a row because the member cannot read it.
- claims: a leaf that may lack a version is not current, and finds no such key absent or incomplete.
- repaired: the member gets the version that it had, and no other.
"""

import pytest
from msgspec.structs import replace

from peernode.protocol.access.rights import Level
from peernode.protocol.core.disk import DiskState
from peernode.protocol.features.claims.overrides import AcknowledgeDamage
from peernode.protocol.features.leaves import pages
from peernode.protocol.features.leaves.leaf.comparison import Comparison
from peernode.protocol.features.leaves.member import subscriptions
from peernode.protocol.features.leaves.member.damaged_store import StoreDamage
from peernode.protocol.features.leaves.member.intake import Intake
from peernode.protocol.features.leaves.rows import hidden_rows
from peernode.protocol.inputs import Delete, DiskChecked, Increment, Put
from peernode.protocol.replica.lost_keys import LostKeys

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop, planted, scripts_of, wrap
from .scripts import PRICE, SALE, SHARED, purge
from .stored_rows import start, stored_as

COUNTER, SET, MANUAL = ("data", b"shared/c"), ("data", b"shared/s"), ("both", b"shared/1")


def row_that_no_leaf_may_write():
    """Also after the damage was acknowledged. A new leaf gets the key once it is written again."""
    world, hub = start()
    value = world.put(hub, PRICE)
    world.go_away(world.b)
    world.damage(hub, stored_as(PRICE))
    world.ask(hub, AcknowledgeDamage)
    world.come_back(world.b, is_new=True)
    world.require_service(hub)
    require(world.shown(world.a, PRICE) == {value}, "kept: the leaf has dropped its copy")
    require(world.shown(hub, PRICE) is None, "repaired: by a leaf that may only read")
    require(world.may(world.b, Level.READ, PRICE), "served: the new leaf does not fill")
    require(world.shown(world.b, PRICE) is None, "claims: a new leaf finds the key absent")
    world.require_not_current(world.b)
    assert world.is_settled(world.a)
    world.ask(hub, Put, *PRICE, b"new", None)
    world.history.pop(PRICE)
    world.until(lambda: world.is_settled(world.b), 5, "claims: the leaf does not learn of the repair")
    assert world.shown(world.b, PRICE) == {b"new"}
    world.finish()


def only_the_last_version_returns():
    """The leaf that has missed it is not believed, not even after it has compared and restarted."""
    world, hub = start()
    old = world.put(world.a, SHARED)
    world.go_away(world.a)
    value = world.put(world.b, SHARED)
    world.go_away(world.b)
    world.damage(hub, stored_as(SHARED))
    for _ in range(2):
        world.come_back(world.a)
        require(world.shown(hub, SHARED) is None, "repaired: with an old version")
        require(world.shown(world.a, SHARED) == {old}, "kept: the leaf has dropped its copy")
        world.require_not_current(world.a)
        world.go_away(world.a)
    world.come_back(world.a)
    world.come_back(world.b)
    require(world.shown(hub, SHARED) == {value}, "repaired: the row does not return")
    world.finish()


def write_keys_with_hidden_rows(world, hub):
    for host in (hub, world.a, world.b):
        world.increment(host, COUNTER)
        world.add(host, SET)
        world.put(host, MANUAL)
    world.advance(1)
    return {key: world.read(hub, key) for key in (COUNTER, SET, MANUAL)}


def hidden_rows_return():
    """Until then, a new leaf shows no part of their keys, even if a key extends over several pages."""
    world, hub = start()
    values = write_keys_with_hidden_rows(world, hub)
    world.go_away(world.a)
    world.go_away(world.b)
    last_rows = [list(hidden_rows(hub.disk, hub.disk.get(*stored_as(it))))[-1] for it in values]
    world.damage(hub, *((it.keyspace, it.key) for it in last_rows))
    with planted(lambda patch: (patch.setattr(pages, "PAGE_ROWS", 2), patch.setattr(pages, "OVERSIZE", 1))):
        world.come_back(world.b, is_new=True)
    require(world.may(world.b, Level.READ, SET), "served: the new leaf does not fill")
    require(all(world.shown(world.b, it) is None for it in values), "claims: a part of a key is shown")
    world.come_back(world.a)
    require({it: world.shown(hub, it) for it in values} == values, "repaired: the rows do not return")
    world.finish()


def hidden_row_on_its_way():
    """A leaf has the rest of the set. It shows no part of it, and all of it once the row has returned."""
    world, hub = start()
    world.add(world.a, SET)
    world.advance(0.5)
    world.uplinks[world.b].holds_down = True
    world.add(world.a, SET)
    world.go_away(world.a)
    members, rows = world.read(hub, SET), hidden_rows(hub.disk, hub.disk.get(*stored_as(SET)))
    world.damage(hub, *({(it.keyspace, it.key) for it in rows} - world.b.disk.entries.keys()))
    require(world.shown(world.b, SET) is None, "claims: a part of a key is shown")
    world.come_back(world.a)
    require(world.shown(world.b, SET) == members, "repaired: the leaf does not get the key back")
    world.finish()


def entries_of_hidden_rows_return():
    """Meanwhile, a leaf has changed each key."""
    world, hub = start()
    values = write_keys_with_hidden_rows(world, hub)
    world.disconnect(world.a)
    world.increment(world.a, COUNTER)
    world.add(world.a, SET)
    world.put(world.a, MANUAL)
    world.damage(hub, *map(stored_as, values))
    world.finish()


def uploads_meet_damaged_hidden_rows():
    world, hub = start()
    values = write_keys_with_hidden_rows(world, hub)
    world.disconnect(world.a)
    world.increment(world.a, COUNTER)
    world.add(world.a, SET)
    world.put(world.a, MANUAL)
    rows = [row for key in values for row in hidden_rows(hub.disk, hub.disk.get(*stored_as(key)))]
    world.damage(hub, *((it.keyspace, it.key) for it in rows))
    world.finish()


def increment_of_a_damaged_row():
    """The hub has lost the row's dot, so no leaf can return it. The leaf's next total replaces it."""
    world, hub = start()
    world.increment(world.a, COUNTER)
    world.advance(0.5)
    row = next(hidden_rows(hub.disk, hub.disk.get(*stored_as(COUNTER))))
    hub.disk.version_of = noop
    world.damage(hub, (row.keyspace, row.key))
    world.increment(world.a, COUNTER)
    world.advance(3)
    require(world.shown(hub, COUNTER) == {b"2"}, "served: the increment is discarded")
    world.finish()


def increment_of_a_damaged_counter():
    """The value that the counter was set to is not replaced by 0."""
    world, hub = start()
    world.ask(hub, Put, *COUNTER, b"100", None)
    world.ask(hub, Increment, *COUNTER, 1, None)
    world.advance(0.5)
    world.disconnect(world.a)
    world.ask(world.a, Increment, *COUNTER, 1, None)
    world.go_away(world.b)
    world.damage(hub, stored_as(COUNTER))
    world.come_back(world.a)
    require(world.shown(hub, COUNTER) == {b"102"}, f"repaired: it counts {world.shown(hub, COUNTER)}")


def returned_rows_outlast_a_manifest():
    """Their author, whose id wins a tie, has been away since before the damage and has missed a purged delete."""
    world, *members = start(2)
    hub, author = sorted(members, key=lambda member: member.keys.node_id)
    for leaf in world.leaves:
        world.connect(leaf, hub)
    world.put(author, SALE)
    world.put(author, SHARED)
    world.increment(author, COUNTER)
    world.add(author, SET)
    world.put(author, MANUAL)
    world.go_away(author)
    entries = [hub.disk.get(*stored_as(key)) for key in (COUNTER, SET, MANUAL)]
    hidden = [(row.keyspace, row.key) for entry in entries for row in hidden_rows(hub.disk, entry)]
    world.damage(hub, stored_as(SHARED), *hidden)
    world.until(lambda: not hub.disk.unreadable, 20, "repaired: the rows do not return")
    purge(world, hub, SALE)
    world.boot(author)
    world.step_until(lambda: author.disk.get(*stored_as(SALE)) is None)
    is_kept = author.disk.entries.keys() >= {stored_as(SHARED), *hidden}
    require(is_kept, "kept: a member has removed its intact rows")
    world.finish()


def receipt_and_presence():
    """The leaf does not upload again what was deleted and purged while it was away."""
    world, hub = start()
    world.put(world.a, SALE)
    world.go_away(world.a)
    purge(world, hub, SALE)
    world.damage(hub, *(it for it in hub.disk.entries if it[1].startswith(b"\0leaf-")))
    world.come_back(world.a)
    assert not hub.disk.unreadable
    world.finish()


def vanished_rows():
    """Until the loss is accepted, no leaf drops a row, and a new leaf serves nothing. A purged delete stays."""
    world, hub = start()
    world.put(world.a, deleted := ("data", b"a/3"))
    world.go_away(world.a)
    purge(world, hub, deleted)
    world.put(world.b, SHARED)
    world.advance(0.3)
    world.crash(world.b)
    sale, price = world.put(hub, SHARED), world.put(hub, PRICE)
    world.come_back(world.a)
    world.go_away(world.a)
    for key in (SHARED, PRICE):
        hub.disk.lose(stored_as(key))
    world.handle(hub, DiskChecked(DiskState(has_lost_commits=True)))
    world.come_back(world.b)
    world.come_back(world.a)
    world.require_service(hub)
    require(world.shown(world.a, PRICE) == {price}, "kept: the leaf has dropped its copy")
    require(world.shown(hub, SHARED) == {sale}, "repaired: the last version does not return")
    world.require_not_current(world.a)
    world.go_away(world.b)
    world.come_back(world.b, is_new=True)
    require(not world.may(world.b, Level.READ, PRICE), "claims: a new leaf finds the key absent")
    world.handle(hub, DiskChecked(DiskState()))
    world.history.pop(PRICE)
    world.finish()


def purged_delete_on_a_doubtful_member():
    world, hub = start()
    world.put(world.a, SALE)
    world.go_away(world.a)
    purge(world, hub, SALE)
    world.handle(hub, DiskChecked(DiskState(has_lost_commits=True)))
    world.come_back(world.a)
    world.handle(hub, DiskChecked(DiskState()))
    world.finish()


def another_member_is_alive():
    """A leaf is sent away once, and served if it comes back."""
    world, hub, _ = start(2)
    world.handle(hub, DiskChecked(DiskState(has_lost_commits=True)))
    for is_served in (False, True):
        link = world.connect(world.a, hub)
        world.advance(1)
        require(link.is_closed != is_served, f"served: {not is_served}")
    world.handle(hub, DiskChecked(DiskState()))
    world.finish()


def unmarked(**fields):
    return lambda marked, *arguments: replace(marked(*arguments), **fields)


@caught_by(row_that_no_leaf_may_write, "kept")
def damage_not_marked(patch):
    "A page omits a corrupt row silently."
    wrap(patch, StoreDamage, "marked", unmarked(damaged=[]))


@caught_by(row_that_no_leaf_may_write, "claims")
def no_lost_keys(patch):
    "A leaf finds a key absent that its member cannot send."
    patch.setattr(LostKeys, "replace", noop)


@caught_by(row_that_no_leaf_may_write, "claims")
def repair_not_announced(patch):
    "A member does not say that its damage has changed."
    patch.setattr(StoreDamage, "has_changed", noop)


@caught_by(only_the_last_version_returns, "repaired")
def any_version_returns(patch):
    "A leaf uploads whichever version it has."
    patch.setattr(Comparison, "_holds", lambda *_: True)


@caught_by(only_the_last_version_returns, "repaired")
def gaps_forgotten(patch):
    "A leaf judges by the heads that it has adopted since it learned of the damage."
    wrap(patch, Comparison, "begin_round", lambda begin, it, turn: (it._state.gaps.clear(), begin(it, turn)))


@caught_by(hidden_rows_return, "repaired")
def nothing_returns(patch):
    "A leaf keeps a damaged row to itself."
    patch.setattr(Comparison, "_return", noop)


def counter_is_torn():
    """The hub's sync breaks after the rows that cancel a counter's increments, and before its purged delete."""
    world, hub, writer = start(members=2)
    world.redials = False
    world.connect(world.a, hub)
    world.go_away(world.b)
    world.ask(hub, Put, *COUNTER, b"1", None)
    world.ask(hub, Increment, *COUNTER, 6)
    world.advance(2)
    reconnect = world.cut_off(writer)
    world.ask(writer, Delete, *COUNTER)
    world.until(lambda: writer.disk.get(*stored_as(COUNTER)) is None, 600, "nothing is purged")
    for number in range(200):
        world.ask(writer, Put, "data", b"filler/%d" % number, b"v", None)
    reconnect()
    world.step_until(lambda: world.shown(hub, COUNTER) is None)
    world.crash(writer)
    world.come_back(world.b, is_new=True)
    shown = [world.shown(leaf, COUNTER) for leaf in (world.a, world.b)]
    require(shown == [{b"7"}, None], f"claims: the leaves show {shown}")
    world.require_not_current(world.a)
    world.require_service(hub)
    world.boot(writer)
    world.advance(20)
    assert [world.shown(host, COUNTER) for host in (hub, world.a, world.b)] == [set()] * 3
    assert world.is_settled(world.a) and world.is_settled(world.b)


@caught_by(counter_is_torn, "claims")
def torn_counter_is_sent(patch):
    "A member sends its leaves the parts of a counter that a broken sync has brought."
    patch.setattr(subscriptions, "is_torn", noop)


@caught_by(hidden_rows_return, "claims")
@caught_by(hidden_row_on_its_way, "claims")
def incomplete_key_kept(patch):
    "A leaf keeps the rows of a key that came before the damaged one."
    patch.setattr(Comparison, "_drop_incomplete", noop)


@caught_by(returned_rows_outlast_a_manifest, "kept")
def returned_under_a_new_dot(patch):
    "A member stores a returned row as a write of its own."
    patch.setattr(Intake, "_restore", noop)


@caught_by(receipt_and_presence, "once")
def corrupt_receipt_is_empty(patch):
    "A leaf uploads everything again if its receipt is corrupt."
    patch.setattr(StoreDamage, "has_lost_receipt", noop)


@caught_by(vanished_rows, "kept")
def no_doubt(patch):
    "A member that has lost rows reports them as absent."
    wrap(patch, StoreDamage, "marked", unmarked(is_doubtful=False))


@caught_by(purged_delete_on_a_doubtful_member, "once")
def purged_rows_return(patch):
    "A leaf uploads every row that a doubtful member lacks."
    wrap(patch, StoreDamage, "marked", unmarked(purged_ms=0))


@caught_by(another_member_is_alive, "served")
def no_preference(patch):
    "A damaged member keeps its leaves although another one is alive."
    patch.setattr(StoreDamage, "turns_away", noop)


MUTANTS = mutants_of(__name__)
SCRIPTS = [
    *scripts_of(MUTANTS),
    entries_of_hidden_rows_return,
    uploads_meet_damaged_hidden_rows,
    increment_of_a_damaged_row,
    increment_of_a_damaged_counter,
]


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda it: it.__name__)
def test_script(script):
    """All invariants hold under each kind of damage."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant(mutant):
    """Each wrong rule violates the invariant that it should."""
    mutant.assert_caught()
