"""Tests a daemon's peer port against unauthenticated connections and a member that violates the protocol.

Each violation must be counted and logged under the right close reason, and reported to the peer if TLS is
established. The two honest members must be unaffected.
"""

import resource
import socket
import ssl
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from peernode.limits import HANDSHAKE_S, UNAUTHENTICATED_MAX
from peernode.protocol.errors import CloseReason
from peernode.protocol.limits import FRAME_BYTES_MAX
from peernode.protocol.membership.record import Heartbeat
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.replica import Batch
from peernode.protocol.types import node_text
from peernode.protocol.wire.frames import FrameKind, frame
from peernode.protocol.wire.hello import Close

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.hostile_peer import HostilePeer, dial
from ..harness.patched_daemon import patched
from .deadlines import IGNORES_STALLS

pytestmark = pytest.mark.fresh_interpreter

HEARTBEAT = Heartbeat(0, 1, 1, 0, b"", [], [], [], [])


class Cluster(NamedTuple):
    """The nodes under test: target `a`, its honest peer `b`, and `mallory`, a stopped member's directory."""

    a: Daemon
    b: Daemon
    mallory: Path
    outsider: Path
    """The data directory of a node of another cluster."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons:
        a = daemons("a").start(prefix=IGNORES_STALLS)
        b = daemons("b").start("--seed", a.address)
        mallory = daemons("mallory").start("--seed", a.address)
        mallory.terminate()
        assert daemons.command("init", "--name", "x", "--cluster", "other").returncode == 0
        wait_until(lambda: link_state(a, "b"))
        yield Cluster(a, b, mallory.directory, daemons.home / "other" / "x")


@pytest.fixture(autouse=True)
def unharmed(cluster: Cluster) -> Iterator[None]:
    """After each test, check that the target still runs and replicates over its original link to b."""
    before = link_state(cluster.a, "b")
    yield
    assert cluster.a.process is not None
    assert cluster.a.process.poll() is None, cluster.a.log.read_text()
    assert link_state(cluster.a, "b") == before
    with cluster.a.connect() as on_a, cluster.b.connect() as on_b:
        value = str(time.monotonic_ns())
        on_a.put("unharmed", value)
        wait_until(lambda: (item := on_b.get("unharmed")) and item.value == value.encode())


# Unauthenticated connections


def silent_reset(cluster: Cluster) -> None:
    with dial(cluster.a.address) as plain:
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def test_immediately_reset_connection_is_ignored(cluster: Cluster) -> None:
    """Connections that are reset before sending a byte, as in a port scan, do not count as rejections."""
    before = rejection_counts(cluster.a)
    for _ in range(50):
        silent_reset(cluster)
    with dial(cluster.a.address) as plain:
        plain.sendall(b"end")
        assert is_closed_by_peer(plain)  # so the earlier connections have been accepted too

    assert {**rejection_counts(cluster.a), "malformed": 0} == {**before, "malformed": 0}


@pytest.mark.parametrize("raw", [b"GET / HTTP/1.1\r\n\r\n", b"\0", b"j", b"\x15\x03\x03"])
def test_garbage_first_bytes_are_malformed(cluster: Cluster, raw: bytes) -> None:
    """A first byte that is neither a TLS handshake nor a join ends the connection at once."""
    with (
        expect_violation(cluster.a, CloseReason.MALFORMED, "neither a TLS handshake nor a join"),
        dial(cluster.a.address) as plain,
    ):
        plain.sendall(raw)
        assert is_closed_by_peer(plain)


def test_garbage_after_tls_first_byte_is_rejected(cluster: Cluster) -> None:
    """Bytes that only begin like TLS fail the handshake."""
    with (
        expect_violation(cluster.a, CloseReason.NOT_A_MEMBER, "TLS handshake"),
        dial(cluster.a.address) as plain,
    ):
        plain.sendall(b"\x16" * 400)
        assert is_closed_by_peer(plain)


def test_tls_without_certificate_is_rejected(cluster: Cluster) -> None:
    """A client that shows no certificate does not get past TLS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        expect_violation(cluster.a, CloseReason.NOT_A_MEMBER, "did not return a certificate"),
        dial(cluster.a.address) as plain,
        context.wrap_socket(plain) as secured,
    ):
        assert is_closed_by_peer(secured)


