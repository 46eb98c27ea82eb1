"""Tests of a real daemon's local socket: validation, errors, back-pressure and client isolation."""

import random
import signal
import socket
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import msgpack
import pytest

from peernode import PeernodeError
from peernode.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

from ...e2e.harness.daemons import Daemon, Daemons, daemons_in
from ...e2e.harness.patched_daemon import patched
from ...waiting import wait_until
from .raw_client import RawClient, request

pytestmark = pytest.mark.fresh_interpreter

MIB = 1 << 20


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """One daemon for all tests of this module: it has to survive them all."""
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons:
        yield daemons("a").start()


@pytest.fixture(autouse=True)
def unharmed(daemon: Daemon) -> Iterator[None]:
    """Assert after each test that the shared daemon is still running and serves a new client."""
    yield
    assert daemon.process is not None
    assert daemon.process.poll() is None, daemon.log.read_text()
    with daemon.connect() as client:
        client.put("unharmed", "yes")
        assert client.get("unharmed").value == b"yes"


# Errors that leave the connection open


@pytest.mark.parametrize(
    ("method", "params", "code", "told"),
    [
        ("kv.put", {"key": "k" * (KEY_BYTES_MAX + 1), "value": ""}, "too_large", "the limit is 1024"),
        ("kv.put", {"key": "k", "value": b"v" * (VALUE_BYTES_MAX + 1)}, "too_large", "the limit is 262144"),
        ("kv.put", {"key": "", "value": "v"}, "invalid", "the key is empty"),
        ("kv.put", {"key": "k"}, "invalid", "`value`"),
        ("kv.put", {"key": 7, "value": "v"}, "invalid", "`$.key`"),
        ("kv.put", {"key": "k", "value": "v", "ttl_ms": "soon"}, "invalid", "`$.ttl_ms`"),
        ("kv.put", {"key": "k", "value": "v", "ttl_ms": 0}, "invalid", "the TTL is 0 ms"),
        ("kv.put", {"key": "k", "value": "v", "colour": "red"}, "invalid", "`colour`"),
        ("kv.put", {b"key": "k", b"value": "v"}, "invalid", "kv.put"),
        (
            "kv.put",
            [
                "k",
                "v",
                "default",
                None,
                None,
                False,
                "disk",
                0,
                1,
                None,
                None,
                None,
                None,
                None,
                None,
                False,
                "more",
            ],
            "invalid",
            "at most 16",
        ),
        ("kv.put", {"key": "k", "value": "v", "durability": "hope"}, "invalid", "`$.durability`"),
        ("kv.get", {"key": "k", "level": "galactic"}, "invalid", "level"),
        ("kv.scan", {"limit": 0}, "invalid", "`$.limit`"),
        ("kv.scan", {"after": {"a": "map"}}, "invalid", "`$.after`"),
        ("cluster.join", {"seeds": "not a list"}, "invalid", "`$.seeds`"),
        ("cluster.join", {"seeds": ["a..b:1"]}, "invalid", "is not a valid address"),
        ("ticket.create", {"uses": 0}, "invalid", "uses"),
        ("lock.acquire", {"name": "l", "ttl_ms": 99}, "invalid", "lock must be 100 to 86400000 ms, not 99"),
        ("ticket.revoke", {"id": "no hex"}, "invalid", "is not a valid ticket id"),
        ("ticket.revoke", {"id": "00"}, "not_found", "no such ticket"),
        ("kv.levitate", {}, "unknown_method", "'kv.levitate'"),
        ("", {}, "unknown_method", "''"),
    ],
)
def test_invalid_request_gets_a_specific_error(
    daemon: Daemon, method: str, params: object, code: str, told: str
) -> None:
    """An invalid request gets an error that names the problem, and the connection stays usable."""
    with RawClient(daemon.directory / "sock") as client:
        kind, number, error, result = client.ask(method, params, number=7)

        assert (kind, number, error["code"], result) == (1, 7, code, None)
        assert told in error["message"]
        assert client.ask("kv.scan", {"prefix": "nothing/"})[2:] == [None, {"items": [], "next": None}]


@pytest.mark.parametrize("params", [7, "key", None, msgpack.ExtType(1, b"")])
def test_params_that_are_neither_map_nor_list_are_refused(daemon: Daemon, params: object) -> None:
    """Parameters that are neither a map nor a list are `invalid`, and the connection stays usable."""
    with RawClient(daemon.directory / "sock") as client:
        client.send(msgpack.packb([0, 1, "kv.get", params]))

        assert client.receive()[2]["code"] == "invalid"
        assert client.ask("kv.scan", {"prefix": "nothing/"})[2] is None


