"""Conflicts between real daemons, mainly in first-write-wins (`fww`) and multi-value (`manual`) keyspaces."""

import json
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from peernode import Conflict, NotFound, PeernodeError
from peernode.client import Client

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user
from ..harness.daemons import Daemons, cut, daemons_in
from ..harness.ordering import await_keyspaces

NOTES = {"keyspace": "notes"}
CLAIMS = {"keyspace": "claims"}


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    """Nodes a and b, which can be partitioned, with one `manual` and one `fww` keyspace."""
    with daemons_in(tmp_path) as made:
        a, _ = made.start("ab", may_be_cut=True)
        with a.connect() as node:
            node.create_keyspace("notes", "manual")
            node.create_keyspace("claims", "fww")
        await_keyspaces(made.all, "notes", "claims")
        yield made


def partition(daemons: Daemons) -> None:
    a, b = daemons.all
    cut(a, b)
    cut(b, a)


def heal(daemons: Daemons) -> None:
    for daemon in daemons.all:
        cut(daemon)


def conflict_values(node: Client) -> dict[str, set[bytes | None]]:
    return {item["key"].decode(): {it["value"] for it in item["siblings"]} for item in node.conflicts()}


def current_hlc(node: Client) -> int:
    """Return the node's current timestamp, by writing a key that no other node writes."""
    return int(node.put(f"clock of {node.path}", "").split("-")[0], 16)


def put_concurrently(daemons: Daemons, key: str, **keyspace: str) -> None:
    """Write a key on both sides of a partition, heal it, and wait until both nodes list the conflict.

    The write on b gets the later timestamp, even if the clocks differ by a few milliseconds.
    """
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        partition(daemons)
        one.put(key, "a", **keyspace)
        passed = current_hlc(one)
        wait_until(lambda: current_hlc(other) > passed)
        other.put(key, "b", **keyspace)
        heal(daemons)
        for node in (one, other):
            wait_until(lambda: conflict_values(node).get(key) == {b"a", b"b"})  # noqa: B023


def test_only_a_writer_sees_the_value_that_lost(daemons: Daemons) -> None:
    """Under `lww`, a reader is shown a conflict without the former value. Siblings under `manual` are current."""
    for key, keyspace in (("own", {}), ("other", {}), ("note", NOTES)):
        put_concurrently(daemons, key, **keyspace)
    with daemons.all[0].connect() as owner:
        password = add_user(owner, "curious", "read --all-keyspaces", "write --keyspace default --prefix own")
    with Client(owner.path, timeout_s=DEADLINE_S, password=password) as user:
        assert conflict_values(user) == {
            "own": {b"a", b"b"},
            "other": {b"(hidden)", b"b"},
            "note": {b"a", b"b"},
        }


def value(node: Client, key: str, **keyspace: str) -> bytes | None:
    result = node.get(key, **keyspace)
    return None if result is None else result.value


def test_manual_conflict_is_visible_and_resolvable_on_any_node(daemons: Daemons) -> None:
    """Reads on every node report the conflict, scans list the key, and any node can resolve it."""
    put_concurrently(daemons, "motd", **NOTES)
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        for node in (one, other):
            with pytest.raises(Conflict) as conflict:
                node.get("motd", **NOTES)
            assert [it["value"] for it in conflict.value.siblings] == [b"a", b"b"]
            assert [it["origin"] for it in conflict.value.siblings] == ["a", "b"]
            assert [(item.key, item.value) for item in node.scan(**NOTES)] == [(b"motd", None)]
        with pytest.raises(Conflict) as blind:
            one.put("motd", "blind", **NOTES)
        assert "peernode kv resolve motd --keyspace notes" in blind.value.hint
        version = other.resolve("motd", take=conflict.value.siblings[0]["version"], **NOTES)
        wait_until(lambda: conflict_values(one) == {})
        result = one.get("motd", **NOTES)
        assert result is not None
        assert (result.value, result.version) == (b"a", version)


