"""Tests of the local socket's components and of API helpers, without a daemon."""

import io
import select
import socket
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Annotated, Any, cast

import msgpack
import msgspec
import pytest
import trio
import trio.testing

from peernode.admin.members import change_view
from peernode.api.api import Api
from peernode.api.data.kv import KvGet, KvMget, KvMput, KvPut, MputItem
from peernode.api.data.ttl_cache_methods import CACHE_SUBSCRIBERS
from peernode.api.display_names import name_of
from peernode.api.lost_voters import find_voter_losses
from peernode.api.rpc_types import NoParams, Params
from peernode.api.subscriptions import Subscription
from peernode.features.blobs.methods import BlobPut
from peernode.features.events.methods import EventSubscribe
from peernode.features.events.positions import ResumePosition
from peernode.features.locks.methods import ensure_keyspace
from peernode.features.locks.waiting import LockAcquire
from peernode.frontends.dispatch import METHODS, MethodHandler, Responder
from peernode.frontends.params import parse_params
from peernode.frontends.socket.connection import SocketConnection
from peernode.frontends.socket.server import SocketServer
from peernode.limits import CLIENTS_BYTES_MAX, RECEIVE_BYTES_MAX
from peernode.method_table import METHOD_TABLE
from peernode.protocol.commit.lock_record import decode_lock
from peernode.protocol.core.effects import MemberChanged
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace
from peernode.protocol.membership.forget_messages import Forgotten
from peernode.system.epoll import HANG_UP, READ, WRITE, SelectorPoller

from ...unit.fixtures.node import Peer, Rig, effects_of
from ...waiting import DEADLINE_S
from .idle_api import idle_api
from .raw_client import request


@pytest.mark.parametrize("text", ["abcd", "YWJj", "", "straße"])
def test_strings_are_not_decoded_as_base64(text: str) -> None:
    """A string parameter is converted to its UTF-8 bytes, even if it looks like base64."""
    raw = text.encode()

    assert parse_params(KvGet, [{"key": text}]).key == raw
    assert parse_params(KvMget, {"keys": [text]}).keys == [raw]
    assert parse_params(KvMput, [[{"key": text, "value": text}]]).items == [MputItem(raw, raw)]


@pytest.mark.parametrize("junk", [b"", b"7", b'{"holder":"\xff"}', b'{"x":' + b"[" * 100_000], ids=len)
def test_malformed_lock_value_decodes_to_none(junk: bytes) -> None:
    """A malformed lock value cannot crash the daemon. Any client can write one to the `locks` keyspace."""
    assert decode_lock(junk) is None


def test_lock_keyspace_is_not_created_before_the_first_sync() -> None:
    """A joining node does not create the `locks` keyspace until it has reached a peer and caught up.

    The keyspace may already exist, and a second definition would invalidate all locks.
    """
    rig, b = Rig(), Peer("b")
    results: list[Any] = []
    store = SimpleNamespace(queries=rig.node.queries.root_store)
    parts = {"node": rig.node.queries, "store": store, "dispatch": results.append, "now": lambda: rig.now}
    api = cast(Api, SimpleNamespace(**parts))

    rig.start("b:1")
    ensure_keyspace(api, lambda: None, results.append)
    rig.join(b, "b:1")
    ensure_keyspace(api, lambda: None, results.append)
    rig.finish_first_sync(b)
    ensure_keyspace(api, lambda: None, results.append)

    assert [type(one) for one in results] == [RequestError, RequestError, CreateKeyspace]


def test_a_float_without_a_fraction_is_an_integer() -> None:
    """Whole floats are accepted as integers. By default msgpackr sends long TTLs and run ids as floats."""
    ninety_days, run = 90 * 86_400_000, 1_700_000_000_000

    assert (
        parse_params(KvPut, [{"key": "k", "value": "v", "ttl_ms": float(ninety_days)}]).ttl_ms == ninety_days
    )
    assert parse_params(EventSubscribe, ["*", None, [["a", float(run), 1]]]).resume == [("a", run, 1)]
    with pytest.raises(msgspec.ValidationError):
        parse_params(KvPut, [{"key": "k", "value": "v", "ttl_ms": 0.5}])


