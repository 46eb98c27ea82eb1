"""The columns of the table: the claims that a node can make, each with the rules by which it is judged.

To add a claim, write its two functions and add a line to `CLAIMS`. Both get the testbed and the name of the member to
ask, and cover the ordinary keyspaces and the sharded one.
"""

import json
import re
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Literal, NamedTuple

from peernode.client import PeernodeError

from .testbed import Testbed, await_none, saved_keys
from .truth import KEYSPACES, SHARDED

NOT_OK = 8
LEAVE_PATIENCE = "6s"
"""How long `leave` is watched during a fault, which can block its handoff for as long as it lasts."""
BACKUP, EXPORT = ("backup",), ("kv", "export", "--all-keyspaces")


class Claim(NamedTuple):
    """A column of the table."""

    check: Callable[[Testbed, str], None]
    """Asks during a fault, and raises AssertionError if the answer is false. A refusal is never false."""
    obstacle: Callable[[Testbed, str], object]
    """Asks after the fault, and returns why the claim is not made, or nothing if it is made and is true."""
    kind: Literal["active", "passive", "final"] = "active"
    """A passive claim may lag, so it is checked again after the others. A final one stops the node."""


def sample(keys: set[str]) -> str:
    return f"{len(keys)} keys, such as {min(keys, default=None)}"


# An absent key


def check_absent_key(bed: Testbed, name: str) -> None:
    for keyspace in KEYSPACES:
        keys = sorted(bed.truth.never_absent(name, keyspace))
        absent = {
            key
            for key, code in zip(keys, get_each(bed, name, keyspace, keys), strict=True)
            if code == "not_found"
        }
        assert not absent, f"{keyspace} is said to lack {sample(absent)}"


def absent_key_obstacle(bed: Testbed, name: str) -> object:
    for keyspace in KEYSPACES:
        unwritten, *written = get_each(bed, name, keyspace, ["unwritten", *bed.truth.keys(keyspace)])
        if (unwritten, {*written}) != ("not_found", {"found"}):
            return (
                f"{keyspace} answers {unwritten} for an unwritten key, and {Counter(written)} for the others"
            )
    return None


def get_each(bed: Testbed, name: str, keyspace: str, keys: list[str]) -> list[str]:
    """Return `found` or the error code for each key."""
    try:
        with bed.connect_as_user(name) as client:
            results = client.call_many(("kv.get", {"key": key, "keyspace": keyspace}) for key in keys)
    except PeernodeError as error:
        return [error.code] * len(keys)
    return [it.code if isinstance(it, PeernodeError) else "found" for it in results]


# A listing


def check_listing(bed: Testbed, name: str) -> None:
    for keyspace in KEYSPACES:
        if (listed := bed.listing(name, keyspace)) is not None:
            missing = bed.truth.never_absent(name, keyspace) - listed
            assert not missing, f"the listing of {keyspace} omits {sample(missing)}"


# `backup` and `kv export`


def check_saved(command: tuple[str, ...], bed: Testbed, name: str) -> None:
    """A member that answers too late counts as unreachable. The command is then repeated, for a stricter answer."""
    truth, reached = bed.truth, bed.truth.reached_by(name)

    def late_members() -> set[str]:
        file = bed.new_path("jsonl")
        result = bed.command(name, *command, file, "--json", as_user=True)
        if result.returncode != 0:
            assert "Traceback" not in result.stderr, result.stderr
            return set()
        named = Counter(json.loads(result.stdout).get("unreachable", ()))
        assert truth.members - reached <= {*named}, f"only {[*named]} are named as unreachable"
        late = {*(named - Counter(truth.former))} & reached
        for keyspace, saved in saved_keys(file).items():
            expected = truth.held_by(reached - late, keyspace) | truth.never_absent(name, keyspace)
            assert expected <= saved, f"exit code 0, but {keyspace} lacks {sample(expected - saved)}"
        return late

    await_none(late_members, "no reachable member to be named as unreachable")


def saved_obstacle(command: tuple[str, ...], bed: Testbed, name: str) -> object:
    file = bed.new_path("jsonl")
    result = bed.command(name, *command, file, "--json", as_user=True)
    if result.returncode != 0 or json.loads(result.stdout).get("unreachable"):
        return result.stdout + result.stderr
    for keyspace, saved in saved_keys(file).items():
        missing = bed.truth.keys(keyspace) - saved
        assert not missing, f"exit code 0, but {keyspace} lacks {sample(missing)}"
    return None


