"""All clients and commands log in on each of their connections, and lose them when the user loses rights."""

import json
import sqlite3
import subprocess
import sys
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import anyio
import msgpack
import pytest

import peernode
from peernode.bridges.sql_keep.shared.checksum_query import statuses
from peernode.client import Client
from peernode.client.calls.requests import RpcRequest
from peernode.client.errors import NotAllowed, PeernodeError
from peernode.client.transport.channel import Channel
from tests.e2e.access.users import add_user, grant_params, login_outcome
from tests.e2e.harness.daemons import Daemon, Daemons, daemons_in, environment
from tests.e2e.harness.ordering import await_first_syncs
from tests.e2e.harness.patched_daemon import patched
from tests.e2e.sharding.deadlines import LONG_DEADLINES, PATIENT
from tests.waiting import DEADLINE_S, wait_until

APP_GRANTS = ("write --keyspace default --prefix a/", "write --locks a/")
BRIDGE_GRANTS = ("read --status", "write --keyspace bridges")
MISSES_REMOVALS = """
from peernode.protocol.access.directory import UserDirectory
from peernode.protocol.access.rows import decode_row
apply_entry = UserDirectory.apply_entry
def apply_additions(self, key, value):
    if not getattr(decode_row(value), "is_removal", False):
        apply_entry(self, key, value)
UserDirectory.apply_entry = apply_additions
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("logins")) as daemons:
        yield daemons("a").start("--require-user")


@pytest.fixture
def owner(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("PEERNODE_HOME", str(daemon.home))
    with Client(daemon.directory / "sock", timeout_s=DEADLINE_S, password=False) as client:
        yield client


def disconnect(owner: Client, name: str) -> None:
    """Close the connections of a user by removing a grant that it does not use."""
    for method in ("user.grant", "user.ungrant"):
        owner.call(method, name=name, **grant_params("write --scripts"))


@contextmanager
def started(daemon: Daemon, password: str, *words: object) -> Iterator[subprocess.Popen[bytes]]:
    file = daemon.home / f"{password[-8:]}.password"
    if not file.exists():
        file.write_text(password)
    env = environment(daemon.home) | {"PEERNODE_PASSWORD_FILE": str(file)}
    line = [sys.executable, "-P", "-m", "peernode", *map(str, words)]
    with subprocess.Popen(line, env=env, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def run(daemon: Daemon, password: str, *words: object, code: int = 0) -> bytes:
    with started(daemon, password, *words, "--timeout", "30s") as process:
        output, _ = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == code, words
    return output


@pytest.mark.parametrize("kind", ["plain", "near", "pool"])
def test_blocking_clients_log_in_on_every_connection(owner: Client, kind: str) -> None:
    """Calls, watches, registrations and locks work through a ticket that has no rights without the password."""
    ticket = owner.call("ticket.create", client=True)["ticket"]
    options = {"ticket": ticket, "password": add_user(owner, kind, *APP_GRANTS), "timeout_s": DEADLINE_S}
    client = (
        peernode.Cluster(**options)
        if kind == "pool"
        else peernode.connect_sync(**options, near=(kind == "near") << 20)
    )
    key = f"a/{kind}"
    with client, client.watch(key) as changes:
        with client.lock(key, ttl=600), client.register("a/service"):
            assert client.get("a/service") is not None
            with pytest.raises(NotAllowed, match="without the grant"):
                client.get("b")
        owner.acquire(key)
        disconnect(owner, kind)
        owner.put(key, "after")
        assert next(iter(changes)).value == b"after"
        owner.call("user.remove", name=kind)
        owner.put(key, "secret")
        with pytest.raises(NotAllowed):
            next(iter(changes))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("is_pool", [False, True])
def test_async_clients_log_in_on_every_connection(owner: Client, backend: str, is_pool: bool) -> None:
    """No connection of an async client has the rights of the socket's owner, even after a reconnect."""
    options = {"password": add_user(owner, "async", *APP_GRANTS), "timeout_s": DEADLINE_S}

    async def main() -> None:
        opened = peernode.Cluster([str(owner.path)], **options) if is_pool else peernode.connect(**options)
        async with opened as client, client.watch("a/async", changes_only=True) as changes:
            for forbidden in (client.watch("b"), client.register("b"), client.lock("b")):
                with pytest.raises(NotAllowed):
                    async with forbidden:
                        pass
            disconnect(owner, "async")
            assert (await client.call("auth.whoami"))["user"] == "async"
            await client.put("a/async", "after")
            assert (await anext(changes)).value == b"after"
            owner.call("user.remove", name="async")
            with pytest.raises(NotAllowed):
                await anext(changes)

    anyio.run(main, backend=backend)