def test_largest_key_and_value_are_accepted(daemon: Daemon) -> None:
    """A key and a value of the maximum size are stored and read back intact."""
    key, value = b"\xff" * KEY_BYTES_MAX, b"\0" * VALUE_BYTES_MAX
    with RawClient(daemon.directory / "sock") as client:
        assert client.ask("kv.put", {"key": key, "value": value})[2] is None
        assert client.ask("kv.get", {"key": key})[3]["value"] == value
        assert client.ask("kv.delete", {"key": key})[3]["deleted"] is True


def test_parameters_may_be_given_by_position(daemon: Daemon) -> None:
    """A list stands for the parameters in the order of the method, as in plain MessagePack-RPC."""
    with RawClient(daemon.directory / "sock") as client:
        assert client.ask("kv.put", ["by-position", "v"])[2] is None
        assert client.ask("kv.get", ["by-position"])[3]["value"] == b"v"
        assert client.ask("kv.get", [{"key": "by-position"}])[3]["value"] == b"v"


def test_strings_are_stored_as_utf8_and_returned_as_bytes(daemon: Daemon) -> None:
    """Strings are stored as their UTF-8 bytes, and values are returned as MessagePack bin."""
    with RawClient(daemon.directory / "sock") as client:
        client.ask("kv.put", {"key": "straße", "value": "größe"})

        assert client.ask("kv.get", {"key": "straße".encode()})[3]["value"] == "größe".encode()


def test_deep_nesting_is_refused(daemon: Daemon) -> None:
    """A nested list as a key is `invalid`. Nesting that is too deep to parse also closes the connection."""
    deep: object = []
    for _ in range(100):
        deep = [deep]
    with RawClient(daemon.directory / "sock") as client:
        assert client.ask("kv.get", {"key": deep})[2]["code"] == "invalid"
        client.send(b"\x94\x00\x01\xa6kv.get" + b"\x91" * 5000)

        (response,) = client.receive_all()
    assert response[2]["code"] == "invalid"


# Errors that close the connection


@pytest.mark.parametrize(
    "raw",
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="http"),
        pytest.param(b"\xc1", id="a byte that is no msgpack"),
        pytest.param(b"\xc0", id="nil"),
        pytest.param(msgpack.packb([0, 1, "kv.get"]), id="too short"),
        pytest.param(msgpack.packb([0, "one", "kv.get", []]), id="a number that is none"),
        pytest.param(msgpack.packb({"method": "kv.get"}), id="a map"),
        pytest.param(b"\x94\x00\x01\xa6kv.get\x91\x81\xc0\xc0", id="a key of a map that is nil"),
    ],
)
def test_garbage_gets_an_error_and_a_disconnect(daemon: Daemon, raw: bytes) -> None:
    """Input that is not a request gets one error with request id 0, and then the connection is closed."""
    with RawClient(daemon.directory / "sock") as client:
        client.send(raw)
        (response,) = client.receive_all()

    assert response[:2] == [1, 0]
    assert response[2]["code"] == "invalid"


@pytest.mark.parametrize(
    "raw",
    [
        pytest.param(request("kv.put", {"key": "k", "value": b"v" * MIB}), id="one value"),
        pytest.param(
            b"\x94\x00\x01\xa6kv.put\x91\xc6\xff\xff\xff\xff" + b"v" * (2 * MIB), id="a value of 4 GiB"
        ),
        pytest.param(
            b"\x94\x00\x01\xa6kv.put\xdc\x10\x00" + 16 * (b"\xc6\x00\x02\x00\x00" + b"v" * (1 << 17)),
            id="many values, never whole",
        ),
    ],
)
def test_oversized_message_gets_an_error_and_a_disconnect(daemon: Daemon, raw: bytes) -> None:
    """A message above 1 MiB, even an incomplete one, gets `too_large`, and then the connection is closed."""
    with RawClient(daemon.directory / "sock") as client:
        client.send(raw)
        (response,) = client.receive_all()

    assert response[:2] == [1, 0]
    assert response[2]["code"] == "too_large"


LONG_DRAIN = """
from peernode.frontends.socket import connection_registry
connection_registry.CLOSE_S = 60
"""