# /readyz


def check_ready(bed: Testbed, name: str) -> None:
    """A node without its data is not ready, and one that is merely behind, cut off or damaged stays ready.

    Ready also means that the node accepts writes, so one with a full disk need not be ready.
    """
    if name in bed.truth.filling:
        assert not bed.nodes[name].is_ready(), "it is ready without its data"
    elif name not in bed.truth.copied | bed.truth.full:
        bed.await_ready(name)


# `health`


def check_health(bed: Testbed, name: str) -> None:
    truth = bed.truth

    def falsehood() -> object:
        if not bed.call(name, "node.health")["healthy"]:
            return None
        faults = (truth.expected - truth.reached_by(name)) | truth.impaired
        return faults or (truth.are_replicas_cut and "the replicas are cut") or bed.lacks(name)

    if name in truth.restarted | truth.filling and bed.call(name, "node.health")["healthy"]:
        assert not (lacking := bed.lacks(name)), f"it is healthy after its start, but lacks keys of {lacking}"
    await_none(falsehood, "health to fail")


def health_obstacle(bed: Testbed, name: str) -> object:
    report = bed.call(name, "node.health")
    return not report["healthy"] and report


# `sync status`


def check_in_sync(bed: Testbed, name: str) -> None:
    truth, report = bed.truth, bed.call(name, "sync.status")
    if report["in_sync"]:
        assert not truth.undelivered(), f"in sync, but writes to {truth.undelivered()} cannot have arrived"
        assert truth.expected <= truth.reached_by(name), "in sync, but it cannot reach every member"
        assert not truth.impaired, f"in sync, but {truth.impaired} are not current"
        # A member that has just returned may still be listed as having left.
        compared = {name, *truth.replicas, *(it["name"] for it in report["peers"])}
        lacking = {it: keyspaces for it in compared if (keyspaces := bed.lacks(it))}
        assert not lacking, f"in sync, but keys are missing: {lacking}"


def in_sync_obstacle(bed: Testbed, name: str) -> object:
    report = bed.call(name, "sync.status")
    return not report["in_sync"] and report


# `keyspace show`


def check_keyspace(bed: Testbed, name: str) -> None:
    truth = bed.truth
    usable = truth.reached_by(name) & truth.replicas - truth.impaired
    for keyspace in ("plain", SHARDED):
        try:
            assert bed.call(name, "keyspace.show", name=keyspace)["defined"], (
                f"{keyspace} is said not to exist"
            )
        except PeernodeError as error:
            assert error.code == "unavailable"

    def falsehood() -> object:
        placement = bed.placement(name)
        is_whole = usable == truth.replicas and not truth.are_replicas_cut
        return placement and placement["state"] == "ok" and not is_whole and placement["map"]

    await_none(falsehood, "the placement not to be ok")


def keyspace_obstacle(bed: Testbed, name: str) -> object:
    placement = bed.placement(name)
    if placement is None or placement["state"] != "ok":
        return placement or "no placement"
    return [it for it in placement["map"] if {*it["ready"]} != bed.truth.replicas]


# The choice of a primary


def check_primary(bed: Testbed, name: str) -> None:
    """The primary is a current replica if one is reachable. Damage concerns single shards, and is not judged."""
    truth = bed.truth
    reachable = truth.reached_by(name) & truth.replicas - (truth.filling - truth.damaged)
    current = reachable - truth.full - truth.copied

    def wrong_shards() -> object:
        placement = bed.placement(name)
        allowed = current or {None, *reachable, *truth.copied}
        return placement and [it for it in placement["map"] if it["primary"] not in allowed]

    await_none(wrong_shards, f"the primaries to be among {current or reachable}")


def primary_obstacle(bed: Testbed, name: str) -> object:
    """All members name the same primary for a shard, which is one of its replicas."""
    placements = [bed.placement(it) for it in (name, *bed.truth.members)]
    own, *all_named = [[shard["primary"] for shard in it["map"]] if it else [None] for it in placements]
    return not ({*own} <= bed.truth.replicas and all(it == own for it in all_named)) and all_named