def test_old_tls_is_refused(cluster: Cluster) -> None:
    """The daemon rejects a client that supports at most TLS 1.2."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with (
        expect_violation(cluster.a, CloseReason.NOT_A_MEMBER, "TLS handshake"),
        dial(cluster.a.address) as plain,
        pytest.raises(OSError),
    ):
        context.wrap_socket(plain)


def test_certificate_of_another_cluster_is_rejected(cluster: Cluster) -> None:
    """A genuine node of another cluster does not get past TLS."""
    with (
        expect_violation(cluster.a, CloseReason.NOT_A_MEMBER, "certificate verify failed"),
        HostilePeer(cluster.outsider, cluster.a.address) as outsider,
    ):
        outsider.context.verify_mode = ssl.CERT_NONE  # leave the rejection to the daemon
        with dial(cluster.a.address) as plain, outsider.context.wrap_socket(plain) as secured:
            assert is_closed_by_peer(secured)


def test_stalled_handshake_times_out(cluster: Cluster) -> None:
    """A client that starts TLS and then sends nothing is disconnected after the handshake timeout."""
    with (
        expect_violation(cluster.a, CloseReason.TIMEOUT, "did not finish its handshake"),
        dial(cluster.a.address, timeout_s=HANDSHAKE_S + DEADLINE_S) as plain,
    ):
        plain.sendall(b"\x16\x03\x01")
        assert is_closed_by_peer(plain)


# Violations during a member's handshake


@pytest.mark.parametrize(
    ("fault", "told", "spoil"),
    [
        (
            CloseReason.TOO_LARGE,
            "4294967295",
            lambda m: m.send(struct.pack(">IB", 0xFFFFFFFF, FrameKind.HELLO)),
        ),
        (CloseReason.MALFORMED, "unknown kind 77", lambda m: m.send(struct.pack(">IB", 1, 77))),
        (CloseReason.MALFORMED, "HELLO", lambda m: m.send(frame(FrameKind.HELLO, b"\xc1"))),
        (CloseReason.MALFORMED, "during the handshake", lambda m: m.send(m.signed_frame(HEARTBEAT))),
        (
            CloseReason.WRONG_CLUSTER,
            "to cluster 0707",
            lambda m: m.send_hello(m.hello(cluster_id=b"\7" * 16)),
        ),
        (CloseReason.NOT_A_MEMBER, "different nodes", lambda m: m.send_hello(m.hello(node_id=b"\7" * 32))),
        (CloseReason.BAD_SIGNATURE, "HELLO", lambda m: m.send_hello(m.hello(), lambda _: bytes(64))),
        (
            CloseReason.BAD_TRANSCRIPT,
            "not CONFIRM",
            lambda m: (m.send_hello(m.hello()), m.send(m.signed_frame(HEARTBEAT))),
        ),
    ],
)
def test_invalid_handshake_is_closed_with_its_reason(
    cluster: Cluster, fault: CloseReason, told: str, spoil: Callable[[HostilePeer], object]
) -> None:
    """After TLS is established, the daemon sends the reason in a CLOSE frame before it disconnects."""
    with expect_violation(cluster.a, fault, told), HostilePeer(cluster.mallory, cluster.a.address) as mallory:
        mallory.connect()
        spoil(mallory)

        assert mallory.receive_close().fault == fault
        assert mallory.await_disconnect()


def test_a_handshake_without_a_common_version_names_both_ranges(cluster: Cluster) -> None:
    """With protocol versions 9 to 10 against 11 to 12, the CLOSE frame and the log name both ranges."""
    with HostilePeer(cluster.mallory, cluster.a.address) as mallory:
        theirs = f"{node_text(mallory.keys.node_id)[:8]} speaks protocol versions 11 to 12"
        with expect_violation(cluster.a, CloseReason.UNSUPPORTED_VERSION, theirs):
            a_id = mallory.connect()
            mallory.send_hello(mallory.hello(protocol_min=11, protocol_max=12))
            close = mallory.receive_close()

    ours = f"{node_text(a_id)[:8]} speaks protocol versions 9 to 10"
    assert close.fault == CloseReason.UNSUPPORTED_VERSION
    assert close.text == f"{ours}, {theirs}"
    assert close.text in cluster.a.log.read_text()


def test_daemons_without_common_version_both_log_the_mismatch(daemons: Daemons) -> None:
    """Two daemons with disjoint protocol versions each log both ranges and keep serving clients."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    b.kill()
    b.start(prefix=patched(NEWER_PROTOCOL))

    a_id, b_id = (daemon.ready.split()[2][:8] for daemon in (a, b))
    ours, theirs = f"{a_id} speaks protocol versions 9 to 10", f"{b_id} speaks protocol versions 11 to 12"
    for daemon in (a, b):
        wait_until(lambda log=daemon.log: log_has_line(log, "unsupported_version", ours, theirs))
        with daemon.connect() as client:
            assert client.put("k", daemon.name)
            assert client.status()["refused"]["unsupported_version"] >= 1
    assert a.state_of("b") != "alive"


