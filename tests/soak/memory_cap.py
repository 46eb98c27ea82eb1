"""Many clients ask a daemon with 1 GiB of address space for large answers at once, and do not read them.

    python -m tests.soak.memory_cap [LOAD ...]

Each load runs on a new cluster of three members. The daemons must survive it, serve other clients meanwhile, keep
their links, and not suspect each other. The command prints each load's peak memory, and exits with 1 if one fails.
"""

import re
import resource
import select
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import Any

import msgpack

from peernode.client.errors import PeernodeError
from peernode.limits import HTTP_CLIENTS_MAX, HTTP_STREAMS_MAX, MESSAGE_BYTES_MAX
from peernode.protocol.limits import BATCH_ITEMS_MAX, RENDERED_VALUES_MAX, VALUE_BYTES_MAX

from ..e2e.harness.daemons import Daemons, daemons_in
from ..e2e.harness.patched_daemon import ONE_GIB, patched
from ..e2e.http.http_client import HttpClient
from ..e2e.redis import largest
from ..e2e.redis.resp import RespClient, encode
from ..e2e.redis.servers import free_port
from ..waiting import DEADLINE_S

LARGE = b"\x01" * 250_000
"""A large value whose bytes each take six bytes when escaped in JSON."""
KEYS = [b"%03d" % number for number in range(300)]
"""Enough keys that their large values do not fit in the daemon's cache together."""
CLIENTS = 1000
FAILURE_LINE = re.compile(r".*(?:member\.(?:stalled|suspect|dead)|link\.down.*is not reading|MemoryError).*")


class Cluster:
    """Three members with limited memory, and the connections to the first one. All vote on the keyspace `voted`."""

    def __init__(self, daemons: Daemons, stack: ExitStack) -> None:
        self.redis_port, self._stack = free_port(), stack
        redis = ("--redis", str(self.redis_port), "--redis-db", "0=default")
        self.web = HttpClient(daemons("a")).start(*redis, prefix=patched(ONE_GIB))
        self.a = self.web.daemon
        self.b, _ = (daemons(it).start("--seed", self.a.address, prefix=patched(ONE_GIB)) for it in "bc")
        self.daemons = daemons
        self.client = stack.enter_context(self.a.connect())
        daemons.await_links()
        self.client.create_keyspace("voted", "coordinated", voters=["a", "b", "c"])

    def fill(self, keyspace: str, count: int) -> None:
        for key in KEYS[:count]:
            self.client.call("kv.put", keyspace=keyspace, key=key, value=LARGE)

    def connect(self, count: int, port: int | None = None) -> list[socket.socket]:
        """Open connections to a port, or to the local socket."""
        opened = [
            self._stack.enter_context(socket.socket(socket.AF_INET if port else socket.AF_UNIX))
            for _ in range(count)
        ]
        for sock in opened:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            sock.connect(("127.0.0.1", port) if port else str(self.a.directory / "sock"))
            sock.settimeout(DEADLINE_S)
        return opened

    def flood(self, count: int, request: bytes, port: int | None = None) -> list[socket.socket]:
        """Send the same bytes on new connections, and wait until each has an answer to read or was closed."""
        opened = self.connect(count, port)
        for sock in opened:
            sock.sendall(request)
        await_responses(opened)
        return opened

    def check(self) -> str:
        """Assert that all members are healthy, and return a summary of the peak memory of `a` and `b`."""
        self.client.call("kv.put", keyspace="voted", key=b"small", value=b"1", acks_wait_ms=60_000)
        assert self.web.get("/v1/kv/small?keyspace=voted").body == b"1"
        with RespClient(self.redis_port) as redis:
            assert redis("PING") == b"+PONG\r\n"
        assert FAILURE_LINE.findall("".join(it.log.read_text() for it in self.daemons.all)) == []
        peaks = [
            re.findall(r"Vm(?:Peak|HWM):\s*(\d+)", Path(f"/proc/{it.pid}/status").read_text())
            for it in (self.a, self.b)
        ]
        return "; ".join(
            f"{int(virtual) >> 10} MiB virtual, {int(resident) >> 10} resident" for virtual, resident in peaks
        )


def await_responses(opened: list[socket.socket]) -> None:
    for sock in opened:
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        assert poll.poll(DEADLINE_S * 1000), "a client got no answer"


def call(method: str, **params: Any) -> bytes:
    return bytes(msgpack.packb([0, 1, method, params]))


