"""The current code opens the data directories and the backups of every release, also those of a whole cluster."""

from pathlib import Path

import pytest

from peernode.client import Client

from ..e2e.harness.daemons import Daemon, Daemons
from ..waiting import wait_until
from . import SCHEMA_3, SCHEMA_4
from .exchanges import check_exchange, reaches_all
from .released import release_cases, released, released_code, upgrade_together
from .scanning import scan_all

HOUR_MS = 3_600_000


@pytest.fixture(params=release_cases())
def commit(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def then(commit: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The PYTHONPATH of the released code."""
    return released_code(commit, tmp_path_factory)


def keyspace_ids(node: Client) -> dict[str, str]:
    return {keyspace["name"]: keyspace["id"] for keyspace in node.keyspaces()}


# Data directories


@pytest.mark.slow
def test_released_data_dir_is_opened_without_loss(daemons: Daemons, then: str) -> None:
    """An upgrade keeps values, versions, deletes, TTLs, keyspaces, fencing tokens, request ids and tickets."""
    a = daemons("a")
    with released(then):
        a.start()
        with a.connect() as node:
            fill(node)
            fence = node.acquire("job", ttl=0.5).fence
            ticket = node.call("ticket.create")
        a.kill()
        a.start()
        with a.connect() as node:
            node.delete("deleted later")
            once = node.put("once", "v", request_id=b"r" * 16)
            before = {name: scan_all(node, name) for name in ("default", "notes", "bank")}
            ids, run = keyspace_ids(node), node.status()["run"]
        a.terminate()

    a.start()
    with a.connect() as node:
        assert {name: scan_all(node, name) for name in before} == before
        assert {key: value for key, (value, _) in before["default"].items()} == CONTENT
        assert {key: value for key, (value, _) in before["bank"].items()} == {b"alice": b"70", b"bob": b"30"}
        assert [
            item and (item.value, item.version) for item in node.snapshot(before["bank"], keyspace="bank")
        ] == [*before["bank"].values()]
        lasting = node.get("for an hour")
        assert lasting is not None and 0 < (lasting.expires_in_ms or 0) < HOUR_MS
        assert keyspace_ids(node) == ids
        assert node.put("once", "another", request_id=b"r" * 16) == once
        assert node.acquire("job", wait=10).fence > fence
        assert node.status()["run"] > run

        with daemons("b").start("--ticket", ticket["ticket"]).connect() as joined:
            assert scan_all(joined) == before["default"]
            used_by = {row["id"]: row["used_by"] for row in node.call("ticket.list")}
            assert used_by[ticket["id"]] == [joined.status()["id"]]


@pytest.mark.parametrize("commit", [SCHEMA_3])
@pytest.mark.long
def test_released_exports_and_unnamed_keyspaces_still_work(
    daemons: Daemons, then: str, tmp_path: Path
) -> None:
    """Exports are identical across versions. An old keyspace is listed by id until a write supplies its name."""
    a = daemons("a")
    exported = {name: str(tmp_path / f"{name}.jsonl") for name in ("then", "now")}
    with released(then):
        a.start()
        with a.connect() as node:
            node.put_many({b"\xff": b"\0", "größe".encode(): b"1"})
            node.put("k", "v", keyspace="shop")
        assert daemons.command("kv", "export", exported["then"]).returncode == 0
        a.terminate()
    a.start()
    stderr = daemons.command("kv", "export", exported["now"]).stderr
    assert daemons.command("kv", "import", exported["then"], "--keyspace", "copy").returncode == 0

    assert Path(exported["now"]).read_bytes() == Path(exported["then"]).read_bytes()
    with a.connect() as node:
        (unnamed,) = [one for one in node.keyspaces() if one["name"] != "copy"]
        assert unnamed["name"] == unnamed["id"] and unnamed["id"] in stderr
        assert {item.key: item.value for item in node.scan(keyspace="copy")} == {
            item.key: item.value for item in node.scan()
        }
        node.put("k", "w", keyspace="shop")
        assert [one["name"] for one in node.keyspaces()] == ["copy", "shop"]


@pytest.mark.parametrize("commit", [SCHEMA_4])
@pytest.mark.slow
def test_counters_survive_the_upgrade_and_a_backup_is_kept(daemons: Daemons, then: str) -> None:
    """Counters and their resets survive the upgrade, and the log names the copy of the old database."""
    a = daemons("a")
    with released(then):
        with a.start().connect() as node:
            for key in ("visits", "reset", "deleted", "limit"):
                node.incr(key, 40)
            node.put("reset", "1")
            node.delete("deleted")
            node.touch("limit", 600)
        a.terminate()
    with a.start().connect() as node:
        assert [node.incr(key) for key in ("visits", "reset", "deleted", "limit")] == [41, 2, 1, 41]
        assert node.get("limit").expires_in_ms is not None
        node.put("visits", "100")
        node.delete("reset")
        assert node.incr("visits", 2) == 102
    assert "store.sqlite.v4" in a.log.read_text() and (a.directory / "store.sqlite.v4").exists()


CONTENT = {
    **{f"many/{number:03}".encode(): b"v" * number for number in range(300)},
    b"changed": b"2",
    b"for an hour": b"v",
    b"once": b"v",
}


def fill(node: Client, voters: list[str] | None = None) -> None:
    """Write the sample keys of `CONTENT`, some deleted and expired keys, and two more keyspaces."""
    node.put_many((key, value) for key, value in CONTENT.items() if key.startswith(b"many/"))
    node.put("for an hour", "v", ttl=3600)
    node.put("for a moment", "v", ttl=0.001)
    for key in ("changed", "deleted", "deleted later"):
        node.put(key, "1")
    node.put("changed", "2")
    node.delete("deleted")
    node.create_keyspace("notes")
    node.put("k", "v", keyspace="notes")
    node.create_keyspace("bank", "coordinated", voters=voters)
    node.put("alice", "100", keyspace="bank")
    with node.transaction("bank") as t:
        t.put("alice", str(int(t.get("alice") or b"") - 30))
        t.put("bob", "30")
        t.put("carol", "0")
    node.delete("carol", keyspace="bank")


# Whole clusters


@pytest.mark.slow
def test_cluster_is_stopped_and_upgraded_all_at_once(daemons: Daemons, then: str) -> None:
    """Two of three voters suffice, though the third one's record names its old version. It then catches up."""
    keyspaces = "default", "notes", "bank"

    def contents(daemon: Daemon) -> list[object]:
        with daemon.connect() as node:
            return [scan_all(node, name) for name in keyspaces]

    with released(then):
        a, b, late = nodes = daemons.start(("a", "b", "late"))
    wait_until(lambda: all(map(reaches_all, nodes)))
    with a.connect() as node:
        fill(node, voters=["a", "b", "late"])
        fence = node.acquire("job", ttl=0.5).fence
        wait_until(lambda: node.get("for a moment") is None and node.get("carol", keyspace="bank") is None)
    wait_until(lambda: contents(a) == contents(b) == contents(late), what="equal replicas")
    before = contents(a)
    late.kill()

    upgrade_together(a, b)
    for daemon in (a, b):
        wait_until(lambda it=daemon: it.state_of("a") == it.state_of("b") == "alive")
        daemon.await_serving()
        assert contents(daemon) == before
    with b.connect() as node:
        assert node.acquire("job", ttl=0.5, wait=10).fence > fence
        node.put("missed", "v", acks=1)
        node.incr("visits")
        node.call("kv.put_members", key="hash", type="hash", members=[{"name": "field", "value": "v"}])
        with node.transaction("bank") as t:
            t.put("bob", str(int(t.get("bob") or b"") + 1))

    late.start(listen=late.address)
    wait_until(lambda: all(map(reaches_all, nodes)))
    with late.connect() as node:
        assert node.get("bob", keyspace="bank", level="quorum").value == b"31"
        node.release(node.acquire("job", wait=10))
    check_exchange(a, late)
    wait_until(lambda: contents(a) == contents(b) == contents(late), what="equal replicas")
    for daemon in nodes:
        with daemon.connect() as node:
            wait_until(lambda it=node: it.health()["healthy"], what=f"{daemon.name} to be healthy")
        assert "store.loss" not in daemon.log.read_text()


# Backups


@pytest.mark.slow
@pytest.mark.parametrize("commit", release_cases(since=SCHEMA_4))
def test_released_backup_is_restored_whole(daemons: Daemons, then: str, tmp_path: Path) -> None:
    """Keys, TTLs and the policies of keyspaces arrive in a new cluster. The first release had only exports."""
    old, backup = daemons("old"), str(tmp_path / "backup.jsonl")

    def contents(node: Client) -> list[object]:
        policies = {it["name"]: it["policy"] for it in node.keyspaces()}
        names = ("default", *policies)
        return [policies, *({it.key: it.value for it in node.scan(keyspace=name)} for name in names)]

    with released(then), old.start().connect() as node:
        fill(node)
        wait_until(lambda: node.get("for a moment") is None)
        before = contents(node)
        assert (done := daemons.command("backup", backup)).returncode == 0, done
    assert old.terminate() == 0

    with daemons("old", "other").start().connect() as node:
        assert (done := daemons.command("--cluster", "other", "restore", backup)).returncode == 0, done
        assert contents(node) == before
        assert 0 < node.get("for an hour").expires_in_ms < HOUR_MS