def test_a_node_before_version_1_0_is_told_to_upgrade(cluster: Cluster) -> None:
    """The CLOSE frame and the log name the release that it needs first."""
    with (
        HostilePeer(cluster.mallory, cluster.a.address) as mallory,
        expect_violation(cluster.a, CloseReason.UNSUPPORTED_VERSION, "to peernode 1.0 first"),
    ):
        mallory.connect()
        mallory.send_hello(mallory.hello(protocol_min=1, protocol_max=8))
        close = mallory.receive_close()
    assert close.text.endswith("upgrade the older node to peernode 1.0 first")


NEWER_PROTOCOL = """
import msgspec
from peernode.daemon import serve
older = serve.config_of
serve.config_of = lambda setup: msgspec.structs.replace(older(setup), protocol_min=11, protocol_max=12)
"""


def test_incompatible_daemons_reconnect_with_backoff(daemons: Daemons) -> None:
    """A member that only sends messages of an unknown version is disconnected without a busy loop."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    b.kill()
    b.launch(prefix=patched(OTHER_VERSION))

    ranges = "this node speaks protocol versions 9 to 10, the peer said it speaks 9 to 10"
    for log in (a.log, b.log):
        wait_until(lambda log=log: log_has_line(log, "message of version 11", ranges))
    wait_until(lambda: rejection_counts(a).get("unsupported_version", 0) >= 3)
    until_s = time.monotonic() + 2
    wait_until(lambda: time.monotonic() > until_s)
    assert a.log.read_text().count("reason=unsupported_version") < 40


OTHER_VERSION = """
from peernode.protocol.wire.envelope import EnvelopeSigner
seal = EnvelopeSigner.sign
EnvelopeSigner.sign = lambda self, payload, seq, hlc, version=None: seal(self, payload, seq, hlc, version or 11)
"""


# Violations on an established link


@pytest.mark.parametrize(
    ("fault", "told", "spoil"),
    [
        (CloseReason.TOO_LARGE, "4294967295", lambda m: struct.pack(">IB", 0xFFFFFFFF, FrameKind.ENVELOPE)),
        (
            CloseReason.TOO_LARGE,
            str(FRAME_BYTES_MAX + 1),
            lambda m: struct.pack(">IB", FRAME_BYTES_MAX + 1, 1),
        ),
        (CloseReason.MALFORMED, "unknown kind 9", lambda m: struct.pack(">IB", 0, 9)),
        (CloseReason.MALFORMED, "HELLO on an established link", lambda m: frame(FrameKind.HELLO, b"")),
        (CloseReason.MALFORMED, "envelope", lambda m: frame(FrameKind.ENVELOPE, b"\xc1 no msgpack")),
        (CloseReason.MALFORMED, "envelope", lambda m: frame(FrameKind.ENVELOPE, b"\x91" * 100_000)),
        (CloseReason.MALFORMED, "envelope", lambda m: frame(FrameKind.ENVELOPE, b"\x92")),
        (
            CloseReason.MALFORMED,
            "Heartbeat",
            lambda m: m.signed_frame(HEARTBEAT, payload=msgspec.Raw(b"\x91\xa3abc")),
        ),
        (CloseReason.MALFORMED, "outside its sequence range", lambda m: m.signed_frame(batch(seq=9))),
        (CloseReason.MALFORMED, "Batch", lambda m: m.signed_frame(batch(value=b"v" * 300_000))),
        (CloseReason.BAD_SIGNATURE, "type 11", lambda m: m.signed_frame(HEARTBEAT, sign=lambda _: bytes(64))),
        (CloseReason.WRONG_CLUSTER, "0707", lambda m: m.signed_frame(HEARTBEAT, cluster_id=b"\7" * 16)),
        (CloseReason.UNKNOWN_TYPE, "type 999", lambda m: m.signed_frame(HEARTBEAT, type=999)),
        (
            CloseReason.NOT_A_MEMBER,
            "other than the peer",
            lambda m: m.signed_frame(HEARTBEAT, author=b"\7" * 32),
        ),
        (
            CloseReason.NOT_A_MEMBER,
            "has no certificate",
            lambda m: m.signed_frame(m.record("h:1", credential=[])),
        ),
        (CloseReason.BAD_SIGNATURE, "type 20", lambda m: m.signed_frame(batch(), sign=lambda _: bytes(64))),
        (CloseReason.REPLAYED, "message 1 after 1", lambda m: m.signed_frame(HEARTBEAT) * 2),
        (
            CloseReason.REPLAYED,
            "message 3 after 5",
            lambda m: m.signed_frame(HEARTBEAT, seq=5) + m.signed_frame(HEARTBEAT, seq=3),
        ),
    ],
)
def test_invalid_message_closes_the_link_with_its_reason(
    cluster: Cluster, fault: CloseReason, told: str, spoil: Callable[[HostilePeer], bytes]
) -> None:
    """A link is closed at the first protocol violation, and the peer receives the reason."""
    with expect_violation(cluster.a, fault, told), HostilePeer(cluster.mallory, cluster.a.address) as mallory:
        mallory.handshake()
        mallory.send(spoil(mallory))

        close = mallory.receive_close()
        assert close.fault == fault
        assert told in close.text
        assert mallory.await_disconnect()


def test_a_message_of_an_unknown_version_names_both_ranges(cluster: Cluster) -> None:
    """A message of a later version than its link's is rejected. CLOSE and the log name both version ranges."""
    told = (
        "received a message of version 11: this node speaks protocol versions 9 to 10, "
        "the peer said it speaks 9 to 10"
    )
    with (
        expect_violation(cluster.a, CloseReason.UNSUPPORTED_VERSION, told),
        HostilePeer(cluster.mallory, cluster.a.address) as mallory,
    ):
        mallory.handshake()
        mallory.send(mallory.signed_frame(HEARTBEAT, v=11))

        assert mallory.receive_close() == Close(CloseReason.UNSUPPORTED_VERSION, told)