@pytest.mark.long
def test_rejected_client_can_finish_sending(daemons: Daemons) -> None:
    """The daemon drains an oversized request before it closes the connection.

    Many clients give up after a failed send and would never read the error.
    """
    patient = daemons("patient").start(prefix=patched(LONG_DRAIN))
    with RawClient(patient.directory / "sock") as client:
        client.sock.sendall(request("kv.put", {"key": "k", "value": b"v" * (8 * MIB)}))

        assert client.receive()[2]["code"] == "too_large"
        assert client.sock.recv(1) == b""


@pytest.mark.parametrize(
    ("raw", "told"),
    [
        (request("kv.mget", {"keys": ["k"] * 5000}), "5000 exceeds max_array_len(4096)"),
        (b"\xc1", "FormatError"),
    ],
)
def test_decode_error_includes_the_reason(daemon: Daemon, raw: bytes, told: str) -> None:
    """A decode error always has a reason, which distinguishes an overlong array from invalid MessagePack."""
    with RawClient(daemon.directory / "sock") as client:
        client.send(raw)
        (response,) = client.receive_all()

    assert response[2]["message"] == f"the message cannot be decoded: {told}"


def test_the_client_sends_nothing_oversized(daemon: Daemon) -> None:
    """The client rejects an oversized request itself, so the daemon does not close a shared connection."""
    with daemon.connect() as client:
        with pytest.raises(PeernodeError) as refused:
            client.put("oversized", bytes(MIB))
        assert refused.value.code == "too_large"
        assert client.get("oversized") is None


@pytest.mark.long
def test_threads_may_share_a_client(daemon: Daemon) -> None:
    """Threads that share one client each receive the responses to their own calls."""
    with daemon.connect(timeout_s=30) as client, ThreadPoolExecutor(8) as threads:

        def write_and_read(number: int) -> list[bytes]:
            keys = [f"thread/{number}/{each}" for each in range(5)]
            for key in keys:
                client.put(key, key)
            return [item.value for item in client.get_many(keys) if item]

        values = list(threads.map(write_and_read, range(40)))

    assert values == [[f"thread/{number}/{each}".encode() for each in range(5)] for number in range(40)]


def test_very_long_timeout_is_accepted(daemon: Daemon) -> None:
    """A client timeout above the kernel's maximum of 24 days acts as no timeout."""
    with daemon.connect(timeout_s=1e9) as client:
        assert client.status()["name"] == "a"


def test_truncated_request_is_ignored(daemon: Daemon) -> None:
    """A request that is truncated by the end of the stream gets no response and has no effect."""
    whole = request("kv.put", {"key": "half", "value": "v"})
    with RawClient(daemon.directory / "sock") as client:
        client.send(whole[:-1])
        client.sock.shutdown(socket.SHUT_WR)
        assert client.receive_all() == []

    with daemon.connect() as other:
        assert other.get("half") is None


def test_half_closed_client_receives_its_responses(daemon: Daemon) -> None:
    """A client that shuts down its sending side still gets all responses before the daemon closes."""
    with RawClient(daemon.directory / "sock") as client:
        client.send(request("kv.put", {"key": "last", "value": "v"}, 1) + request("api.info", number=2))
        client.sock.shutdown(socket.SHUT_WR)
        responses = client.receive_all()

    assert sorted((response[1], response[2]) for response in responses) == [(1, None), (2, None)]


def test_request_of_a_disconnected_client_is_not_started(daemon: Daemon) -> None:
    """A resumed daemon discards the request of a client that disconnected while the daemon was paused.

    The client may already have retried the request on another node.
    """
    assert daemon.process is not None
    daemon.process.send_signal(signal.SIGSTOP)
    try:
        with RawClient(daemon.directory / "sock") as client:
            client.send(request("kv.put", {"key": "late", "value": "v"}))
    finally:
        daemon.process.send_signal(signal.SIGCONT)

    with daemon.connect() as other:
        assert other.get("late") is None


@pytest.mark.long
def test_daemon_survives_mutated_requests(daemon: Daemon) -> None:
    """Randomly mutated requests cause a response or a disconnect, and never crash the daemon."""
    rng = random.Random(1)
    samples = [
        request("kv.put", {"key": "fuzz", "value": b"v" * 40, "ttl_ms": 1000}),
        request("kv.scan", {"prefix": "fuzz", "limit": 3}),
        request("ticket.create", {"ttl_ms": 5, "uses": 1, "seeds": ["127.0.0.1:1"]}),
    ]
    for _ in range(300):
        raw = bytearray(rng.choice(samples))
        for _ in range(rng.randint(1, 4)):
            raw[rng.randrange(len(raw))] = rng.randrange(256)
        with RawClient(daemon.directory / "sock") as client:
            client.send(bytes(raw))
            client.sock.shutdown(socket.SHUT_WR)
            assert all(response[0] == 1 for response in client.receive_all())