def test_first_write_wins(daemons: Daemons) -> None:
    """In an `fww` keyspace, a later write is rejected or listed as a conflict. A delete frees the key."""
    put_concurrently(daemons, "job", **CLAIMS)
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        assert (value(one, "job", **CLAIMS), value(other, "job", **CLAIMS)) == (b"a", b"a")
        ((item),) = other.conflicts()
        assert [it.get("current", False) for it in item["siblings"]] == [True, False]
        with pytest.raises(Conflict, match=r"was written by a at .* the first write wins"):
            other.put("job", "late", **CLAIMS)
        other.resolve("job", take=item["siblings"][1]["version"], **CLAIMS)
        assert value(other, "job", **CLAIMS) == b"b"
        assert other.delete("job", **CLAIMS)
        other.put("job", "next", **CLAIMS)
        wait_until(lambda: value(one, "job", **CLAIMS) == b"next")
        assert conflict_values(one) == {}


def test_write_with_context_replaces_only_versions_seen(daemons: Daemons) -> None:
    """A version that the writer's context does not include remains as a sibling of the new value."""
    put_concurrently(daemons, "motd", **NOTES)
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        with pytest.raises(Conflict) as conflict:
            one.get("motd", **NOTES)
        other.resolve("motd", "sooner", **NOTES)
        one.put("motd", "both", context=conflict.value.context, **NOTES)
        for node in (one, other):
            wait_until(lambda: conflict_values(node) == {"motd": {b"sooner", b"both"}})  # noqa: B023
        version = one.resolve("motd", "all", **NOTES)
        one.put("motd", "more", context=version, **NOTES)
        wait_until(lambda: conflict_values(other) == {})  # until then, a read raises Conflict
        wait_until(lambda: value(other, "motd", **NOTES) == b"more")


def test_delete_does_not_remove_concurrent_write(daemons: Daemons) -> None:
    """In a `manual` keyspace, a write stays visible to reads, scans and watches despite a concurrent delete."""
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        one.put("motd", "old", acks=1, **NOTES)
        with one.watch("mo", changes_only=True, **NOTES) as changes:
            partition(daemons)
            other.put("motd", "new", **NOTES)
            assert one.delete("motd", **NOTES)
            assert changes.hear(DEADLINE_S).type == "delete"
            heal(daemons)
            wait_until(lambda: value(one, "motd", **NOTES) == b"new")
            change = changes.hear(DEADLINE_S)
            assert (change.type, change.key, change.value) == ("put", b"motd", b"new")
        for node in (one, other):
            wait_until(lambda: [item.value for item in node.scan(**NOTES)] == [b"new"])  # noqa: B023


def test_cli_get_shows_siblings_and_how_to_resolve(daemons: Daemons) -> None:
    """`get` on a conflict exits with 6, prints all versions, and gives a hint on resolving it."""
    put_concurrently(daemons, "motd", **NOTES)
    ask = ("--keyspace", "notes", "--node", "a", "--json")
    got = daemons.command("get", "motd", *ask)
    result = json.loads(got.stdout)
    assert (got.returncode, result["key"], [it["value"] for it in result["siblings"]]) == (
        6,
        "motd",
        ["a", "b"],
    )
    assert "peernode kv resolve motd --keyspace notes" in json.loads(got.stderr)["error"]["hint"]
    assert daemons.command("set", "motd", "c", "--context", result["context"], *ask).returncode == 0
    assert json.loads(daemons.command("get", "motd", *ask).stdout)["value"] == "c"
    assert daemons.command("kv", "resolve", "motd", "d", *ask).returncode == 3


def test_manual_and_fww_reject_unsupported_writes(daemons: Daemons) -> None:
    """TTLs, ephemeral keys, counters, oversized values and invalid contexts are rejected without a write."""
    with daemons.all[0].connect() as node:
        for keyspace in (NOTES, CLAIMS):
            for options in ({"ttl": 60.0}, {"while_alive": True}):
                with pytest.raises(PeernodeError, match="its keys cannot expire"):
                    node.put("k", "v", **options, **keyspace)  # type: ignore[arg-type]
            with pytest.raises(PeernodeError, match="does not support counters"):
                node.incr("k", **keyspace)
            with pytest.raises(PeernodeError, match="the limit is"):
                node.put("k", bytes(250_000), **keyspace)
            assert node.get("k", **keyspace) is None
        with pytest.raises(PeernodeError, match="manual"):
            node.put("k", "v", context="x", **CLAIMS)
        with pytest.raises(PeernodeError, match="not a valid context"):
            node.put("k", "v", context="x", **NOTES)


