"""The current code opens the data directories of released nodes, and forms a cluster with such nodes."""

from __future__ import annotations

from base64 import urlsafe_b64decode
from pathlib import Path
from uuid import uuid4

import pytest
from msgpack import unpackb

from peernode.client import Client, Conflict, PeernodeError
from peernode.protocol.replica.vector_checkpoints import CHECKPOINT_LINEAGE
from peernode.version import VERSION

from ..e2e.harness.clusters import value
from ..e2e.harness.daemons import Daemon, Daemons
from ..e2e.harness.patched_daemon import patched
from ..waiting import DEADLINE_S, wait_until
from . import SCHEMA_3, SCHEMA_4, SCHEMA_5, VERSIONS
from .released import release_cases, released, released_code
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
    """Counters and their resets survive the upgrade, and an old node that joins reads the later changes.

    The old code rejects the migrated database, and the log names the backup for a downgrade.
    """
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
        with released(then), daemons("b").start("--seed", a.address).connect() as old:
            shown = {item.key: item.value for item in old.scan()}
            assert shown == {b"visits": b"102", b"deleted": b"1", b"limit": b"41"}
            assert old.incr("visits") == 103
        wait_until(lambda: value(node, "visits") == b"103")
    a.terminate()
    with released(then):
        a.launch()
        assert a.wait() != 0
    assert "saved the previous database as store.sqlite.v4" in a.log.read_text()


CONTENT = {
    **{f"many/{number:03}".encode(): b"v" * number for number in range(300)},
    b"changed": b"2",
    b"for an hour": b"v",
    b"once": b"v",
}


def fill(node: Client) -> None:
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
    node.create_keyspace("bank", "coordinated")
    node.put("alice", "100", keyspace="bank")
    with node.transaction("bank") as t:
        t.put("alice", str(int(t.get("alice") or b"") - 30))
        t.put("bob", "30")
        t.put("carol", "0")
    node.delete("carol", keyspace="bank")


# Mixed-version clusters


@pytest.mark.slow
def test_old_and_new_nodes_are_one_cluster(daemons: Daemons, commit: str, then: str) -> None:
    """Writes, events, transactions, locks, tags and catch-up work across versions, and after an upgrade."""
    old, a, b = nodes = [daemons(name) for name in ("old", "a", "b")]
    with released(then):
        old.start()
    for node in (a, b):
        node.start("--seed", old.address)
    wait_until(lambda: all(reaches_all(node) for node in nodes))
    with old.connect() as node:
        voters = node.create_keyspace("bank", "coordinated", voters=["old", "a", "b"])["voters"]
    assert len(voters) == 3
    with a.connect() as node:
        node.set_tags({"zone": "b"})
    wait_until(lambda: tags(old, "a") == {"zone": "b"})

    check_exchange(old, a)
    check_exchange(b, old)
    if commit == SCHEMA_3:
        check_new_features_rejected(a, because_of=old)
    with released(then):
        restart(old, others=(a, b))
    restart(a, others=(old, b))
    restart(old, others=(a, b))  # upgrades the node to the current code
    check_exchange(old, a)
    wait_until(lambda: len({digest(node) for node in nodes}) == 1)


@pytest.mark.parametrize("commit", [SCHEMA_4, SCHEMA_5])
@pytest.mark.slow
def test_counters_and_tokens_work_across_versions(daemons: Daemons, then: str) -> None:
    """Old and new nodes share counters and session tokens, and an ephemeral key disappears on both."""
    old, a = daemons("old"), daemons("a")
    with released(then):
        old.start()
    a.start("--seed", old.address)
    with old.connect() as there, a.connect() as here:
        for key, (one, other) in {"begun there": (there, here), "begun here": (here, there)}.items():
            assert (one.incr(key), one.touch(key, 3600)) == (1, True)
            assert other.get(key, after=one.token()).value == b"1"
            assert other.incr(key, 2) == 3
            assert one.get(key, after=other.token()).value == b"3"
        with a.connect() as holder:
            holder.call("kv.put", key="service", value="v", acks=1, **{"while": "connection"})
        wait_until(lambda: there.get("service") is None)
        old.terminate()
        old.start()
        assert [there.incr(key) for key in ("begun there", "begun here")] == [4, 4]
        assert all(item.expires_in_ms for item in there.scan())


CHECKPOINT_AT_ONCE = """
import msgspec
from peernode.daemon import serve
config_of = serve.config_of
serve.config_of = lambda setup: msgspec.structs.replace(config_of(setup), checkpoint_origins_min=1)
"""