def test_password_file_is_read_at_each_reconnect(
    owner: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A running client follows a rotation, and never falls back to the owner's rights if the file is unusable."""
    file = tmp_path / "password"
    monkeypatch.setenv("PEERNODE_PASSWORD_FILE", str(file))
    add_user(owner, "rotating")
    old, new = (owner.call("user.password", name="rotating") for _ in range(2))
    with pytest.raises(PeernodeError, match="cannot read the file"):
        peernode.connect_sync()
    file.write_text(old["password"])
    with peernode.connect_sync(timeout_s=DEADLINE_S) as client:
        owner.call("user.revoke", name="rotating", id=old["id"])
        for content, message in (
            (old["password"], "revoked"),
            ("x", "wrong"),
            ("\n", "empty"),
            ("a\nb", "one short line"),
        ):
            file.write_text(content)
            with pytest.raises(PeernodeError, match=message):
                client.put("unwritten", "v")
        file.write_bytes(f"\ufeff {new['password']}\r\n".encode())
        assert client.call("auth.whoami") == {"user": "rotating", "grants": []}
    assert owner.get("unwritten") is None


def test_ticket_without_a_user_needs_a_login(daemon: Daemon, owner: Client) -> None:
    """With --require-user, even a cached get is refused to such a ticket. A tunnel can log its clients in."""
    ticket, path = owner.call("ticket.create", client=True, uses=2)["ticket"], daemon.home / "tunnel"
    owner.put("cached", "v")
    assert owner.get("cached") is not None
    with peernode.connect_sync(ticket=ticket, timeout_s=DEADLINE_S) as client:
        for refusal in client.call_many([("kv.get", {"key": b"cached"}), ("members.list", {})]):
            assert "--require-user" in refusal.message
    with started(daemon, add_user(owner, "tunnel"), "tunnel", "--json", "--ticket", ticket, path) as tunnel:
        assert b"ready" in tunnel.stdout.readline()
        with Client(path, timeout_s=DEADLINE_S) as client:
            assert client.call("auth.whoami")["user"] == "tunnel"
        owner.call("user.remove", name="tunnel")
        with Client(path, timeout_s=DEADLINE_S) as client, pytest.raises(NotAllowed):
            client.members()


def test_commands_run_as_the_user(daemon: Daemon, owner: Client, tmp_path: Path) -> None:
    """A refusal exits with 7. Export and import need only their keys, and backup and restore need no --status."""
    app, admin = add_user(owner, "app", APP_GRANTS[0]), add_user(owner, "admin", "admin --all-keyspaces")
    owner.put("a/exported", "v")
    assert run(daemon, app, "whoami").decode() == f"app\n  {APP_GRANTS[0]}\n"
    assert json.loads(run(daemon, app, "whoami", "--json"))["grants"][0]["prefix"] == "a/"
    run(daemon, app, "get", "b", code=7)
    run(daemon, app, "kv", "export", "--prefix", "a/exp", tmp_path / "a.jsonl")
    run(daemon, app, "kv", "import", tmp_path / "a.jsonl")
    run(daemon, add_user(owner, "backup", "read --all-keyspaces"), "backup", tmp_path / "backup")
    run(daemon, add_user(owner, "tracer", APP_GRANTS[0], "admin --status"), "trace", "a/exported")
    run(daemon, admin, "restore", tmp_path / "backup")


def test_user_exports_a_prefix_as_of_one_moment(daemon: Daemon, owner: Client, tmp_path: Path) -> None:
    """The cut has only the granted keys, and the user cannot pause writers."""
    owner.create_keyspace("ledger", "coordinated")
    owner.put_many({"a/1": "mine", "b/1": "theirs"}, keyspace="ledger")
    password = add_user(owner, "auditor", "read --keyspace ledger --prefix a/")
    export = "kv", "export", "-k", "ledger", tmp_path / "ledger.jsonl", "--json"
    assert json.loads(run(daemon, password, *export, "--prefix", "a/"))["whole_keyspaces"] == ["ledger"]
    assert json.loads((tmp_path / "ledger.jsonl").read_text())["value"] == "mine"
    with daemon.connect() as client:
        client.call("auth.login", password=password)
        for params in (
            {"keyspaces": ["ledger"]},
            {"keyspaces": ["ledger"], "prefix": b"a/", "hold": True},
            {},
        ):
            with pytest.raises(NotAllowed):
                client.call("cut.open", **params)


def test_files_runs_as_a_restricted_user(daemon: Daemon, owner: Client, tmp_path: Path) -> None:
    """`files` needs only its keyspace, the keyspace `bridges` and status, and survives a closed connection."""
    owner.create_keyspace("site", "manual")
    password = add_user(owner, "files", "write --keyspace site", *BRIDGE_GRANTS)
    with started(daemon, password, "files", tmp_path, "--keyspace", "site"):
        for name in ("before", "after"):
            (tmp_path / name).write_text(name)
            wait_until(lambda key=name: owner.get(key, keyspace="site"))
            disconnect(owner, "files")
    assert not denials(daemon, "files")


def test_sql_keep_runs_as_a_restricted_user(daemon: Daemon, owner: Client, tmp_path: Path) -> None:
    """`sql keep` also needs its lock. With `admin` on its keyspace, it creates that."""
    password = add_user(owner, "keep", "admin --keyspace db", "write --locks sql/db", *BRIDGE_GRANTS)
    with closing(sqlite3.connect(tmp_path / "app.db")) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (1)")
        database.executescript("INSERT INTO t VALUES (zeroblob(17000000))")  # large enough for a base image
    with (
        started(daemon, password, "sql", "keep", tmp_path / "app.db", "--keyspace", "db"),
        peernode.connect_sync(password=password, timeout_s=DEADLINE_S) as user,
    ):
        wait_until(lambda: [(it["role"], it["equal"]) for it in statuses(user)] == [("writes", True)])
        assert user.get("base", keyspace="db", level="quorum")
    assert not denials(daemon, "keep")


def denials(daemon: Daemon, name: str) -> list[str]:
    return [it for it in daemon.log.read_text().splitlines() if "audit.denied" in it and f"user={name}" in it]


def test_waiting_write_does_not_run_after_a_removal(owner: Client) -> None:
    """A write that is waiting for its session token is dropped if its user is removed meanwhile."""
    password = add_user(owner, "waiting", *APP_GRANTS)
    heads = msgpack.unpackb(urlsafe_b64decode(owner.token()))
    ahead = urlsafe_b64encode(
        msgpack.packb([[node, run, seq + 20] for node, run, seq in heads if seq])
    ).decode()
    with Channel(owner.path, timeout_s=DEADLINE_S, password=password) as channel:
        channel.send(RpcRequest("kv.put", {"key": "a/late", "value": "v", "after": ahead}))
        channel.call(RpcRequest("auth.whoami", {}))
        owner.call("user.remove", name="waiting")
    owner.put_many({f"filler/{number}": "" for number in range(20)})
    assert owner.get("a/late", after=ahead) is None


def test_shard_checks_the_user_of_a_forwarded_request(daemons: Daemons) -> None:
    """The member that holds a shard refuses a user whose own node has missed the removal of a grant or user."""
    holder = daemons("holder").start("--tag", "data=yes", prefix=PATIENT)
    stale = daemons("stale").start("--seed", holder.address, prefix=patched(LONG_DEADLINES + MISSES_REMOVALS))
    await_first_syncs(holder, stale)
    requests: list[tuple[str, dict[str, Any]]] = [
        (method, {"keyspace": "big", **params})
        for method, params in (
            ("kv.put", {"key": "k", "value": "v"}),
            ("kv.mget", {"keys": ["k"]}),
            ("kv.scan", {}),
            ("kv.watch", {}),
        )
    ]
    with holder.connect() as owner, stale.connect() as other:
        owner.call("keyspace.create", name="big", shards=2, replicas=1, on=["data=yes"])
        password = add_user(owner, "app", "write --keyspace big")
        wait_until(lambda: login_outcome(stale, password) == "app")
        wait_until(
            lambda: (
                not isinstance(
                    other.call_many([("kv.scan", {"keyspace": "big", "after_token": owner.token()})])[0],
                    PeernodeError,
                )
            )
        )
        with Client(other.path, timeout_s=DEADLINE_S, password=password) as user:
            assert not any(isinstance(it, PeernodeError) for it in user.call_many(requests))
            for method, params in (
                ("user.ungrant", grant_params("write --keyspace big")),
                ("user.remove", {}),
            ):
                owner.call(method, name="app", wait_ms=30_000, **params)
                assert user.call("auth.whoami")["grants"]
                assert [type(it) for it in user.call_many(requests)] == [NotAllowed] * len(requests)
    wait_until(lambda: any("frontend=shard" in it for it in denials(holder, "app")))