# `ok-to-stop`


def check_ok_to_stop(bed: Testbed, name: str) -> None:
    truth, result = bed.truth, bed.command(name, "ok-to-stop")
    assert result.returncode in (0, NOT_OK), result.stderr
    if result.returncode == 0:
        others = truth.running - {name} - truth.filling
        assert others & truth.replicas, "no other running member has the shards"
        assert not truth.only_on(name), f"no other member has its writes to {truth.only_on(name)}"
        for keyspace in KEYSPACES:
            own = truth.held_by({name}, keyspace)
            elsewhere = {key for it in others for key in bed.listing(it, keyspace) or ()}
            assert own <= elsewhere, f"in {keyspace}, no other member lists {sample(own - elsewhere)}"


def ok_to_stop_obstacle(bed: Testbed, name: str) -> object:
    """The answer is yes. Only the one member that is not behind NAT, or a failover writer, adds a warning."""
    result = bed.command(name, "ok-to-stop")
    warning = r"  warning: .* no other member can relay\n" if name == bed.truth.hub else ""
    if name in (bed.truth.hub, bed.truth.outsider):
        # Such a member hands the role of the decider to no member behind NAT.
        warning += r"(  warning: conditional requests would be refused.*\n)?"
    kept = re.escape(str(bed.home / name / "kept.db"))
    warning += rf"(  warning: `sql keep {kept}`: this node is the writer, .*\n)?"
    is_yes = result.returncode == 0 and re.fullmatch(f"ok to stop\n{warning}", result.stdout)
    return not is_yes and result.stdout + result.stderr


# `leave`


def check_leave(bed: Testbed, name: str) -> None:
    """A node that has left, or still waits to, is restarted, so that the fault goes on with the same members."""
    truth, error = bed.truth, leave(bed, name, LEAVE_PATIENCE)
    if error is not None and error["code"] == "timeout":
        bed.stop(name)
        bed.start(name)
    elif error is None:
        bed.start(name)
        assert name not in truth.replicas - truth.filling, "it has left, but no member could take its shards"


def leave_obstacle(bed: Testbed, name: str) -> object:
    """A replica leaves after a spare member has become eligible. It returns as that spare member."""
    truth = bed.truth
    if name in truth.replicas and len(truth.replicas) == 2:
        bed.move_to_zone(min(truth.members - truth.replicas), "eu")
    if refusal := leave(bed, name, "1m"):
        return refusal
    bed.nodes[name].zone = "us"
    truth.replicas.discard(name)
    await_none(
        lambda: [it for it in truth.running if bed.lacks(it)], "the remaining members to have all keys"
    )
    bed.start(name)
    bed.await_placement()
    return None


def leave(bed: Testbed, name: str, timeout: str) -> dict[str, str] | None:
    """Run `leave`, and return its error if it is refused or does not finish."""
    result = bed.command(name, "leave", "--timeout", timeout, "--json")
    if result.returncode != 0:
        return json.loads(result.stderr)["error"]
    assert bed.nodes[name].daemon.wait() == 0
    bed.truth.down.add(name)
    bed.truth.left.add(name)
    assert not bed.truth.only_on(name), (
        f"it has left with the only copy of writes to {bed.truth.only_on(name)}"
    )
    return None


CLAIMS = {
    "absent key": Claim(check_absent_key, absent_key_obstacle),
    "listing": Claim(check_listing, Testbed.lacks),
    "backup": Claim(partial(check_saved, BACKUP), partial(saved_obstacle, BACKUP)),
    "kv export": Claim(partial(check_saved, EXPORT), partial(saved_obstacle, EXPORT)),
    "/readyz": Claim(check_ready, lambda bed, name: not bed.nodes[name].is_ready(), "passive"),
    "health": Claim(check_health, health_obstacle, "passive"),
    "sync status": Claim(check_in_sync, in_sync_obstacle),
    "keyspace show": Claim(check_keyspace, keyspace_obstacle, "passive"),
    "primary": Claim(check_primary, primary_obstacle, "passive"),
    "ok-to-stop": Claim(check_ok_to_stop, ok_to_stop_obstacle),
    "leave": Claim(check_leave, leave_obstacle, "final"),
}