@pytest.mark.parametrize("commit", [SCHEMA_3, SCHEMA_4])
@pytest.mark.long
def test_old_node_joins_a_cluster_with_vector_checkpoints(daemons: Daemons, then: str) -> None:
    """An old node stores and forwards version vector checkpoints without understanding them."""
    a, gone, old, b = (daemons(name) for name in ("a", "gone", "old", "b"))
    a.start(prefix=patched(CHECKPOINT_AT_ONCE))
    with gone.start("--seed", a.address).connect() as node:
        node.put("k", "v", acks=1)
    gone.terminate()
    with a.connect() as node:
        wait_until(
            lambda: (
                CHECKPOINT_LINEAGE in [lineage for _, lineage, _ in unpackb(urlsafe_b64decode(node.token()))]
            )
        )
        with released(then):
            old.start("--seed", a.address)
        node.put("later", "v")
        with old.connect() as there:
            assert there.get("later", after=node.token()).value == b"v"
            assert (scan_all(there), there.keyspaces()) == (scan_all(node), [])
            wait_until(lambda: there.health()["healthy"] and there.status()["keys"] == 2)
        a.terminate()
    with b.start("--seed", old.address).connect() as node:
        assert scan_all(node).keys() == {b"k", b"later"}


def check_new_features_rejected(node: Daemon, because_of: Daemon) -> None:
    """Assert that writes which the older node would misread fail with an error that names that node."""
    with node.connect() as client:
        client.put("session", "s", ttl=60)
        for ask in (
            lambda: client.touch("session", 60),
            lambda: client.incr("visits"),
            lambda: client.put("service", "s", while_alive=True),
        ):
            with pytest.raises(PeernodeError, match=f"^{because_of.name} .*older peernode version"):
                ask()


def reaches_all(node: Daemon) -> bool:
    with node.connect() as client:
        members = client.members()
    return len(members) == 3 and all(member["state"] == "alive" and member["reached"] for member in members)


def tags(node: Daemon, name: str) -> dict[str, str]:
    """Return the tags of the member `name`, as seen by `node`."""
    with node.connect() as client:
        return next(member["tags"] for member in client.members() if member["name"] == name)


def digest(node: Daemon) -> str:
    with node.connect() as client:
        return client.status()["digest"]


def check_exchange(one: Daemon, other: Daemon) -> None:
    """Assert that writes, events, transactions and locks work in both directions between two nodes."""
    for here, there in ((one, other), (other, one)):
        with here.connect() as writer, there.connect() as reader, reader.subscribe("news") as news:
            writer.put("shared", here.name)
            wait_until(lambda r=reader, name=here.name: value(r, "shared") == name.encode())
            writer.delete("shared")
            wait_until(lambda r=reader: value(r, "shared") is None)
            writer.publish("news", here.name)
            event = news.hear(DEADLINE_S)
            assert event is not None and (event.data, event.origin) == (here.name.encode(), here.name)

            with writer.transaction("bank") as t:
                t.put("shared", here.name)
            assert [item and item.value for item in reader.snapshot(["shared"], keyspace="bank")] == [
                here.name.encode()
            ]
            lease = writer.acquire("job")
            with pytest.raises(Conflict):
                reader.acquire("job")
            writer.release(lease)
            later = reader.acquire("job")
            assert later.fence > lease.fence
            reader.release(later)


def restart(node: Daemon, others: tuple[Daemon, Daemon]) -> None:
    """Restart `node`, and wait until it has the plain and coordinated writes made while it was down."""
    assert node.terminate() == 0
    missed = {uuid4().bytes: other for other in others}
    for key, other in missed.items():
        with other.connect() as client:
            client.put(key, "v")
            client.put(key, "v", keyspace="bank")
    node.start()
    with node.connect() as client:
        wait_until(lambda: missed.keys() <= scan_all(client).keys())
        wait_until(lambda: missed.keys() <= scan_all(client, "bank").keys())
    wait_until(lambda: all(reaches_all(each) for each in (node, *others)))


@pytest.mark.slow
def test_members_shows_versions_in_a_mixed_cluster(daemons: Daemons, commit: str, then: str) -> None:
    """`members` shows a VERSION column only while versions differ.

    An old node also replicates client tickets without counting them as keys.
    """
    new = daemons("new").start()
    assert "VERSION" not in daemons.command("members", "--node", "new").stdout
    with released(then):
        old = daemons("old").start("--seed", new.address)
    daemons.await_links()
    wait_until(lambda: new.state_of("old") == "alive")
    head, *rows = (line.split() for line in daemons.command("members", "--node", "new").stdout.splitlines())
    assert [row[head.index("VERSION")] for row in rows] == [VERSION, VERSIONS[commit]]
    assert daemons.command("invite", "--client", "--node", "new").returncode == 0
    with new.connect() as node, old.connect() as there:
        node.put("k", "v", acks=1)
        wait_until(lambda: digest(new) == digest(old))
        assert there.status()["keys"] == 1
        wait_until(lambda: there.health()["healthy"])