def get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def local_reads(cluster: Cluster) -> None:
    cluster.fill("default", 2)
    cluster.flood(CLIENTS, call("kv.mget", keys=KEYS[:2]) * 20)


def reads_behind_a_write(cluster: Cluster) -> None:
    """Send many reads that wait for one write through a session token, so that all resume at once."""
    cluster.fill("default", 2)
    with cluster.b.connect() as other:
        token = other.call("kv.put", key=b"new", value=b"", durability="memory")["token"]
    cluster.flood(20, call("kv.mget", keys=KEYS[:2], after=token) * 200)


def quorum_reads(cluster: Cluster) -> None:
    cluster.fill("voted", len(KEYS))
    reads = [call("kv.mget", keyspace="voted", keys=KEYS[at : at + 2], level="quorum") for at in range(298)]
    opened = cluster.flood(8, b"".join(reads * 3))
    read_messages(opened[0], 3 * len(reads))


def transaction_checks(cluster: Cluster) -> None:
    """Send transactions whose checks all fail, so that the large current values are read from the voters."""
    cluster.fill("voted", len(KEYS))
    checks = [{"keyspace": "voted", "key": key, "absent": True} for key in KEYS]
    read_messages(cluster.flood(4, call("txn.commit", checks=checks) * 10)[0], 10)


def event_replies(cluster: Cluster) -> None:
    """Accumulate large event replies. One responder stays silent, so each request buffers the other replies."""
    (responder, silent) = cluster.connect(2)
    for sock, count in ((responder, 15), (silent, 1)):
        sock.sendall(call("event.subscribe", pattern=b"ask", answers=True) * count)
        read_messages(sock, count)
    (requester,) = cluster.connect(1)
    requester.sendall(call("event.request", topic=b"ask", timeout_ms=60_000) * 300)
    requests = [params[0]["request"] for _, _, params in read_messages(responder, 15 * 300)]
    for request in requests:
        responder.sendall(call("event.reply", request=request, data=LARGE))
    silent.close()
    await_responses([requester])


def unfinished_requests(cluster: Cluster) -> None:
    """Each client sends as much of a large request as the daemon takes, except its last byte."""
    request = call("kv.mput", items=[{"key": b"k", "value": b"x" * (MESSAGE_BYTES_MAX - 100)}])
    unsent = dict.fromkeys(cluster.connect(CLIENTS), memoryview(request)[:-1])
    for _ in range(20):
        for sock, rest in unsent.items():
            sock.setblocking(False)
            with suppress(BlockingIOError):
                unsent[sock] = rest[sock.send(rest) :]
        cluster.client.status()


def watches(cluster: Cluster) -> None:
    cluster.flood(CLIENTS, call("kv.watch") * 4)
    cluster.client.call("kv.mput", items=[{"key": key, "value": LARGE} for key in KEYS[:2]])
    cluster.fill("default", 8)


def http_pages(cluster: Cluster) -> None:
    cluster.fill("default", 2)
    cluster.flood(HTTP_CLIENTS_MAX - 10, get("/v1/kv") * 2, cluster.web.port)


def idle_http_connections(cluster: Cluster) -> None:
    """Open many HTTP connections that each read one large page and then stay idle."""
    cluster.fill("default", 2)
    for sock in cluster.connect(400, cluster.web.port):
        sock.sendall(get("/v1/kv"))
        with HTTPResponse(sock) as response:
            response.begin()
            assert len(response.read()) > len(LARGE)


def http_watches(cluster: Cluster) -> None:
    cluster.fill("default", 8)
    cluster.flood(HTTP_STREAMS_MAX, get("/v1/watch"), cluster.web.port)


def redis_replies(cluster: Cluster) -> None:
    with RespClient(cluster.redis_port) as redis:
        redis("SET", "k", LARGE)
    cluster.flood(CLIENTS, encode(("MGET", *"k" * 100)) + encode(("GET", "k")) * 40, cluster.redis_port)


def largest_collection(kind: str, width: int, cluster: Cluster) -> None:
    """Each command gets its largest request (redis/largest.py), and the other frontends read the collection too."""
    with RespClient(cluster.redis_port, 5 * DEADLINE_S) as redis:
        collection = largest.Collection(redis, kind, width)
        for number, size in enumerate(collection.sizes()):
            collection.grow(size)
            collection.read(must_be_served=number == 0)
            collection.copy(must_be_served=number == 0)
            if number == 0:
                collection.remove()
            read_as_values(cluster, [largest.KEY.encode()])
    backup = cluster.daemons.command(
        "backup", str(cluster.daemons.home / "backup"), "--node", "a", timeout_s=300
    )
    assert backup.returncode == 0, backup.stderr