def test_conditions_and_idempotency_work_in_manual_keyspace(daemons: Daemons) -> None:
    """`if_absent`, `if_version`, `acks` and `request_id` work as usual in a `manual` keyspace."""
    with daemons.all[0].connect() as node:
        again = {"request_id": b"sixteen bytes a.", "acks": 1, **NOTES}
        first = node.put("k", "v", if_absent=True, **again)  # type: ignore[arg-type]
        assert node.put("k", "v", if_absent=True, **again) == first  # type: ignore[arg-type]
        with pytest.raises(Conflict):
            node.put("k", "w", if_absent=True, **NOTES)
        second = node.put("k", "w", if_version=first, **NOTES)
        with pytest.raises(Conflict):
            node.delete("k", if_version=first, **NOTES)
        assert node.delete("k", if_version=second, **NOTES)
        assert not node.delete("k", **NOTES)
        assert len(node.put_many({"x": "1", "y": "2"}, **NOTES)) == 2
        assert [item.value for item in node.get_many(["x", "y", "k"], **NOTES) if item] == [b"1", b"2"]


def test_restored_node_does_not_overwrite_its_lost_writes(daemons: Daemons, tmp_path: Path) -> None:
    """A write by a node restored from an old copy becomes a sibling of its write that the copy lacks."""
    a, b = daemons.all
    with a.connect() as one:
        with b.connect() as other:
            other.put("k", "copied", acks=1, **NOTES)
        b.terminate()
        shutil.copytree(b.directory, tmp_path / "copy")
        b.start()
        daemons.await_links()
        with b.connect() as other:
            other.put("k", "forgotten", acks=1, **NOTES)
        b.kill()
        shutil.rmtree(b.directory)
        (tmp_path / "copy").rename(b.directory)
        partition(daemons)
        b.start()
        with b.connect() as other:
            other.put("k", "restored", **NOTES)
            heal(daemons)
            for node in (one, other):
                wait_until(lambda: conflict_values(node) == {"k": {b"forgotten", b"restored"}})  # noqa: B023


def test_corrupt_sibling_is_not_silently_omitted(daemons: Daemons) -> None:
    """A key with a corrupt version can be neither read nor overwritten. Other keys are unaffected."""
    a, b = daemons.all
    b.terminate()
    with a.connect() as node:
        node.put("k", "v", **NOTES)
        node.put("other", "well", **NOTES)
    a.terminate()
    with closing(sqlite3.connect(a.directory / "store.sqlite")) as database, database:
        where = "WHERE rowid IN (SELECT rowid FROM entry WHERE keyspace = ? ORDER BY seq LIMIT 1)"
        assert database.execute(f"UPDATE entry SET value = x'39' {where}", ((1 << 63) - 2,)).rowcount == 1
    a.start()
    with a.connect() as node:
        for ask in (lambda: node.get("k", **NOTES), lambda: node.put("k", "w", **NOTES)):
            with pytest.raises(PeernodeError, match="damaged"):
                ask()
        damaged: list[bytes] = []
        assert [item.key for item in node.scan(damaged=damaged, **NOTES)] == [b"other"]
        assert damaged == [b"k"]


def test_backup_and_export_save_latest_sibling(daemons: Daemons, tmp_path: Path) -> None:
    """Backups and exports save the latest sibling and report it. Watchers get the key without a value."""
    put_concurrently(daemons, "motd", **NOTES)
    with daemons.all[0].connect() as node:
        with node.watch(**NOTES) as changes:
            assert changes.hear(DEADLINE_S)[:3] == ("put", b"motd", None)
        for words in (("backup",), ("kv", "export", "--keyspace", "notes")):
            file = tmp_path / f"{words[0]}.jsonl"
            made = daemons.command(*words, str(file), "--node", "a", "--json")
            assert "2 versions are in conflict" in json.loads(made.stdout)["skipped"][0]["reason"]
            assert '"key": "motd", "value": "b"' in file.read_text()


