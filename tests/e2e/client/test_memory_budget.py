"""The clients of all ports share one memory budget, and the one that holds most gives way."""

import socket
import tracemalloc
from contextlib import ExitStack, suppress
from os import urandom

import pytest

from peernode.client.blobs import BlobRef
from peernode.frontends.socket.rpc import RpcMessageParser

from ...integration.frontends.raw_client import RawClient, request
from ...waiting import wait_until
from ..access.users import add_user
from ..harness.daemons import daemons_in
from ..harness.patched_daemon import patched
from ..redis.resp import RespClient, encode
from ..redis.servers import free_port

BUDGET_BYTES = 8 << 20
SMALL_BUDGET = f"""from peernode import limits
limits.CLIENT_MEMORY_BYTES_MAX, limits.CLIENT_MEMORY_STEP_BYTES = {BUDGET_BYTES}, {BUDGET_BYTES // 16}
"""
NAME = b"x" * 900


def many(count, build):
    return b"".join(map(build, range(count)))


HOARDS = {
    "socket": {
        "subscriptions": many(250, lambda _: request("event.subscribe", {"pattern": NAME})),
        "watches": many(250, lambda _: request("kv.watch", {"prefix": NAME})),
        "pins": many(1000, lambda _: request("blob.pin", {"ref": BlobRef(urandom(32), 1).packed})),
        "waiting requests": many(
            1000, lambda _: request("blob.state", {"ref": BlobRef(NAME[:32], 1).packed, "wait_ms": 10_000})
        ),
        "unread responses": many(20, lambda _: request("kv.get", {"key": "large"})),
        "incomplete request": request("kv.put", {"key": "a", "value": bytes(900_000)})[:-1],
    },
    "redis": {
        "subscriptions": encode(["SUBSCRIBE", *(b"%d%b" % (it, NAME[:200]) for it in range(2000))]),
        "transaction": encode(["MULTI"]) + encode(["SET", "a", bytes(200_000)]) * 10,
        "prefixes": encode(
            [
                "CLIENT",
                "TRACKING",
                "ON",
                "BCAST",
                *(word for it in range(300) for word in ("PREFIX", b"%d:%b" % (it, NAME))),
            ]
        ),
        "unread replies": encode(["GET", "large"]) * 100,
    },
    "http": {
        "incomplete request": b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 250000\r\n%b\r\n"
    },
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("budget")) as daemons:
        ports = {"redis": free_port(), "http": free_port()}
        options = (word for name, port in ports.items() for word in (f"--{name}", f"127.0.0.1:{port}"))
        daemon = daemons("a").start(*options, prefix=patched(SMALL_BUDGET))
        with daemon.connect() as owner, RespClient(ports["redis"]) as redis:
            owner.put("large", bytes(250_000))
            redis("SET", "large", bytes(250_000))
            yield daemon, ports, owner, redis


@pytest.mark.parametrize(("port", "kind"), [(port, kind) for port in HOARDS for kind in HOARDS[port]])
def test_client_that_holds_most_is_disconnected(node, port, kind):
    """However a user ties up memory, `health` names that user, and the connections of others stay."""
    daemon, ports, owner, redis = node
    user = f"{port}-{kind.replace(' ', '-')}"
    password = add_user(owner, user, "write --all-keyspaces", "write --topics ''")
    with ExitStack() as stack:
        for _ in range(40):
            if port == "socket":
                client = stack.enter_context(RawClient(daemon.directory / "sock"))
                client.ask("auth.login", {"password": password})
            else:
                client = stack.enter_context(RespClient(ports[port]))
                client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                assert port == "http" or client("AUTH", user, password) == b"+OK\r\n"
            hoard = HOARDS[port][kind]
            with suppress(ConnectionError):
                client.sock.sendall(
                    hoard % f"Authorization: Bearer {password}\r\n".encode() if port == "http" else hoard
                )
            if f"the user {user}," in str(owner.call("node.health")):
                break
        wait_until(lambda: f"the user {user}," in str(owner.call("node.health")), what="the user in health")
    assert redis("PING") == b"+PONG\r\n"


@pytest.mark.fast
@pytest.mark.parametrize("step", [1000, 60_000])
def test_incomplete_request_takes_about_its_own_size(step):
    """32,000 empty maps are not decoded before their request is complete, and none is lost then."""
    params = [*[[{}] * 4000] * 8, *[bytes(1000)] * 300]
    data = request("a") + request("b", params) + request("c")
    parser, messages = RpcMessageParser(), []

    def feed(part):
        for at in range(0, len(part), step):
            parser.feed(part[at : at + step])
            messages.extend(it[0] for it in iter(parser.next, None))

    tracemalloc.start()
    try:
        feed(data[:-100])
        assert tracemalloc.get_traced_memory()[0] < 4 * len(data)
    finally:
        tracemalloc.stop()
    feed(data[-100:])
    assert [it[2] for it in messages] == ["a", "b", "c"] and messages[1][3] == params