def test_nothing_of_a_refused_batch_is_stored(cluster: Cluster) -> None:
    """Entries of a batch with a bad signature cannot be read on any node."""
    with HostilePeer(cluster.mallory, cluster.a.address) as mallory:
        mallory.handshake()
        mallory.send(mallory.signed_frame(batch(key=b"forged"), sign=lambda _: bytes(64)))
        assert mallory.receive_close().fault == CloseReason.BAD_SIGNATURE

    with cluster.a.connect() as on_a, cluster.b.connect() as on_b:
        assert (on_a.get("forged"), on_b.get("forged")) == (None, None)


@pytest.mark.parametrize("address", ["no address", "a..b:1", "\0:1", "x" * 70 + ":1", "host:99999", ""])
def test_a_member_may_announce_any_address(cluster: Cluster, address: str) -> None:
    """A member that advertises a malformed address becomes undialable, but does no other harm."""
    with HostilePeer(cluster.mallory, cluster.a.address) as mallory:
        mallory.handshake()
        mallory.send(mallory.signed_frame(mallory.record(address)))
        for daemon in (cluster.a, cluster.b):
            wait_until(lambda d=daemon: address_of(d, "mallory") == address)


LOW_QUOTA = """
from peernode.protocol.links import peer
peer.LINK_FRAMES_PER_S_MAX = 10
peer.LINK_FRAMES_BURST_MAX = 500
"""
"""Lowers the frame rate limit. A busy machine reads too slowly for a flood to exceed the real limit."""