def test_nil_parameter_is_treated_as_omitted() -> None:
    """A nil parameter counts as omitted, because clients in typed languages send every field."""
    assert parse_params(LockAcquire, [{"name": "l", "ttl_ms": None}]) == parse_params(
        LockAcquire, [{"name": "l"}]
    )
    assert parse_params(KvPut, ["k", "v", None, None]) == parse_params(KvPut, ["k", "v"])
    with pytest.raises(msgspec.ValidationError, match="missing required field `value`"):
        parse_params(KvPut, {"key": "k", "value": None})


# Readiness


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        yield ours, theirs


@pytest.mark.parametrize(
    "open_readiness", [SelectorPoller, *([select.epoll] if hasattr(select, "epoll") else [])]
)
def test_fallback_poller_behaves_like_epoll(
    open_readiness: type, pair: tuple[socket.socket, socket.socket]
) -> None:
    """The portable replacement for epoll reports the same readiness events as epoll."""
    ours, theirs = pair
    number = ours.fileno()
    readiness = open_readiness()
    readiness.register(number, READ)
    results = [readiness.poll(0)]
    theirs.send(b"x")
    results.append(readiness.poll(0))
    readiness.modify(number, READ | WRITE)
    results.append(readiness.poll(0))
    readiness.modify(number, WRITE)
    results.append(readiness.poll(0))
    readiness.unregister(number)
    results.append(readiness.poll(0))
    readiness.close()

    assert results == [[], [(number, READ)], [(number, READ | WRITE)], [(number, WRITE)], []]


# Clients


def test_a_client_takes_little_memory(pair: tuple[socket.socket, socket.socket]) -> None:
    """A client connection uses little daemon memory. A thousand mostly idle ones may stay open for weeks."""
    unused: Any = None
    api = idle_api()
    clients = SocketServer(unused, api, unused, unused)
    tracemalloc.start()
    client = SocketConnection(pair[0], clients.registry)
    allocated_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    client.close()

    assert allocated_bytes < 2 * RECEIVE_BYTES_MAX


# Subscribers


@pytest.fixture
async def subscribed(
    pair: tuple[socket.socket, socket.socket], nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[SocketServer, SocketConnection, Subscription]]:
    """Yield a server, a client connection and its confirmed cache subscription.

    The poll loop's time budget is zero, so each iteration handles only one request.
    """
    monkeypatch.setattr("peernode.frontends.poll_loop.CLIENTS_BATCH_S", 0)
    ours, theirs = pair
    theirs.settimeout(DEADLINE_S)
    api = idle_api()
    unused: Any = None
    clients = SocketServer(unused, api, unused, unused)
    nursery.start_soon(clients.resume_paused)
    client = SocketConnection(ours, clients.registry)
    theirs.send(request("cache.subscribe"))
    client.on_ready(READ)
    await trio.testing.wait_all_tasks_blocked()
    assert len(receive_messages(theirs)) == 1
    subscriptions = CACHE_SUBSCRIBERS.get(api).cache_subscriptions
    (subscription,) = subscriptions
    yield clients, client, subscription
    client.close()
    assert not subscriptions


def receive_messages(sock: socket.socket) -> list[Any]:
    """Return the messages that have arrived on `sock`, without their message type field."""
    return [message[1:] for message in msgpack.Unpacker(io.BytesIO(sock.recv(10_000)))]


@pytest.mark.trio
async def test_client_with_many_requests_yields_to_others(
    subscribed: tuple[SocketServer, SocketConnection, Subscription], pair: tuple[socket.socket, socket.socket]
) -> None:
    """Requests that exceed the time budget of one poll iteration are handled in later iterations."""
    clients, client, _ = subscribed
    pair[1].send(request("cache.subscribe") * 5)
    client.on_ready(READ)
    clients.flush()
    assert len(receive_messages(pair[1])) == 1
    await trio.testing.wait_all_tasks_blocked()
    assert len(receive_messages(pair[1])) == 4