def read_as_values(cluster: Cluster, keys: list[bytes]) -> None:
    """Read collections concurrently through every kind of socket and HTTP read."""
    calls = (
        call("kv.get", key=keys[0]),
        call("kv.mget", keys=(keys * BATCH_ITEMS_MAX)[:BATCH_ITEMS_MAX]),
        call("kv.members", key=keys[0]),
        call("kv.scan"),
        call("kv.watch"),
    )
    opened = [sock for request in calls for sock in cluster.flood(20, request)]
    for path in (f"/v1/kv/{keys[0].decode()}", "/v1/kv", "/v1/watch"):
        opened += cluster.flood(20, get(path), cluster.web.port)
    for sock in opened:
        sock.close()


def collections_as_values(cluster: Cluster) -> None:
    """Each set has almost as many members as fit into one value, so reading it as a value visits the most rows."""
    keys = KEYS[: RENDERED_VALUES_MAX + 4]
    with RespClient(cluster.redis_port) as redis:
        for key in keys:
            assert redis("SADD", key, *range(12_000)) == b":12000\r\n"
    assert len(cluster.client.get(KEYS[0]).value) > VALUE_BYTES_MAX // 2
    read_as_values(cluster, keys)
    opened = cluster.connect(len(keys), cluster.web.port)
    for sock, key in zip(opened, keys, strict=True):
        sock.sendall(get(f"/v1/kv/{key.decode()}"))
    await_responses(opened)


def concurrent_collection_commands(cluster: Cluster) -> None:
    """Many clients copy the largest hash at once, and then many ask for all of it."""
    with RespClient(cluster.redis_port) as redis:
        collection = largest.Collection(redis, "hash", largest.WIDTHS["long"])
        collection.grow(collection.sizes()[0])
    copiers = cluster.connect(largest.REPEATS, cluster.redis_port)
    for number, sock in enumerate(copiers):
        sock.sendall(encode(("COPY", largest.KEY, number)))
    await_responses(copiers)
    cluster.flood(100, encode(("HGETALL", largest.KEY)) * 3, cluster.redis_port)


def all_frontends(cluster: Cluster) -> None:
    for load in (local_reads, redis_replies, http_pages):
        load(cluster)


def read_messages(sock: socket.socket, count: int) -> list[Any]:
    """Read `count` messages from `sock`, and return the notifications among them."""
    unpacker, notifications = msgpack.Unpacker(), []
    while count > 0:
        chunk = sock.recv(1 << 20)
        assert chunk, "the daemon closed the connection"
        unpacker.feed(chunk)
        for message in unpacker:
            count -= 1
            notifications += [message] * (message[0] == 2)
    return notifications


LOADS: dict[str, Callable[[Cluster], None]] = {
    load.__name__: load
    for load in (
        *(
            local_reads,
            reads_behind_a_write,
            quorum_reads,
            transaction_checks,
            event_replies,
            unfinished_requests,
        ),
        *(watches, http_pages, idle_http_connections, http_watches, redis_replies, all_frontends),
        *(collections_as_values, concurrent_collection_commands),
    )
} | {
    f"{name}_{kind}": partial(largest_collection, kind, width)
    for name, width in largest.WIDTHS.items()
    for kind in largest.COMMANDS
}


@contextmanager
def many_files() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(before[0], 8 * CLIENTS), before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def run(daemons: Daemons, load: str) -> str:
    """Run one load, and return the peak memory of all members."""
    with many_files(), ExitStack() as stack:
        cluster = Cluster(daemons, stack)
        LOADS[load](cluster)
        return cluster.check()


def main() -> int:
    failures = 0
    for load in sys.argv[1:] or LOADS:
        with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
            try:
                print(f"{load}: {run(daemons, load)}", flush=True)
            except (AssertionError, EOFError, OSError, HTTPException, PeernodeError) as error:
                failures += 1
                failure_lines = [
                    line for it in daemons.all for line in FAILURE_LINE.findall(it.log.read_text())
                ]
                print(f"{load}: FAILED: {error!r:.1000}", *failure_lines[:4], sep="\n  ", flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