# Many clients, many requests


@pytest.mark.long
def test_backlog_holds_hundreds_of_clients(daemon: Daemon) -> None:
    """500 clients can connect while the daemon is paused, and all are served after it resumes."""
    assert daemon.process is not None
    with ExitStack() as stack:
        daemon.process.send_signal(signal.SIGSTOP)
        try:
            clients = [stack.enter_context(RawClient(daemon.directory / "sock")) for _ in range(500)]
        finally:
            daemon.process.send_signal(signal.SIGCONT)

        assert {client.ask("node.health")[2] for client in clients} == {None}


def test_responses_may_be_out_of_order(daemon: Daemon) -> None:
    """A pipelined request is answered without waiting for an earlier write to reach the disk."""
    with RawClient(daemon.directory / "sock") as client:
        client.send(request("kv.put", {"key": "slow", "value": "v"}, 1) + request("api.info", number=2))

        assert [client.receive()[1], client.receive()[1]] == [2, 1]


def test_pipelined_read_sees_the_preceding_write(daemon: Daemon) -> None:
    """A get that is pipelined after a put of the same key returns the new value."""
    with RawClient(daemon.directory / "sock") as client:
        client.send(request("kv.put", {"key": "k2", "value": "v2"}, 1) + request("kv.get", {"key": "k2"}, 2))
        responses = {response[1]: response for response in (client.receive(), client.receive())}

    assert responses[2][3]["value"] == b"v2"


@pytest.mark.long
def test_a_client_that_does_not_read_costs_bounded_memory(daemon: Daemon) -> None:
    """If a client requests 500 MiB without reading, the daemon stops reading from it and serves others."""
    with daemon.connect() as other:
        other.put("large", b"v" * VALUE_BYTES_MAX)
        before_kib = reset_peak_kib(daemon)
        with RawClient(daemon.directory / "sock", timeout_s=30) as client:
            client.send(b"".join(request("kv.get", {"key": "large"}, number) for number in range(2000)))
            for number in range(20):
                other.put("meanwhile", str(number))
            answered = sorted(client.receive()[1] for _ in range(2000))

    assert peak_kib(daemon) - before_kib < 64 * 1024
    assert answered == list(range(2000))


@pytest.mark.long
def test_reads_that_wait_for_a_write_cost_bounded_memory(daemon: Daemon) -> None:
    """When one write unblocks reads of 250 MiB, responses are built only as fast as the client reads them."""
    before_kib = reset_peak_kib(daemon)
    with RawClient(daemon.directory / "sock", timeout_s=30) as client:
        write = request("kv.put", {"key": "large", "value": b"v" * VALUE_BYTES_MAX}, 1000)
        client.send(write + b"".join(request("kv.get", {"key": "large"}, number) for number in range(1000)))
        responses = [client.receive() for _ in range(1001)]

    assert peak_kib(daemon) - before_kib < 64 * 1024
    assert sorted(number for _, number, error, _ in responses if error is None) == list(range(1001))


SLOW_DISK = """
import time
from peernode.store.journal.pipeline import CommitPipeline
commit = CommitPipeline.commit
def slowly(self, changes):
    time.sleep(0.02)
    return commit(self, changes)
CommitPipeline.commit = slowly
"""


@pytest.mark.long
def test_writes_on_a_slow_disk_cost_bounded_memory(daemons: Daemons) -> None:
    """Pipelined writes of 64 MiB are accepted only as fast as the disk stores them, and all succeed."""
    slow = daemons("slow").start(prefix=patched(SLOW_DISK))
    before_kib = reset_peak_kib(slow)
    with slow.connect(timeout_s=60) as client:
        value = b"v" * VALUE_BYTES_MAX
        responses = client.call_many([("kv.put", {"key": "large", "value": value}) for _ in range(256)])

    assert [type(response) for response in responses] == [dict] * 256
    assert peak_kib(slow) - before_kib < 40 * 1024


ONE_CLIENT_LIMIT = """
from peernode import limits
limits.CLIENTS_MAX = 1
limits.OWNER_RESERVED = 0
"""