@pytest.mark.trio
async def test_subscriber_with_a_backlog_yields_to_others(
    subscribed: tuple[SocketServer, SocketConnection, Subscription],
) -> None:
    """A subscriber's output is refilled only once per poll iteration, however fast the subscriber reads."""
    clients, client, subscription = subscribed
    results: list[int] = []

    def tell_next() -> None:
        results.append(len(results))
        subscription.try_notify("next", number=len(results))

    subscription.on_drained = tell_next
    subscription.try_notify("first")
    clients.flush()
    assert len(results) == 1
    client.on_ready(WRITE)
    clients.flush()
    assert len(results) == 2


@pytest.mark.trio
async def test_disconnected_subscriber_gets_no_more_notifications(
    subscribed: tuple[SocketServer, SocketConnection, Subscription], pair: tuple[socket.socket, socket.socket]
) -> None:
    """The pending notifications of a subscriber that has disconnected are not generated."""
    clients, _, subscription = subscribed
    results: list[bool] = []
    subscription.on_drained = lambda: results.append(len(results) < 10 and subscription.try_notify("next"))
    pair[1].close()
    subscription.try_notify("first")
    clients.flush()
    assert not results


def add_method_later(monkeypatch: pytest.MonkeyPatch, calls: list[Responder]) -> None:
    """Add the method `later`, which leaves its answer to the test."""
    monkeypatch.setitem(METHODS, "later", MethodHandler(NoParams, lambda _, __, answer: calls.append(answer)))
    monkeypatch.setitem(METHOD_TABLE, "later", METHOD_TABLE["api.info"])


@pytest.mark.trio
@pytest.mark.parametrize("events", [READ, READ | HANG_UP])
async def test_disconnected_client_is_closed_after_its_requests_finish(
    subscribed: tuple[SocketServer, SocketConnection, Subscription],
    pair: tuple[socket.socket, socket.socket],
    monkeypatch: pytest.MonkeyPatch,
    events: int,
) -> None:
    """The daemon keeps a disconnected client's socket open until its in-flight requests have completed."""
    answers: list[Responder] = []
    add_method_later(monkeypatch, answers)
    clients, client, subscription = subscribed
    ours, theirs = pair
    theirs.send(request("later"))
    client.on_ready(READ)
    theirs.close()
    subscription.try_notify("news")
    clients.flush()
    await trio.testing.wait_all_tasks_blocked()
    client.on_ready(events)
    assert ours.fileno() > 0
    (answer,) = answers
    answer({})
    clients.flush()
    assert ours.fileno() < 0


