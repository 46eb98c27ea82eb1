"""Each call that needs the owner or `admin` leaves an audit line, on every frontend and without secrets."""

import json
import socket
from contextlib import suppress
from urllib.request import Request, urlopen

import pytest

import peernode
from peernode.client import PeernodeError

from ...e2e.access.users import add_user
from ...e2e.harness.daemons import daemons_in
from ...e2e.redis.servers import free_port
from ...waiting import DEADLINE_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ports():
    return {"redis": free_port(), "http": free_port()}


@pytest.fixture(scope="module")
def daemon(tmp_path_factory, ports):
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons:
        options = (f"--{name}=127.0.0.1:{port}" for name, port in ports.items())
        yield daemons("a").start(*options, "--log-level", "error")


@pytest.fixture(scope="module")
def password(daemon):
    with daemon.connect() as node:
        return add_user(node, "ops", "admin --all-keyspaces", "admin --status")


def lines_of(daemon, *parts):
    lines = (it for it in daemon.log.read_text().splitlines() if "audit.admin" in it)
    return [it for it in lines if all(part in it for part in parts)]


def test_calls_of_the_owner(daemon, password):
    """Changes are logged with their subject. Failures, ordinary calls and secrets are not."""
    key, given = (daemon.directory / "cluster.key").read_bytes(), "given-password-" * 3
    with daemon.connect() as node:
        ticket = node.call("ticket.create", uses=3)
        node.call("cluster.join", ticket=ticket["ticket"])
        node.call("user.password", name="ops", password=given)
        node.call("cluster.revoke", name="a" * 52, key=key)
        created = node.call("keyspace.create", name="orders")
        node.call("keyspace.drop", name="orders", id=created["id"])
        node.call("node.tags", set={"rack": "tag-value"})
        node.put("key", "value")
        node.status()
        with suppress(PeernodeError):
            node.call("cluster.forget", name="nosuch")
    assert lines_of(daemon, "(owner)", "frontend=socket", "uid ", "ticket.create", "uses=3", ticket["id"])
    assert lines_of(daemon, "keyspace.drop", "name=orders") and lines_of(daemon, "node.tags", "set=rack")
    assert all(lines_of(daemon, it) for it in ("cluster.join", "user.password", "cluster.revoke"))
    assert not any(lines_of(daemon, it) for it in ("kv.put", "node.status", "cluster.forget"))
    secrets = (ticket["ticket"], given, password, key.splitlines()[1].decode(), "tag-value")
    assert not any(it in daemon.log.read_text() for it in secrets)


def test_no_change_is_crowded_out_and_polling_is_summed(daemon):
    """A burst of changes has a line for each. Repeated reads have one line, whatever their parameters."""
    with daemon.connect() as node:
        for number in range(120):
            node.call("node.tags", remove=[f"burst-{number}"])
            node.call("node.log", last=number)
            node.call("event.request", topic="peernode-report", data=json.dumps({"about": "log"}))
    assert len(lines_of(daemon, "remove=burst-")) == 120
    assert len(lines_of(daemon, "(owner)", "node.log")) == len(lines_of(daemon, "report=log")) == 1


def test_http(daemon, ports, password):
    """A user's administrative call over HTTP names the user and the address."""
    url, headers = f"http://127.0.0.1:{ports['http']}/v1/rpc/", {"Authorization": f"Bearer {password}"}
    urlopen(Request(url + "keyspace.create", b'{"name": "web"}', headers), timeout=DEADLINE_S).close()
    assert lines_of(daemon, "user=ops", "frontend=http", "127.0.0.1", "keyspace.create", "name=web")


def test_redis(daemon, ports, password):
    """CONFIG is logged for `default`, for a user and inside a transaction, but not when it fails."""
    commands = (
        "CONFIG SET nosuch 1",
        "CONFIG RESETSTAT",
        f"AUTH ops {password}",
        *("MULTI", "CONFIG SET notify-keyspace-events KEA", "EXEC", "QUIT"),
    )
    with socket.create_connection(("127.0.0.1", ports["redis"]), DEADLINE_S) as client:
        client.sendall("".join(f"{it}\r\n" for it in commands).encode())
        client.makefile("rb").read()
    assert lines_of(daemon, "user=default", "frontend=redis", "config|resetstat")
    assert lines_of(daemon, "user=ops", "config|set", "notify-keyspace-events")
    assert not lines_of(daemon, "nosuch")


def test_remote_client(daemon, password, tmp_path, monkeypatch):
    """A remote client's call names its user and its credential."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    with daemon.connect() as node:
        ticket = node.call("ticket.create", user="ops")["ticket"]
    with peernode.connect_sync(ticket=ticket) as remote:
        remote.call("keyspace.create", name="remote")
    assert lines_of(daemon, "user=ops", "credential=", "frontend=ticket", "name=remote")