def test_backup_includes_manual_and_fww_keyspaces(daemons: Daemons, tmp_path: Path) -> None:
    """Keys of `manual` and `fww` keyspaces are restored from a backup according to their policy."""
    with daemons.all[0].connect() as node:
        node.put("motd", "hello", **NOTES)
        node.put("job", "mine", **CLAIMS)
        file = str(tmp_path / "all.jsonl")
        assert daemons.command("backup", file, "--node", "a").returncode == 0
        node.delete("motd", **NOTES)
        node.delete("job", **CLAIMS)
        assert daemons.command("restore", file, "--node", "a").returncode == 0
        assert (value(node, "motd", **NOTES), value(node, "job", **CLAIMS)) == (b"hello", b"mine")
        again = daemons.command("restore", file, "--overwrite", "--node", "a", "--json")
        assert (again.returncode, json.loads(again.stdout)["existing"]) == (0, 1)
        with pytest.raises(NotFound, match="has no unresolved conflict"):
            node.resolve("motd", "x", **NOTES)


def test_losing_lww_write_can_be_recovered(daemons: Daemons) -> None:
    """Every node lists a write that lost under last-write-wins, and `resolve` can restore it.

    A value that was overwritten by a node that had seen it is not listed.
    """
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        one.put("seen", "1")
        wait_until(lambda: value(other, "seen") == b"1")
        other.put("seen", "2")
        wait_until(lambda: value(one, "seen") == b"2")
        one.put("seen", "3")
        put_concurrently(daemons, "motd")
        for node in (one, other):
            assert conflict_values(node).keys() == {"motd"}
            (item,) = node.conflicts()
            assert [(it["origin"], it.get("current")) for it in item["siblings"]] == [
                ("a", None),
                ("b", True),
            ]
        one.resolve("motd", take=item["siblings"][0]["version"])
        for node in (one, other):
            wait_until(lambda n=node: value(n, "motd") == b"a" and conflict_values(n) == {})
        with pytest.raises(NotFound, match="no conflict is recorded"):
            one.resolve("motd", "again")


def test_equal_values_do_not_conflict(daemons: Daemons) -> None:
    """Concurrent writes of the same value need no resolution, and the next write replaces both."""
    a, b = daemons.all
    with a.connect() as one, b.connect() as other:
        partition(daemons)
        for node in (one, other):
            for keyspace in ("notes", "claims", "default"):
                node.put("same", "v", keyspace=keyspace)
            node.put("read", "v", **NOTES)
        one.put("again", "v")
        other.put("again", "w")
        put_concurrently(daemons, "differs")
        one.get("same", after=other.token())
        wait_until(lambda: "again" in conflict_values(one))
        other.put("again", {b"v": "w", b"w": "v"}[other.get("again").value])  # the value that had lost
        wait_until(lambda: conflict_values(one).keys() == {"differs"})
        assert one.get("same", **NOTES).value == b"v"
        one.put("same", "next", **NOTES)
        one.put("read", "next", context=one.get("read", **NOTES).version, **NOTES)
        assert [one.get(key, **NOTES).value for key in ("same", "read")] == [b"next", b"next"]


@pytest.mark.fast
def test_each_item_of_a_batch_replaces_what_its_context_has_seen(tmp_path: Path) -> None:
    """Each `kv.mput` item has its own context; an empty one replaces nothing. One bad item fails all."""
    with daemons_in(tmp_path) as own, own("a").start().connect() as node:
        node.create_keyspace("notes", "manual")
        seen, _ = node.put_many({"seen": "old", "unseen": "old"}, keyspace="notes")
        items = [
            {"key": "seen", "value": "new", "context": seen},
            {"key": "unseen", "value": "new", "context": ""},
        ]
        for keyspace, wrong in (
            ("default", items),
            ("notes", items * 2),
            ("notes", [*items, {"key": "k", "value": "", "context": "?"}]),
        ):
            with pytest.raises(PeernodeError, match="context"):
                node.call("kv.mput", items=wrong, keyspace=keyspace)
        _, sibling_version = node.call("kv.mput", items=items, keyspace="notes")["versions"]
        (unresolved,) = node.conflicts(keyspace="notes")
        assert (
            unresolved["key"],
            [it["value"] for it in unresolved["siblings"]],
        ) == (b"unseen", [b"old", b"new"])
        assert node.call("kv.get", key="unseen", keyspace="notes", sibling=sibling_version)["value"] == b"new"
