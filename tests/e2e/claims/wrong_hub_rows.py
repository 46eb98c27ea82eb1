"""The rows of a leaf's table in which its member is stale, restored, damaged, was ahead in time, or is replaced."""

import shutil

from ..harness.leaves import REFUSED, await_grants, invite_leaf
from ..harness.wrong_clock import Clock
from .leaf_rows import acknowledge_repair, damage, fault
from .leaf_testbed import COUNTER, LEAF, PRICES, SALES, LeafTestbed
from .rows import Moments
from .testbed import await_none


@fault
def stale_hub(bed: LeafTestbed) -> Moments:
    """b is down while the leaf gets its write grant."""
    grant, leaf = bed.grants.pop(), bed.nodes[LEAF].daemon
    bed.form()
    bed.stop("b")
    invite_leaf(bed.nodes["a"].daemon, "shop", grant)
    await_grants(leaf, 2)
    bed.settle()
    bed.kill("a")
    bed.write(LEAF)
    bed.stop(LEAF)
    bed.nodes[LEAF].options += ["--seed", bed.nodes["b"].address]
    bed.start("b" + LEAF)
    await_refusal(bed, bed.keys[SALES])
    yield "the leaf's member does not know the grant of its sales"
    bed.start("a")


@fault
def restored_hub(bed: LeafTestbed) -> Moments:
    """The lost hub had given the sales since its backup a TTL."""
    bed.omit("b")
    bed.form()
    bed.command("a", "backup", "--identity", archive := bed.new_path("tar.gz")).check_returncode()
    bed.write(LEAF)
    bed.settle()
    for key in bed.keys[SALES] - bed.settled[SALES]:
        assert bed.insist("a", lambda it, key=key: it.touch(key, 3600, keyspace=SALES))
    bed.settle()
    lose_hub(bed)
    yield "the only hub is lost"
    bed.daemons.command("restore", "--identity", str(archive)).check_returncode()
    bed.delay(LEAF, "a", 400)
    bed.start("a")
    await_grants(bed.nodes[LEAF].daemon, 2)
    yield "the leaf has just reached the restored hub, over a slow link"
    bed.delay(LEAF, "a", 0)


@fault
def damaged_hub(bed: LeafTestbed) -> Moments:
    """The leaf has the only intact copies. It sends its sale again, and the operator has to write the price."""
    bed.omit("b")
    bed.form()
    bed.stop(LEAF + "a")
    damage(bed, "a")
    bed.start("a" + LEAF)
    bed.write("a" + LEAF)
    await_none(lambda: bed.lacks("a") or bed.lacks(LEAF), "the writes beside the damage")
    yield "the only hub has damaged rows"
    bed.insist("a", lambda it: it.put(min(bed.keys[PRICES]), "v", keyspace=PRICES))
    acknowledge_repair(bed, "a")


@fault
def formerly_fast_hub(bed: LeafTestbed) -> Moments:
    """The leaf adopts the time of its hub, and writes with it before and after the hub's clock is corrected."""
    bed.omit("b")
    clock = Clock(bed.home, "a", 12 * 3600)
    bed.nodes["a"].prefix = clock.short_hold_prefix
    bed.form()
    bed.kill("a")
    clock.synchronize()
    bed.write(LEAF)
    bed.start("a")
    yield "the hub has just restarted with the right time"
    bed.write("a" + LEAF)
    bed.settle()
    yield "the leaf has uploaded what it wrote with the hub's old time"


@fault
def move_to_a_new_cluster(bed: LeafTestbed) -> Moments:
    """The new cluster comes from an ordinary backup. The operator enters the later sales again."""
    bed.omit("b")
    bed.form()
    bed.command("a", "backup", file := bed.new_path("jsonl")).check_returncode()
    increments = bed.increments
    bed.write(LEAF)
    bed.settle()
    lose_hub(bed)
    bed.stop(LEAF)
    bed.start("a")
    bed.await_ready("a")
    bed.command("a", "restore", file).check_returncode()
    bed.enroll()
    bed.start(LEAF)
    later = bed.keys[SALES] - bed.settled[SALES]
    await_refusal(bed, later | {COUNTER})
    bed.keys[SALES] -= later
    bed.increments = increments
    yield "the leaf has sales that its new cluster lacks"
    bed.insist(LEAF, lambda it: it.put_many(dict.fromkeys(later, "v"), keyspace=SALES))
    bed.insist(LEAF, lambda it: it.delete(f"{SALES}/{COUNTER}", keyspace=REFUSED))
    bed.keys[SALES] |= later
    bed.write(LEAF)


def lose_hub(bed: LeafTestbed) -> None:
    """Destroy the only hub, and let the leaf write afterwards."""
    bed.kill("a")
    shutil.rmtree(bed.nodes["a"].daemon.directory)
    bed.write(LEAF)


def await_refusal(bed: LeafTestbed, keys: set[str]) -> None:
    expected = {f"{SALES}/{it}" for it in keys}
    await_none(lambda: expected - (bed.listing(LEAF, REFUSED) or set()), "the refused writes")
    bed.has_refused_writes = True
