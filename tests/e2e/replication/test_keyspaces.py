"""Keyspace definitions replicate between three real daemons: a, b, and c, which runs with --no-voter."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from peernode.client import Client, Conflict, PeernodeError

from ...waiting import wait_until
from ..harness.daemons import Daemons, daemons_in


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with daemons_in(tmp_path_factory.mktemp("keyspaces")) as daemons:
        a, _ = daemons.start("ab")
        daemons("c").start("--seed", a.address, "--no-voter")
        daemons.await_links()
        yield daemons


def command(cluster: Daemons, *arguments: str) -> tuple[int, Any]:
    """Run a command on node a, and return its exit code and its JSON result or error."""
    result = cluster.command(*arguments, "--node", "a", "--json")
    return result.returncode, json.loads(result.stdout or result.stderr)


def connect_to(cluster: Daemons, name: str) -> Client:
    return next(daemon for daemon in cluster.all if daemon.name == name).connect()


def names(client: Client) -> list[str]:
    return [info["name"] for info in client.keyspaces()]


def test_keyspace_replicates_and_survives_restart(cluster: Daemons) -> None:
    """All nodes show the same definition, even after a crash, and none counts the definition as a key."""
    code, created = command(cluster, "keyspace", "create", "bank", "--policy", "coordinated", "--voters", "b")
    assert code == 0
    (voter,) = created["voters"]
    assert (created["name"], created["policy"], created["epoch"], created["created"]) == (
        "bank",
        "coordinated",
        1,
        True,
    )
    assert (voter["name"], voter["has_store"]) == ("b", True)
    shown = {name: value for name, value in created.items() if name != "created"}

    b = cluster.all[1]
    with b.connect() as client:
        wait_until(lambda: "bank" in names(client))
        assert client.keyspace("bank") == shown
    b.kill()
    b.start()
    for name in "abc":
        with connect_to(cluster, name) as client:
            wait_until(lambda c=client: c.keyspace("bank") == shown)
            status = client.status()
            assert (status["keys"], int(status["digest"], 16)) == (0, 0)


def test_create_keyspace_is_idempotent(cluster: Daemons) -> None:
    """Creating a keyspace again on another node changes nothing, and a different definition is rejected."""
    with connect_to(cluster, "a") as a, connect_to(cluster, "b") as b:
        first = a.create_keyspace("twice")
        wait_until(lambda: "twice" in names(b))
        assert b.create_keyspace("twice") == first | {"created": False}
        with pytest.raises(Conflict, match="another definition"):
            b.create_keyspace("twice", "coordinated")


def test_no_voter_node_is_never_chosen(cluster: Daemons) -> None:
    """A --no-voter node is chosen neither automatically nor explicitly, and has no voter role."""
    with connect_to(cluster, "c") as c:
        picked = c.create_keyspace("picked", "coordinated")
        assert [voter["name"] in ("a", "b") for voter in picked["voters"]] == [True]
        roles = {member["name"]: member["roles"] for member in c.members()}
        assert roles == {"a": ["voter"], "b": ["voter"], "c": []}
    code, refused = command(cluster, "keyspace", "create", "x", "--policy", "coordinated", "--voters", "c")
    assert (code, refused["error"]["code"]) == (5, "unavailable")
    assert "--no-voter" in refused["error"]["message"]


def test_a_name_is_an_lww_keyspace_until_it_is_created(cluster: Daemons) -> None:
    """A keyspace can be shown and written before it is created, and creating it keeps its id and keys."""
    code, shown = command(cluster, "keyspace", "show", "plain")
    assert (code, shown["policy"], shown["defined"], shown["voters"]) == (0, "lww", False, [])
    assert command(cluster, "set", "k", "v", "--keyspace", "plain")[0] == 0
    code, created = command(cluster, "keyspace", "create", "plain")
    assert (code, created["id"], created["defined"]) == (0, shown["id"], True)
    assert command(cluster, "get", "k", "--keyspace", "plain")[1]["value"] == "v"
    with connect_to(cluster, "a") as a:
        a.delete("k", keyspace="plain")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("keyspace", "create", "x", "--policy", "none"), (2, "invalid")),
        (("keyspace", "create", "x", "--policy", "coordinated", "--voters", "a,b"), (2, "invalid")),
        (("keyspace", "create", "x", "--policy", "coordinated", "--voters", "nobody"), (3, "not_found")),
        (("keyspace", "drop", "x", "--id", "not hex"), (2, "invalid")),
        (("keyspace", "drop", "x", "--id", "1f"), (3, "not_found")),
        (("get", "k", "--keyspace", ""), (2, "invalid")),
        (("ls", "--keyspace", "n" * 129), (2, "too_large")),
    ],
)
def test_invalid_keyspace_commands_are_rejected(
    cluster: Daemons, arguments: tuple[str, ...], expected: tuple[int, str]
) -> None:
    """Each invalid command fails with the expected error code, and creates no keyspace."""
    code, refused = command(cluster, *arguments)
    assert (code, refused["error"]["code"]) == expected
    with connect_to(cluster, "a") as a:
        assert "x" not in names(a)


def test_keyspace_table_output(cluster: Daemons) -> None:
    """`keyspace ls` prints a row per keyspace, and `show` notes that a keyspace was never created."""
    with connect_to(cluster, "a") as a:
        a.create_keyspace("seen", "coordinated", voters=["a"])
    listed = cluster.command("keyspace", "ls", "--node", "a").stdout.splitlines()
    assert listed[0].split() == ["NAME", "POLICY", "VOTERS", "ID", "NOTE"]
    (seen,) = (line for line in listed if line.startswith("seen "))
    assert seen.split()[:3] == ["seen", "coordinated", "a"]
    assert seen.endswith("one voter: writes fail while that voter is unavailable")
    shown = cluster.command("keyspace", "show", "unseen", "--node", "a").stdout
    assert "never created" in shown


def test_concurrent_definitions_conflict_until_one_is_kept(daemons: Daemons) -> None:
    """Two nodes each create a keyspace while the other is down; `keyspace keep` resolves the conflict.

    `health` suggests that command on every node. The dropped keyspace can still be read by its id.
    """
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    a.kill()
    with b.connect() as on_b:
        theirs = on_b.create_keyspace("bank", "coordinated", voters=["b"])
        on_b.put("k", "theirs", keyspace="bank")
    b.kill()
    a.start()
    with a.connect() as on_a:
        ours = on_a.create_keyspace("bank")
        on_a.put("k", "ours", keyspace="bank")
        b.start()
        with b.connect() as on_b:
            both = {ours["id"]: (True, 1), theirs["id"]: (True, 1)}
            for client in (on_a, on_b):
                wait_until(
                    lambda c=client: {k["id"]: (k["conflict"], k["keys"]) for k in c.keyspaces()} == both
                )
                with pytest.raises(PeernodeError, match=theirs["id"]):
                    client.put("k", "v", keyspace="bank")
                (reason,) = wait_until(lambda c=client: len(it := c.health()["reasons"]) == 1 and it)
                assert "'bank' was created 2 times with different definitions" in reason
            suggested = reason.rpartition(": peernode ")[2].split()
            assert suggested[:4] == ["keyspace", "keep", "bank", "--id"]
            result = daemons.command(*suggested[:4], ours["id"], "--node", "b")
            assert result.returncode == 0, result.stderr
            for client in (on_a, on_b):
                wait_until(lambda c=client: [info["id"] for info in c.keyspaces()] == [ours["id"]])
                wait_until(lambda c=client: c.health()["healthy"])
                assert [value(client, "k", keyspace) for keyspace in ("bank", theirs["id"])] == [
                    b"ours",
                    b"theirs",
                ]
            on_b.put("k", "v", keyspace="bank")


def value(client: Client, key: str, keyspace: str) -> bytes | None:
    item = client.get(key, keyspace=keyspace)
    return item.value if item is not None else None


def test_a_stopped_member_is_not_reported_as_unknown(daemons: Daemons) -> None:
    """Commands that need a running member say that it may be stopped, because `members` still lists it."""
    a, _, c = daemons.start("abc")
    assert command(daemons, "keyspace", "create", "stock", "--policy", "primary", "--voters", "a")[0] == 0
    assert c.terminate() == 0
    with a.connect() as client:
        wait_until(lambda: any(member["state"] == "left" for member in client.members()))
    for arguments in (
        ("create", "bank", "--policy", "coordinated", "--voters", "a,b,c"),
        ("voters", "stock", "a,b,c"),
        ("primary", "stock", "c"),
    ):
        result = daemons.command("keyspace", *arguments, "--node", "a")
        assert result.returncode == 3
        assert "no member is called 'c', or it has been stopped" in result.stderr
    result = daemons.command("top", "--ask", "c", "--count", "1", "--node", "a")
    assert "no member is named c, or it has been stopped" in result.stderr
