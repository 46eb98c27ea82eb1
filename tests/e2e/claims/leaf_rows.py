"""The faults that meet a leaf or the member that serves it. They are written like those of rows.py."""

import shutil
import sqlite3
import time
from collections.abc import Callable, Iterable
from contextlib import closing

from ..harness.full_disk import enlarge
from ..harness.patched_daemon import patched
from ..harness.suspend import Machine
from ..harness.wrong_clock import Clock
from .leaf_testbed import LEAF, PRICES, SALES, SHORT_SILENCE, LeafTestbed
from .rows import Moments
from .testbed import await_none

LeafFault = Callable[[LeafTestbed], Moments]
LEAF_FAULTS: dict[str, LeafFault] = {}


def fault(function: LeafFault) -> LeafFault:
    LEAF_FAULTS[function.__name__] = function
    return function


# Disk


@fault
def full_leaf(bed: LeafTestbed) -> Moments:
    bed.use_small_disk(LEAF)
    bed.form()
    bed.truth.full.add(LEAF)
    bed.write("a", exceeds_small_disk=True)
    yield "the leaf cannot store the prices"
    enlarge(bed.nodes[LEAF].daemon.directory)
    bed.write(LEAF)


@fault
def full_member(bed: LeafTestbed) -> Moments:
    bed.use_small_disk("a")
    bed.form()
    bed.truth.full.add("a")
    bed.write("b", exceeds_small_disk=True)
    yield "the leaf's member cannot store what b has accepted"
    bed.write(LEAF)
    bed.kill(LEAF)
    yield "the leaf has died"
    enlarge(bed.nodes["a"].daemon.directory)
    bed.start(LEAF)


