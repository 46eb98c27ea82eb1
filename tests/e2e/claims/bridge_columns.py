"""The columns of the table for `files`, `sql sync` and `sql keep`, judged by what applications have written.

A status is asked through every member. A command that reads a directory or a database is asked on its host.
"""

import json
from collections.abc import Callable
from functools import partial
from typing import Any

from .bridged_testbed import FILES, HOSTS, KEEP, SYNC, BridgedTestbed
from .columns import Claim


def answer(bed: BridgedTestbed, name: str, *arguments: object) -> Any:
    """Return the JSON that a command prints, or None if it refuses."""
    result = bed.command(name, *arguments, "--json")
    assert "Traceback" not in result.stderr, result.stderr
    return json.loads(result.stdout) if result.stdout else None


def claim(ask: Callable[[BridgedTestbed, str], object]) -> Claim:
    """Make a column from a function that returns why the claim is not made, and raises if it is false."""
    return Claim(ask, ask)


def files_status(bed: BridgedTestbed, name: str) -> object:
    """Directories that are called equal have each other's files, and include all that the member can know of."""
    rows = answer(bed, name, "files", "status", "--keyspace", FILES) or []
    listed = {it["node"] for it in rows if it["equal"]}
    if listed:
        known = {*HOSTS} & bed.truth.reached_by(name) - bed.disturbed
        assert known <= listed, f"equal, but {known - listed} is not compared"
        expected = bed.settled.union(*(bed.written[it] for it in listed))
        for host in listed:
            assert not (lacking := expected - bed.items(host, FILES)), f"equal, but {host} lacks {lacking}"
    return listed != {*HOSTS} and (rows or "no directory")


def comparison(place: str, command: tuple[str, ...], bed: BridgedTestbed, name: str) -> object:
    """A place that equals the cluster's has all that any daemon has received, and has sent all of its own items."""
    if name not in HOSTS:
        return None
    truth = bed.truth
    expected = bed.settled.union(*(bed.stored(it, place) for it in truth.running & truth.expected))
    options = ("--keyspace", FILES) if place == FILES else ()
    result = answer(bed, name, *command, bed.path(name, place), *options)
    if result != [] and not (isinstance(result, dict) and result["equal"]):
        return result or "a refusal"
    assert truth.down <= truth.left, f"equal, but {truth.down - truth.left} cannot be asked"
    assert not (lacking := expected - bed.items(name, place)), f"equal, but it lacks {lacking}"
    assert not (unsent := bed.written[name] - bed.stored(name, place)), f"equal, but {unsent} are not sent"
    return None


def sql_status(bed: BridgedTestbed, name: str) -> object:
    """A table with nothing incoming has the rows that the member has. A replica that is equal has the writer's."""
    expected = bed.stored(name, SYNC)
    result = answer(bed, name, "sql", "status") or {"sync": [], "keep": []}
    tables, files = (
        [it for it in result[kind] if it["keyspace"] == place]
        for kind, place in (("sync", SYNC), ("keep", KEEP))
    )
    current = {it["node"] for it in tables if it["incoming"] == 0 and not it["held"]}
    for host in current:
        assert not (lacking := expected - bed.items(host, SYNC)), (
            f"nothing incoming, but {host} lacks {lacking}"
        )
    equal = {it["node"] for it in files if it["equal"]}
    if equal:
        check_kept(bed, name, equal | {it["node"] for it in files if it["role"] == "writes"})
    return not current == equal == {*HOSTS} and result


def keep_verify(bed: BridgedTestbed, name: str) -> object:
    """Files that both equal the cluster's version equal each other. Both are asked in the cell of the first host."""
    hosts = sorted({*HOSTS} & bed.truth.running)
    if [name] != hosts[:1]:
        return None
    results = {host: answer(bed, host, "sql", "verify", bed.path(host, KEEP)) for host in hosts}
    equal = {host for host, it in results.items() if it and it["equal"]}
    for host in equal:
        check_kept(bed, host, equal)
    return equal != {*HOSTS} and results


def check_kept(bed: BridgedTestbed, name: str, hosts: set[str]) -> None:
    assert len(bed.truth.reached_by(name)) > 1, "equal, but no other voter can be asked"
    rows = {host: bed.items(host, KEEP) for host in hosts}
    expected = bed.settled.union(*rows.values())
    assert all(it == expected for it in rows.values()), f"equal, but the rows are {rows}"


def content_obstacle(bed: BridgedTestbed, name: str) -> object:
    if name != HOSTS[0]:
        return None
    bed.supervise()
    return bed.differences()


def check_content(bed: BridgedTestbed, name: str) -> None:
    """No fault removes a settled item, or a file or row from the host that wrote it."""
    for place in (FILES, SYNC, KEEP) if name in HOSTS else ():
        expected = bed.settled | (set() if place == KEEP else bed.written[name])
        assert not (lost := expected - bed.items(name, place)), f"{place} has lost {lost}"


BRIDGE_CLAIMS = {
    "content": Claim(check_content, content_obstacle, "passive"),
    "files status": claim(files_status),
    "files verify": claim(partial(comparison, FILES, ("files", "verify"))),
    "sql status": claim(sql_status),
    "sql status of a table": claim(partial(comparison, SYNC, ("sql", "status"))),
    "sql verify of a table": claim(partial(comparison, SYNC, ("sql", "verify"))),
    "sql verify of a file": claim(keep_verify),
}
