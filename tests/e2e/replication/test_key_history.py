"""A person's write keeps the value that it replaces, and `kv recover` brings it back, on real daemons."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

import peernode
from peernode.protocol.limits import HISTORY_BYTES_MAX, HISTORY_SLOTS, VALUE_BYTES_MAX

from ...waiting import wait_until
from ..access.users import add_user
from ..harness import daemons as harness
from ..harness.daemons import Daemons, daemons_in, environment
from ..http.http_client import HttpClient

POLICIES = ("lww", "coordinated", "primary")


@pytest.fixture(scope="module")
def web(tmp_path_factory):
    """The HTTP client of `a`, the first of three members. The last one receives everything 10 ms late."""
    with daemons_in(tmp_path_factory.mktemp("history")) as daemons:
        web = HttpClient(daemons("a")).start()
        daemons("b").start("--seed", web.daemon.address)
        (late := daemons("c")).faults.write_text(
            json.dumps({"late_ms": {it.address: 10 for it in daemons.all[:2]}})
        )
        late.start("--seed", web.daemon.address)
        daemons.await_links()
        with web.daemon.connect() as node:
            for policy in (*POLICIES, "manual"):
                node.create_keyspace(policy, policy)
            node.create_keyspace("sharded", shards=2, replicas=1)
        web.members = daemons.all
        yield web


@pytest.fixture
def node(web):
    with web.daemon.connect() as node:
        yield node


def run(web, *arguments, node="a"):
    return Daemons(web.daemon.home).command(*arguments, "--node", node)


def values(node, prefix, keyspace=None):
    return [record["value"] for record in node.history(prefix, keyspace=keyspace)]


def moment():
    """Return a time that lies strictly between the earlier writes and the later ones, which have a clock of 1 ms."""
    start = time.time()
    wait_until(lambda: time.time() > start + 0.01)
    return start + 0.005


@pytest.mark.parametrize("keyspace", POLICIES)
def test_every_kind_of_write_is_undone(node, keyspace):
    """Puts, batches and deletes come back. A key that a program has changed since stays, and so does a new one."""
    options = {"keyspace": keyspace, "history": True}
    old = {b"k/%04d" % number: b"old" for number in range(700)}
    node.put_many(old, **options)
    before = moment()
    node.put_many(dict.fromkeys([*old, b"k/new"], "wrong"), **options)
    node.put("k/0000", "worse", if_version=node.get("k/0000", keyspace=keyspace).version, **options)
    node.delete("k/0001", **options)
    assert node.delete_prefix("k/06", **options) == 100
    node.put("k/0002", "program", keyspace=keyspace)
    assert values(node, "k/0000", keyspace) == [b"old", b"wrong"]

    undone = moment()
    result = node.recover("k/", prefix=True, before=before, keyspace=keyspace)
    assert (len(result["recovered"]), [entry["key"] for entry in result["failed"]]) == (699, [b"k/0002"])
    now = {item.key: item.value for item in node.scan("k/", keyspace=keyspace)}
    assert now == old | {b"k/0002": b"program", b"k/new": b"wrong"}
    node.recover("k/0000", before=undone, keyspace=keyspace)
    assert node.get("k/0000", keyspace=keyspace).value == b"worse"
    assert node.erase("k/", prefix=True, keyspace=keyspace).erased > 1000
    assert values(node, "k/", keyspace) == []


@pytest.mark.parametrize("keyspace", POLICIES[1:])
def test_voters_record_the_value_that_was_replaced(web, node, keyspace):
    """A member whose replica is behind records the latest value, also for a request with an id."""
    with web.members[2].connect() as late:
        for number in range(4):
            node.put("stale", f"{number}", keyspace=keyspace)
            late.put(
                "stale",
                "x",
                keyspace=keyspace,
                history=True,
                request_id=b"%b%016d" % (keyspace.encode(), number),
            )
        late.put(
            "stale", "x", keyspace=keyspace, history=True, request_id=b"%b%016d" % (keyspace.encode(), number)
        )
        late.transact(keyspace, lambda transaction: transaction.delete("stale"), history=True)
        assert values(late, "stale", keyspace) == [b"0", b"1", b"2", b"3", b"x"]


def test_contention_fails_no_write(web):
    """Writers with history that race for one key all succeed."""

    def write(daemon):
        with daemon.connect() as node:
            return [
                node.put("hot", f"{daemon.name}{count}", keyspace="coordinated", history=True)
                for count in range(5)
            ]

    with ThreadPoolExecutor() as threads:
        assert len({version for versions in threads.map(write, web.members) for version in versions}) == 15


def test_dry_run_spares_later_changes(node):
    """`until` leaves a key alone that a person has changed after the dry run. A repeated value hides nothing."""
    node.put_many({"dry/a": "1", "dry/b": "1"})
    before = moment()
    for value in "1122":
        node.put_many({"dry/a": value, "dry/b": value}, history=True)
    plan = node.recover("dry/", prefix=True, before=before, dry_run=True)
    assert (len(plan["recovered"]), node.get("dry/a").value) == (2, b"2")
    moment()
    node.put("dry/b", "3", history=True)
    result = node.recover("dry/", prefix=True, before=before, until=plan["at_ms"] / 1000)
    assert [entry["key"] for entry in result["skipped"]] == [b"dry/b"]
    assert [node.get(key).value for key in ("dry/a", "dry/b")] == [b"1", b"3"]


def test_what_has_no_history(node):
    """A program's write leaves no record. A counter and a huge value are reported, and a TTL still ends a value."""
    node.put_many({"no/plain": "1", "no/huge": bytes(VALUE_BYTES_MAX)})
    node.put("no/plain", "2")
    node.incr("no/counter")
    node.put("no/brief", "1", ttl=60)
    items = [{"key": key, "value": "new"} for key in ("no/huge", "no/counter", "no/brief")]
    assert node.call("kv.mput", items=items, history=True)["history"] == {
        "kept": 1,
        "missed": 2,
        "evicted": 0,
    }
    brief, huge = node.history("no/")
    assert (brief["expires_in_ms"] <= 60_000, huge["value"], huge["size"]) == (True, None, VALUE_BYTES_MAX)
    node.recover("no/brief")
    assert node.get("no/brief").expires_in_ms <= 60_000
    for keyspace in ("manual", "sharded"):
        for value in "12":
            node.put("key", value, keyspace=keyspace, history=True)
        with pytest.raises(peernode.PeernodeError, match="has no history"):
            values(node, "", keyspace)
    assert list(node.conflicts()) == []


