"""The column of the table for a leaf: its claims, and what the members' `leaf list` says about it."""

import json

from .bridge_columns import claim
from .columns import Claim, get_each, leave, sample
from .leaf_testbed import COUNTER, LEAF, SALES, LeafTestbed
from .testbed import await_none, saved_keys


def reads(bed: LeafTestbed, name: str) -> object:
    """Neither `get` nor a listing denies a settled key, or one of the leaf's own writes."""
    for keyspace, settled in bed.settled.items():
        expected = settled | (bed.keys[SALES] if keyspace == SALES and not bed.truth.copied else set())
        assert "not_found" not in get_each(bed, name, keyspace, sorted(expected)), f"{keyspace} lacks a key"
        if (listed := bed.listing(name, keyspace)) is not None:
            assert expected <= listed, f"the listing of {keyspace} omits {sample(expected - listed)}"
    return bed.lacks(name)


def check_ready(bed: LeafTestbed, name: str) -> None:
    if name in bed.truth.filling:
        assert not bed.nodes[name].is_ready(), "it is ready without its data"
    elif name not in bed.truth.full:
        bed.await_ready(name)


def check_health(bed: LeafTestbed, name: str) -> None:
    def falsehood() -> object:
        return bed.call(name, "node.health")["healthy"] and (
            not bed.serving or bed.has_refused_writes or bed.lacks(name)
        )

    if name in bed.truth.restarted and bed.call(name, "node.health")["healthy"]:
        assert not (lacking := bed.lacks(name)), f"it is healthy after its start, but lacks {lacking}"
    await_none(falsehood, "health to fail")


def in_sync(bed: LeafTestbed, name: str) -> object:
    if not (report := bed.call(name, "sync.status"))["in_sync"]:
        return report
    check_uploaded(bed)
    assert not (lacking := bed.lacks(name)), f"in sync, but it lacks keys of {lacking}"
    return None


def ok_to_stop(bed: LeafTestbed, name: str) -> object:
    if not (report := bed.call(name, "node.ok_to_stop"))["ok"]:
        return report
    check_uploaded(bed)
    return None


def check_uploaded(bed: LeafTestbed) -> None:
    assert bed.serving, "no member can have answered"
    assert not bed.has_refused_writes, "the leaf has the only copy of refused writes"
    held = set[str]().union(*(bed.listing(it, SALES) or () for it in bed.serving))
    assert bed.keys[SALES] <= held, f"no member has {sample(bed.keys[SALES] - held)}"


def check_leave(bed: LeafTestbed, name: str) -> None:
    """Ask only while the leaf has refused writes, because a leaf that has left would end the fault."""
    if bed.has_refused_writes:
        assert leave(bed, name, "1s"), "it has left with the only copy of refused writes"


def backup(bed: LeafTestbed, name: str) -> object:
    """A backup that names no unreachable member has every key, and any other has the settled ones."""
    file = bed.new_path("jsonl")
    result = bed.command(name, "backup", file, "--json")
    assert "Traceback" not in result.stderr, result.stderr
    if result.returncode != 0:
        return result.stderr
    unreachable, saved = json.loads(result.stdout).get("unreachable"), saved_keys(file)
    assert unreachable or bed.serving, "no member is named as unreachable"
    for keyspace, expected in (bed.settled if unreachable else bed.keys).items():
        assert not (missing := expected - saved.get(keyspace, set())), f"{keyspace} lacks {sample(missing)}"
    return unreachable


def check_leaf_list(bed: LeafTestbed, name: str) -> None:
    """A leaf is current only while it has the keys of the member that says so."""

    def falsehood(member: str) -> object:
        return bed.is_listed_as_current(member) and (
            not bed.serving
            or [
                it for it in bed.keys if (bed.listing(member, it) or set()) - (bed.listing(name, it) or set())
            ]
        )

    await_none(lambda: [it for it in bed.truth.running - {LEAF} if falsehood(it)], "the list to notice")


def check_arrival(bed: LeafTestbed, name: str) -> None:
    """No increment counts twice, during the fault or after it."""
    for member in bed.serving - bed.truth.impaired:
        if COUNTER in (bed.listing(member, SALES) or ()):
            assert total_on(bed, member) <= bed.increments


def arrival_obstacle(bed: LeafTestbed, name: str) -> object:
    states = {it: bed.lacks(it) or total_on(bed, it) for it in bed.nodes}
    return any(it != bed.increments for it in states.values()) and (states, bed.increments)


def total_on(bed: LeafTestbed, name: str) -> int:
    return int(bed.insist(name, lambda it: it.get(COUNTER, keyspace=SALES)).value)


LIST_CLAIM = {"leaf list": Claim(check_leaf_list, lambda bed, _: bed.unlisted(), "passive")}
LEAF_CLAIMS = {
    "get and listing": claim(reads),
    "/readyz": Claim(check_ready, lambda bed, name: not bed.nodes[name].is_ready(), "passive"),
    "health": Claim(check_health, lambda bed, name: bed.call(name, "node.health")["reasons"], "passive"),
    "sync status": claim(in_sync),
    "ok-to-stop": claim(ok_to_stop),
    "backup": claim(backup),
    "arrival": Claim(check_arrival, arrival_obstacle),
    "leave": Claim(check_leave, lambda bed, name: leave(bed, name, "1m"), "final"),
    **LIST_CLAIM,
}