@pytest.mark.long
def test_client_over_the_connection_limit_gets_overloaded(daemons: Daemons) -> None:
    """A client over the connection limit gets `overloaded`. A bare disconnect would look like a crash."""
    full = daemons("full").start(prefix=patched(ONE_CLIENT_LIMIT))
    with full.connect() as first, full.connect() as second:
        with pytest.raises(PeernodeError) as refused:
            second.status()
        assert (refused.value.code, refused.value.retryable) == ("overloaded", True)
        assert first.status()["name"] == "full"


def test_daemon_survives_a_disconnect_with_unread_responses(daemon: Daemon) -> None:
    """Closing with unread responses resets the connection, which does not affect other clients."""
    with daemon.connect() as other:
        other.put("large", b"v" * VALUE_BYTES_MAX)
    for _ in range(5):
        with RawClient(daemon.directory / "sock") as client:
            client.send(b"".join(request("kv.get", {"key": "large"}, number) for number in range(50)))
            client.sock.recv(1)  # wait for the first response


# The socket file


def test_socket_is_accessible_only_to_its_owner(daemon: Daemon) -> None:
    """The socket has mode 0600, and its directory has mode 0700."""
    sock = (daemon.directory / "sock").stat()

    assert (stat.S_ISSOCK(sock.st_mode), stat.S_IMODE(sock.st_mode)) == (True, 0o600)
    assert stat.S_IMODE(daemon.directory.stat().st_mode) == 0o700


@pytest.mark.long
def test_second_daemon_on_the_same_data_dir_is_refused(daemon: Daemon) -> None:
    """A second daemon on a data directory exits with an error that names it. The first keeps running."""
    second = Daemons(daemon.home).command("run", "--name", "a", "--listen", "127.0.0.1:0")

    assert second.returncode == 1
    hint = "to start a second one give it another --name"
    assert second.stderr == f"peernode: error: another daemon runs on {daemon.directory}; {hint}\n"


@pytest.mark.long
def test_a_second_daemon_on_the_same_socket_is_refused(daemon: Daemon, daemons: Daemons) -> None:
    """A daemon does not take over a socket on which another daemon is listening."""
    sock = str(daemon.directory / "sock")
    second = daemons.command("run", "--name", "b", "--listen", "127.0.0.1:0", "--socket", sock)

    assert second.returncode == 1
    assert f"another daemon is listening at {sock}" in second.stderr


@pytest.mark.long
def test_regular_file_at_the_socket_path_is_preserved(daemons: Daemons, tmp_path: Path) -> None:
    """If `--socket` names a regular file, the daemon fails to start and leaves the file intact."""
    precious = tmp_path / "precious"
    precious.write_text("data")
    refused = daemons.command("run", "--name", "a", "--listen", "127.0.0.1:0", "--socket", str(precious))

    assert refused.returncode == 1
    assert f"{precious} already exists and is not a socket" in refused.stderr
    assert precious.read_text() == "data"


@pytest.mark.long
def test_a_socket_left_by_a_killed_daemon_is_replaced(daemons: Daemons) -> None:
    """The stale socket file left by kill -9 is replaced at the next start."""
    a = daemons("a").start()
    a.kill()
    assert (a.directory / "sock").is_socket()

    a.start()
    with a.connect() as client:
        assert client.status()["name"] == "a"
    assert a.terminate() == 0
    assert not (a.directory / "sock").exists()


@pytest.mark.long
def test_a_long_path_gets_a_short_socket(tmp_path: Path) -> None:
    """If the data directory's path is too long for a socket, the socket is in another private directory."""
    with daemons_in(tmp_path / ("long" * 20)) as daemons:
        daemons.home.mkdir()
        a = daemons("a").start()
        sock = Path(a.ready.split(" socket ")[1].split()[0])

        assert len(str(sock)) <= 100
        assert stat.S_IMODE(sock.parent.stat().st_mode) == 0o700
        wait_until(lambda: daemons.command("status", "--node", "a").returncode == 0)


def reset_peak_kib(daemon: Daemon) -> int:
    """Reset the daemon's peak resident memory, and return its current resident memory in KiB."""
    Path(f"/proc/{daemon.pid}/clear_refs").write_text("5")
    return peak_kib(daemon)


def peak_kib(daemon: Daemon) -> int:
    """Return the daemon's peak resident memory since the last reset, in KiB."""
    lines = Path(f"/proc/{daemon.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))