def test_rules(web, node):
    """The longest prefix decides, for programs and persons, and a key keeps only its last values."""
    assert run(web, "kv", "retain", "rule/", "30d").returncode == 0
    assert run(web, "kv", "retain", "rule/secret", "0").returncode == 0
    for number in range(HISTORY_SLOTS + 5):
        node.put("rule/a", str(number))
        node.put("rule/secret", str(number), history=True)
    assert values(node, "rule/") == [b"%d" % number for number in range(4, HISTORY_SLOTS + 4)]
    assert next(node.history("rule/"))["expires_in_ms"] > 29 * 86_400_000
    for prefix in ("rule/", "rule/secret"):
        rules = node.call("kv.retain", prefix=prefix)["rules"]
    assert rules == []


def test_commands_and_http(web, node):
    """`del` names the way to erase. HTTP and the async client see the same records."""
    node.put("cli", "secret")
    assert "peernode kv erase cli" in run(web, "del", "cli").stderr
    (record,) = json.loads(run(web, "kv", "history", "cli", "--json").stdout)
    assert (record["value"], record["change"], record["node"]) == ("secret", "deleted", "a")
    assert [run(web, "kv", "recover", "cli", node="b").returncode for _ in range(2)] == [0, 3]
    wait_until(lambda: node.get("cli"))
    assert web.ask("PUT", "/v1/kv/cli?history=1", "new").status == 200
    assert [it["value"] for it in json.loads(web.get("/v1/history?key=cli").body)["items"]] == ["secret"] * 2

    async def main():
        async with peernode.connect(web.daemon.directory / "sock") as tasks:
            await tasks.recover("cli")
            return [record["value"] async for record in tasks.history("cli")]

    assert anyio.run(main) == [b"secret", b"secret", b"new"]
    assert json.loads(web.ask("DELETE", "/v1/history?key=cli").body)["erased"] == 3
    assert run(web, "kv", "erase", "cli").returncode == 3


@pytest.mark.long
def test_history_is_bounded(daemons):
    """A delete that would not fit is refused. Overwrites drop the oldest records, also after a restart."""
    daemon, count = daemons("a").start(), HISTORY_BYTES_MAX // 200_000
    keys = [f"big/{number:03}" for number in range(count + 20)]
    with daemon.connect() as node:
        node.put_many(dict.fromkeys(keys, bytes(200_000)))
        with pytest.raises(peernode.PeernodeError, match="nothing was deleted"):
            node.delete_prefix("big/", history=True)
        for key in keys[:count]:
            node.put(key, "small", history=True)
    daemon.terminate()
    with daemon.start().connect() as node:
        for key in keys[count:]:
            counts = node.call("kv.put", key=key, value="small", history=True)["history"]
        assert counts == {"kept": 1, "missed": 0, "evicted": 1}
        assert [record["key"].decode() for record in node.history()] == keys[-count:]