@pytest.mark.trio
@pytest.mark.skipif(not hasattr(select, "epoll"), reason="this system does not tell who has hung up")
async def test_queued_requests_are_dropped_on_disconnect(
    subscribed: tuple[SocketServer, SocketConnection, Subscription],
    pair: tuple[socket.socket, socket.socket],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Queued requests are not started after the client disconnects: it may have retried on another node."""
    begun: list[Responder] = []
    add_method_later(monkeypatch, begun)
    _, client, _ = subscribed
    pair[1].send(request("later") * 3)
    client.on_ready(READ)
    pair[1].close()
    await trio.testing.wait_all_tasks_blocked()
    assert len(begun) == 1


@pytest.mark.trio
async def test_fast_subscriber_is_notified_despite_the_global_buffer_limit(
    subscribed: tuple[SocketServer, SocketConnection, Subscription], pair: tuple[socket.socket, socket.socket]
) -> None:
    """A subscriber with no unread output is notified even if other clients have filled the shared buffer."""
    clients, _, subscription = subscribed
    clients.registry.adjust_held_bytes(CLIENTS_BYTES_MAX)
    subscription.notify("first")
    subscription.notify("second")
    clients.flush()
    assert receive_messages(pair[1]) == [["first", [{"subscription": 1}]]]
    clients.flush()
    assert receive_messages(pair[1]) == [["lagged", [{"subscription": 1, "lost": 1}]]]


def test_change_names_a_member_forgotten_in_the_same_turn() -> None:
    """A membership change names a member that was added and forgotten in the same batch of messages.

    A node that returns after an absence receives both messages together.
    """
    rig, peer, gone = Rig().start(), Peer("b"), Peer("c")
    rig.join(peer)
    forgotten = peer.envelope(Forgotten([(gone.node_id, gone.run, 1)]))
    effects = rig.receive(peer, gone.signed_record(1, left=True), forgotten)
    (change,) = [effect for effect in effects_of(effects, MemberChanged) if effect.node == gone.node_id]
    api = cast(Api, SimpleNamespace(node=rig.node.queries, now=lambda: rig.now))
    assert change_view(api, change)["name"] == "c"


def test_forgotten_member_keeps_its_name() -> None:
    """A forgotten member's name still resolves, so a subscriber that resumes days later gets no duplicates."""
    rig, peer, gone = Rig().start(), Peer("b"), Peer("c")
    rig.join(peer)
    rig.receive(peer, gone.signed_record(left=True), peer.envelope(Forgotten([(gone.node_id, gone.run, 0)])))
    assert gone.node_id in rig.node.components.membership.table.forgotten
    api = cast(Api, SimpleNamespace(node=rig.node.queries))
    assert name_of(api, gone.node_id) == "c"
    assert ResumePosition(api, [("c", gone.run, 7)]).received(gone.node_id) == {gone.run: 7}


@pytest.mark.parametrize("is_listed_by_id", [False, True])
def test_position_matches_a_publisher_before_and_after_its_name_is_known(is_listed_by_id: bool) -> None:
    """In a large cluster, a publisher's events can reach either of the client's nodes before its member record."""
    rig, peer = Rig().start(), Peer("b")
    api = cast(Api, SimpleNamespace(node=rig.node.queries))
    origin = name_of(api, peer.node_id) if is_listed_by_id else "b"
    position = ResumePosition(api, [(origin, peer.run, 7), ("c", peer.run + 1, 9)])
    assert position.received(peer.node_id)[peer.run] == 7
    rig.join(peer)
    assert position.received(peer.node_id) == {peer.run: 7}


@pytest.mark.parametrize("change", [{"store_id": b"another store...."[:16]}, {"left": True}, {}])
def test_lost_voter_is_a_health_finding(change: dict[str, object]) -> None:
    """A voter that has lost its store, has left or was forgotten is reported as a health problem.

    The remaining voters still form a quorum, so the loss would go unnoticed until another one fails.
    """
    rig, b, c = Rig().start(), Peer("b"), Peer("c")
    for peer in (b, c):
        rig.join(peer)
    rig.finish_first_sync(b)
    rig.handle(CreateKeyspace(None, "bank", "coordinated", ("me", "b", "c")))
    rig.commit()
    api = cast(Api, SimpleNamespace(node=rig.node.queries, now=lambda: rig.now))

    rig.receive(c, c.signed_record(1, **change))
    expected = ["c cannot vote on the keyspace bank"] if change else []
    assert [it.message for it in find_voter_losses(api)] == expected

    rig.drop_link(c)
    rig.receive(b, b.envelope(Forgotten([(c.node_id, c.run, 1)])))
    assert [it.message for it in find_voter_losses(api)] == ["c cannot vote on the keyspace bank"]


ShortBytes = Annotated[bytes, msgspec.Meta(max_length=8)]


class WrappedBytes(Params, frozen=True):
    optional: ShortBytes | None = None
    listed: Annotated[list[ShortBytes], msgspec.Meta(max_length=8)] | None = None
    nested: tuple[BlobPut, ...] = ()


def test_text_is_never_decoded_as_base64() -> None:
    """Text in a bytes field is UTF-8, also if the field is annotated, optional or nested."""
    put = {"handle": 1, "data": "abcd"}
    assert parse_params(BlobPut, put).data == b"abcd"
    parsed = parse_params(WrappedBytes, {"optional": "abcd", "listed": ["abcd"], "nested": [put]})
    assert parsed == WrappedBytes(b"abcd", [b"abcd"], (BlobPut(1, b"abcd"),))