def test_message_flood_closes_the_link(daemons: Daemons) -> None:
    """A member that exceeds the frame rate limit is disconnected with the reason QUOTA."""
    a = daemons("a").start(prefix=patched(LOW_QUOTA))
    member = daemons("mallory").start("--seed", a.address)
    member.terminate()
    with (
        expect_violation(a, CloseReason.QUOTA, "messages a second"),
        HostilePeer(member.directory, a.address) as mallory,
    ):
        mallory.handshake()
        # So cheap to handle that only the frame limit applies.
        known = mallory.signed_frame(mallory.record("h:1"), seq=0)
        try:
            mallory.send(known * 1000)
        except ConnectionError:
            pass
        assert mallory.receive_close().fault == CloseReason.QUOTA


# A thousand silent connections


def test_thousand_idle_connections_do_not_block_a_join(cluster: Cluster) -> None:
    """With 1,000 idle connections open, a node can join, and memory and descriptor use stay bounded."""
    raise_file_limit(3000)
    memory_kib, files = resource_usage(cluster.a)
    silent = [dial(cluster.a.address) for _ in range(1000)]
    try:
        wait_until(lambda: rejection_counts(cluster.a).get("timeout", 0) >= 1000 - UNAUTHENTICATED_MAX)
        with daemons_in(cluster.a.home) as daemons:
            c = daemons("c").start("--seed", cluster.a.address)
            for one, other in ((cluster.a, "c"), (cluster.b, "c"), (c, "a"), (c, "b")):
                wait_until(lambda d=one, name=other: d.state_of(name) == "alive")
            memory_then_kib, files_then = resource_usage(cluster.a)
            with cluster.a.connect() as on_a:
                on_a.put("in the flood", "v")
            c.terminate()
    finally:
        for plain in silent:
            plain.close()

    assert files_then - files <= UNAUTHENTICATED_MAX + 16
    assert memory_then_kib - memory_kib < 32 * 1024


# Helpers


@contextmanager
def expect_violation(daemon: Daemon, reason: CloseReason, text: str) -> Iterator[None]:
    """Assert that the block makes the daemon count `reason` exactly once, and log it with `text`."""
    before, offset = rejection_counts(daemon).get(reason.value, 0), len(daemon.log.read_text())
    yield
    wait_until(lambda: rejection_counts(daemon).get(reason.value, 0) > before)
    assert rejection_counts(daemon)[reason.value] == before + 1
    new = daemon.log.read_text()[offset:]
    lines = [line for line in new.splitlines() if f"reason={reason.value}" in line]
    assert any(text in line for line in lines), new


def rejection_counts(daemon: Daemon) -> dict[str, int]:
    with daemon.connect() as client:
        return dict(client.status()["refused"])


def link_state(daemon: Daemon, name: str) -> tuple[int, int] | None:
    """Return a member's run id and the time since which it is alive, or None if it is not connected.

    The result changes if the link to the member breaks.
    """
    with daemon.connect() as client:
        matches = [
            m for m in client.members() if m["name"] == name and m["state"] == "alive" and m["reached"]
        ]
    return (matches[0]["run"], matches[0]["since_ms"]) if matches else None


def address_of(daemon: Daemon, name: str) -> str | None:
    with daemon.connect() as client:
        return next((m["address"] for m in client.members() if m["name"] == name), None)


def log_has_line(log: Path, *words: str) -> bool:
    """Return whether a single line of the log contains all of `words`."""
    return any(all(word in line for word in words) for line in log.read_text().splitlines())


def is_closed_by_peer(sock: socket.socket) -> bool:
    """Block on the socket, and return whether the other end closes it without sending data."""
    try:
        return sock.recv(1) == b""
    except ConnectionError, ssl.SSLError:
        return True


def resource_usage(daemon: Daemon) -> tuple[int, int]:
    """Return the daemon's resident memory in KiB and its number of open files."""
    process = Path(f"/proc/{daemon.pid}")
    lines = (process / "status").read_text().splitlines()
    resident_kib = next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:"))
    return resident_kib, len(list((process / "fd").iterdir()))


def raise_file_limit(wanted: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < wanted:
        if hard < wanted:
            pytest.skip(f"{wanted} open files are needed, {hard} allowed")
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def batch(seq: int = 1, key: bytes = b"k", value: bytes = b"v") -> Batch:
    """Return a batch with one entry, as the first write of its author."""
    return Batch(1, 1, 1, [WireEntry(seq, 1, key, 1 << 16, value)])