@pytest.mark.long(except_for=["lww"])
@pytest.mark.parametrize("policy", POLICIES)
def test_import_is_undone_after_its_node_is_killed(daemons, tmp_path, monkeypatch, policy):
    """The operator sees the login that has overwritten 50 keys, and undoes that with one command."""
    a, b, _ = daemons.start("abc")
    keys = [f"conf/{number}" for number in range(50)]
    with a.connect() as node:
        node.create_keyspace("app", policy)
        node.put_many(dict.fromkeys(keys, "good"), keyspace="app", acks=2 if policy == "lww" else None)
        (tmp_path / "password").write_text(add_user(node, "anna", "write --keyspace app"))
    (tmp_path / "new.json").write_text(json.dumps(dict.fromkeys(keys, "bad")))
    before = f"@{moment():.3f}"
    monkeypatch.setattr(harness, "environment", lambda home: environment(home) | login)
    login = {"PEERNODE_PASSWORD_FILE": str(tmp_path / "password")}
    imported = daemons.command("kv", "import", str(tmp_path / "new.json"), "-k", "app", "--node", "a")
    login.clear()
    assert imported.returncode == 0, imported.stderr
    with b.connect() as node:
        wait_until(lambda: len(values(node, "conf/", "app")) == 50)
        a.kill()
        wait_until(lambda: b.state_of("a") == "dead")
        node.put(keys[7], "newer", keyspace="app")
        assert "anna on a" in daemons.command("kv", "history", "-k", "app", "--node", "b").stdout
        undone = daemons.command(
            "kv", "recover", "conf/", "--prefix", "--before", before, "-k", "app", "--node", "b"
        )
        assert (undone.returncode, f"left alone: {keys[7]}:" in undone.stderr) == (8, True), undone.stderr
        now = {item.key.decode(): item.value for item in node.scan(keyspace="app")}
        assert now == dict.fromkeys(keys, b"good") | {keys[7]: b"newer"}


@pytest.mark.parametrize("keyspace", [*POLICIES, "sharded"])
def test_a_scan_that_writes_sees_the_writes_of_its_token(web, node, keyspace):
    """`delete_prefix`, `recover` and `erase` on the late member find what was just written elsewhere."""
    with web.members[2].connect() as late:
        node.put("fresh/a", "1", keyspace=keyspace)
        assert late.delete_prefix("fresh/", keyspace=keyspace, after=node.token()) == 1
        if keyspace != "sharded":
            for value in "12":
                node.put("fresh/b", value, keyspace=keyspace, history=True, after=late.token())
            assert len(late.recover("fresh/b", keyspace=keyspace, after=node.token())["recovered"]) == 1
            assert node.erase("fresh/b", keyspace=keyspace, after=late.token()).erased == 2


@pytest.mark.parametrize("keyspace", ["coordinated", "primary"])
def test_voters_delete_a_prefix_exactly(web, node, keyspace):
    """Without a token, the late member finds a committed key. Concurrent calls count each key once."""

    def delete(member):
        with member.connect() as client:
            return client.delete_prefix("exact/", keyspace=keyspace)

    node.put("exact/a", "1", keyspace=keyspace)
    assert delete(web.members[2]) == 1
    node.put_many({f"exact/{number}": "1" for number in range(50)}, keyspace=keyspace)
    with ThreadPoolExecutor() as threads:
        assert sum(threads.map(delete, web.members)) == 50


def test_recover_spares_a_value_that_it_cannot_keep(node):
    """The value is too large for a record, or a rule forbids one. Only `overwrite` replaces it."""
    for key, current in (("unkept/large", bytes(VALUE_BYTES_MAX)), ("unkept/secret", b"new")):
        node.put(key, "old")
        node.put(key, current, history=True)
        node.call("kv.retain", prefix="unkept/secret", keep_ms=0 if key.endswith("secret") else None)
        assert "cannot keep" in node.recover(key)["failed"][0]["why"]
        assert node.get(key).value == current
        assert node.recover(key, overwrite=True)["recovered"]


def test_a_writer_recovers_and_erases_with_the_commands(web, node, tmp_path, monkeypatch):
    """The grant to write a prefix is enough."""
    (tmp_path / "password").write_text(add_user(node, "writer", "write --keyspace default --prefix own/"))
    login = {"PEERNODE_PASSWORD_FILE": str(tmp_path / "password")}
    monkeypatch.setattr(harness, "environment", lambda home: environment(home) | login)
    for words in ("set own/a 1", "del own/a", "kv recover own/a", "kv erase own/a"):
        assert (result := run(web, *words.split())).returncode == 0, result.stderr


def test_restore_says_what_it_could_not_keep(daemons, tmp_path):
    """The value that it overwrites is too large for a record."""
    with daemons("a").start().connect() as node:
        node.put("a", "1")
        assert daemons.command("backup", str(tmp_path / "file")).returncode == 0
        node.put("a", bytes(VALUE_BYTES_MAX))
    assert "could not be kept" in daemons.command("restore", str(tmp_path / "file"), "--overwrite").stderr