@fault
def power_cut(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.write("ab" + LEAF)
    bed.kill(LEAF + "ab")
    bed.start(LEAF)
    bed.write(LEAF)
    yield "the leaf is back alone"
    bed.start("ab")


@fault
def damaged_leaf(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.stop(LEAF)
    damage(bed, LEAF)
    bed.cut(LEAF, "ab")
    bed.start(LEAF)
    yield "the leaf cannot fetch its damaged rows"
    bed.heal()
    acknowledge_repair(bed, LEAF)


@fault
def damaged_outbox(bed: LeafTestbed) -> Moments:
    """The only copy of a write is damaged, so the operator has to write it again."""
    bed.form()
    bed.kill("ab")
    bed.write(LEAF)
    bed.stop(LEAF)
    damage(bed, LEAF, [key := min(bed.keys[SALES] - bed.settled[SALES])])
    bed.start("ab" + LEAF)
    await_none(lambda: bed.keys[SALES] - {key} - (bed.listing("a", SALES) or set()), "the intact writes")
    assert not bed.call(LEAF, "node.health")["healthy"]
    yield "the leaf has uploaded all but the damaged write"
    bed.insist(LEAF, lambda it: it.put(key, "v", keyspace=SALES))
    acknowledge_repair(bed, LEAF)


@fault
def damaged_member(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.stop(LEAF + "ba")
    damage(bed, "a")
    bed.start("a" + LEAF)
    yield "the only running member has damaged rows"
    bed.start("b")
    acknowledge_repair(bed, "a")


def damage(bed: LeafTestbed, name: str, keys: Iterable[str] = ()) -> None:
    with closing(sqlite3.connect(bed.nodes[name].daemon.directory / "store.sqlite")) as database, database:
        for key in keys or map(min, bed.keys.values()):
            assert database.execute("UPDATE entry SET value = x'00' WHERE key = ?", (key.encode(),)).rowcount
    bed.truth.damaged.add(name)


def acknowledge_repair(bed: LeafTestbed, name: str) -> None:
    for keyspace in (PRICES, SALES):
        assert bed.insist(name, lambda it, of=keyspace: it.get(min(bed.keys[of]), keyspace=of))
    bed.command(name, "health", "--seen")


# Identity


@fault
def lost_leaf_directory(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.kill(LEAF)
    shutil.rmtree(bed.nodes[LEAF].daemon.directory)
    bed.write("a")
    bed.enroll()
    bed.delay(LEAF, "a", 400)
    bed.delay(LEAF, "b", 400)
    bed.start(LEAF)
    yield "the leaf has been enrolled again, and fills over a slow link"
    bed.write(LEAF)


@fault
def old_copy_of_the_leaf(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.stop(LEAF)
    copy = bed.copy(LEAF)
    bed.start(LEAF)
    bed.write("a" + LEAF)
    bed.settle()
    bed.stop(LEAF)
    bed.restore(copy)
    bed.cut(LEAF, "ab")
    bed.start(LEAF)
    bed.write(LEAF)
    yield "the copy has taken writes, and has compared with no member"
    bed.heal()


@fault
def old_copy_of_the_members(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.stop("ab")
    copies = [bed.copy(it) for it in "ab"]
    bed.start("ab")
    bed.write(LEAF)
    bed.settle()
    bed.kill("ab")
    for copy in copies:
        bed.restore(copy)
    yield "only the leaf has writes that a member had confirmed"
    bed.start("ab")


# Network


@fault
def silent_link(bed: LeafTestbed) -> Moments:
    form_with_short_silence(bed)
    bed.cut(LEAF, "ab")
    bed.write("a")
    yield "the link has just died, and the leaf has nothing to upload"
    bed.heal()


@fault
def lost_answer(bed: LeafTestbed) -> Moments:
    """An upload reaches a, whose answer is dropped. The leaf then moves to b."""
    form_with_short_silence(bed)
    bed.cut(LEAF, "a")
    bed.write(LEAF)
    yield "the leaf does not know that a has its upload"
    bed.settle()
    bed.heal()


@fault
def partition_of_the_member(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.cut("a", "b")
    bed.write("ab" + LEAF)
    yield "the leaf's member lacks the prices of b"
    bed.heal()


@fault
def slow_catch_up_breaks(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.stop(LEAF)
    bed.write("a", exceeds_small_disk=True)
    for member in "ab":
        bed.delay(LEAF, member, 400)
    bed.start(LEAF)
    await_none(lambda: bed.call(LEAF, "node.status")["leaf"]["member"] is None, "the link")
    yield "the leaf fetches a backlog over a slow link"
    bed.kill("ab")
    yield "the catch-up has broken off"
    for member in "ab":
        bed.delay(LEAF, member, 0)
    bed.start("ab")


def form_with_short_silence(bed: LeafTestbed) -> None:
    for node in bed.nodes.values():
        node.prefix = patched(SHORT_SILENCE)
    bed.form()


# Time


@fault
def leaf_boots_in_1970(bed: LeafTestbed) -> Moments:
    yield from wrong_clock(bed, -time.time())


@fault
def leaf_boots_hours_ahead(bed: LeafTestbed) -> Moments:
    yield from wrong_clock(bed, 12 * 3600)


def wrong_clock(bed: LeafTestbed, off_s: float) -> Moments:
    clock = Clock(bed.home, LEAF, 0)
    bed.nodes[LEAF].prefix = clock.short_hold_prefix
    bed.form()
    bed.kill(LEAF)
    clock.set(off_s)
    bed.cut(LEAF, "ab")
    bed.start(LEAF)
    bed.write("a" + LEAF)
    bed.heal()
    bed.settle()
    yield "the leaf has uploaded what it wrote with a wrong clock"
    clock.synchronize()
    bed.write("a" + LEAF)


@fault
def suspended_leaf(bed: LeafTestbed) -> Moments:
    machine = Machine(bed.home, LEAF)
    bed.nodes[LEAF].prefix = machine.prefix
    bed.form()
    with machine.suspended(bed.nodes[LEAF].daemon.pid):
        bed.write("ab")
    yield "the leaf has just woken"


# Members


@fault
def paused_member(bed: LeafTestbed) -> Moments:
    form_with_short_silence(bed)
    bed.pause("a")
    bed.write("b")
    yield "the leaf's member has just been paused"
    bed.write(LEAF)
    bed.resume("a")


@fault
def member_dies_with_an_upload(bed: LeafTestbed) -> Moments:
    bed.form()
    bed.cut("a", "b")
    bed.write(LEAF)
    await_none(lambda: bed.call(LEAF, "node.ok_to_stop")["reasons"], "the upload")
    bed.kill("a")
    bed.heal()
    yield "the only member that had the upload is dead"
    bed.start("a")


@fault
def rolling_restart(bed: LeafTestbed) -> Moments:
    bed.form()
    for name, other in ("ab", "ba"):
        bed.stop(name)
        bed.write(other + LEAF)
        bed.start(name)
        yield f"{name} has just restarted"
