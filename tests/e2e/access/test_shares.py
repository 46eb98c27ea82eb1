"""Tests that one user or connection cannot use up what a node shares among all of them."""

from base64 import urlsafe_b64encode
from contextlib import ExitStack

import msgpack
import pytest

from peernode.client import Client
from peernode.limits import AUDIT_LINES_MAX, CLIENT_SURVEYS_MAX
from peernode.protocol.limits import REQUESTS_OUTGOING_MAX
from peernode.protocol.tokens.session import NODE_ID_BYTES

from ...integration.frontends.raw_client import RawClient, request
from ...waiting import wait_until
from ..harness.daemons import Daemon, daemons_in
from ..harness.patched_daemon import patched
from .users import add_user

POOL = 40
SPIES = f"""
import sys
from peernode import limits
limits.AUDIT_INTERVAL_S = 3600.0
from peernode.protocol import limits as core
core.SHARD_WATCHERS_MAX = core.READS_WAITING_MAX = core.PUBLISHERS_WAITING_MAX = {POOL}
from peernode.protocol.features.events import bus
from peernode.protocol.kv import reads
reads.ACKS_WAIT_MS = 3_600_000
bus.EventBus._request_ack = lambda self, _: setattr(self, "_ack_deadline_s", bus.inf)
from peernode.api import call_shares
refuse = call_shares._overloaded
call_shares._overloaded = lambda pool: spy("refusal of " + pool, refuse)(pool)
from peernode.admin.claims.member import MemberClaims
from peernode.features.sharding import sync_wait
from peernode.protocol.kv.ephemeral import EphemeralKeys
def spy(name, function):
    return lambda *args: print("spied", name, file=sys.stderr, flush=True) or function(*args)
sync_wait.wait_for_shard = spy("shard", sync_wait.wait_for_shard)
EphemeralKeys._on_disconnect = spy("expiry", EphemeralKeys._on_disconnect)
surveys = []
MemberClaims.compare = lambda _, on_compared, is_passive: spy("survey", surveys.append)(on_compared)
"""
"""Logs some calls, shrinks pools, and never ends the audit interval, a wait or a survey of `sync.status`."""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("shares")) as daemons:
        yield daemons("a").start(prefix=patched(SPIES))


@pytest.fixture
def owner(daemon):
    with daemon.connect() as client:
        yield client


def logged_in(owner: Client, name: str, *grants: str) -> RawClient:
    client = RawClient(owner.path)
    assert client.ask("auth.login", {"password": add_user(owner, name, *grants)})[2] is None
    return client


def send_many(client: RawClient, count: int, method: str, **params: object) -> None:
    client.send(b"".join(request(method, params, it) for it in range(count)))


def error_of(client: RawClient, method: str, params: object) -> str | None:
    """Make a call, skip any notifications, and return the code of its error."""
    message = client.ask(method, params)
    while message[0] != 1:
        message = client.receive()
    return message[2] and message[2]["code"]


def count_of(daemon: Daemon, name: str) -> int:
    return daemon.log.read_text().count(f"spied {name}\n")


def test_a_burst_of_denials_hides_no_other_user(daemon, owner):
    """Each user has its own lines in the audit log."""
    with logged_in(owner, "loud") as loud, logged_in(owner, "quiet") as quiet:
        for client, name in (loud, "loud"), (quiet, "quiet"):
            for number in range(2 * AUDIT_LINES_MAX):
                assert client.ask("kv.get", {"key": f"k{number}"})[2] is not None
            assert daemon.log.read_text().count(f"audit.denied user={name} ") == AUDIT_LINES_MAX


def test_an_expired_keepalive_rests_until_the_next_write(daemon, owner):
    """The timer of a silent connection fires once, and once more for a key that the connection writes later."""
    with RawClient(owner.path) as silent, RawClient(owner.path) as clock:
        silent.ask("kv.keepalive", {"within_ms": 1})
        clock.ask("kv.keepalive", {"within_ms": 500})
        wait_until(lambda: count_of(daemon, "expiry") >= 2)

        clock.ask("kv.put", {"key": "late", "value": "v", "while": "connection"})
        wait_until(lambda: owner.get("late") is None)
        assert count_of(daemon, "expiry") in (3, 4)  # a slow write wakes the timer twice


def test_concurrent_waits_share_their_requests_to_shards(daemon, owner):
    """300 calls of `sync.wait` ask each shard far fewer times, and all get a token that includes the shards."""
    owner.create_keyspace("big", shards=32, replicas=1)
    wait_until(lambda: not owner.call("sync.wait")["missing"])
    owner.call("kv.put", keyspace="big", key=b"k", value=b"v")
    token, before = owner.call("sync.wait")["token"], count_of(daemon, "shard")
    with RawClient(owner.path) as client:
        send_many(client, 300, "sync.wait")
        results = [client.receive()[3] for _ in range(300)]

    assert not any(it["missing"] for it in results) and min(len(it["token"]) for it in results) >= len(token)
    assert count_of(daemon, "shard") - before <= 32 * 150


def test_open_requests_leave_room_for_another_user(owner):
    """A user whose requests go unanswered is refused before the node's limit is reached."""
    with ExitStack() as stack:
        greedy, modest = (stack.enter_context(logged_in(owner, it, "write --topics t")) for it in "gm")
        responder = stack.enter_context(RawClient(owner.path))
        assert responder.ask("event.subscribe", {"pattern": "t", "answers": True})[2] is None
        send_many(greedy, REQUESTS_OUTGOING_MAX + 1, "event.request", topic="t", timeout_ms=600_000)
        assert greedy.receive()[2]["code"] == "overloaded"

        assert modest.ask("event.request", {"topic": "t", "timeout_ms": 1})[2] is None


def test_waiting_surveys_leave_room_for_another_user(daemon, owner):
    """However many calls of one user wait for the members, only its share of them has a place in the core."""
    with RawClient(owner.path) as flood, logged_in(owner, "other", "read --status") as other:
        send_many(flood, 3 * CLIENT_SURVEYS_MAX, "sync.status")
        flood.ask("api.info")
        assert count_of(daemon, "survey") == CLIENT_SURVEYS_MAX

        other.send(request("sync.status"))
        wait_until(lambda: count_of(daemon, "survey") == CLIENT_SURVEYS_MAX + 1)


def test_the_waiting_surveys_of_a_client_end_with_it(daemon, owner):
    """Calls that have not started are dropped, so they do not keep the user's later calls waiting."""
    before = count_of(daemon, "refusal of sync.status")
    with logged_in(owner, "gone", "read --status") as gone:
        send_many(gone, CLIENT_SURVEYS_MAX + 1, "sync.status")
        gone.ask("api.info")
    wait_until(lambda: count_of(daemon, "refusal of sync.status") > before)


def test_watches_leave_shard_watchers_for_another_user(owner):
    """A user cannot take all watchers, and gets its share back when its connection closes."""
    owner.create_keyspace("watched", shards=4, replicas=1)
    wait_until(lambda: not owner.call("sync.wait")["missing"])
    watch, grant = {"keyspace": "watched", "prefix": "", "changes_only": True}, "read --keyspace watched"
    with logged_in(owner, "few-watches", grant) as modest:
        with logged_in(owner, "many-watches", grant) as greedy:
            wait_until(lambda: error_of(greedy, "kv.watch", watch) == "overloaded")
            assert error_of(modest, "kv.watch", watch) is None
        wait_until(lambda: error_of(modest, "kv.watch", watch) is None)


def test_selected_requests_leave_memory_for_another_user(owner):
    """Requests to selected members reserve memory for their answers, of which one user gets only a share."""
    with ExitStack() as stack:
        greedy, modest = (stack.enter_context(logged_in(owner, it, "write --topics s")) for it in "xy")
        responder = stack.enter_context(RawClient(owner.path))
        assert responder.ask("event.subscribe", {"pattern": "s", "answers": True, "permits": True})[2] is None
        send_many(greedy, 257, "event.request", topic="s", all=True, timeout_ms=600_000)
        refused = greedy.receive()[3]["results"][0]
        assert refused["status"] == "not_delivered"
        greedy.send(request("api.info", number=1000))
        wait_until(lambda: greedy.receive()[1] == 1000)

        result = modest.ask("event.request", {"topic": "s", "all": True, "timeout_ms": 1})[3]["results"][0]
        assert result.get("error") != refused["error"]  # it may say that the responder is busy


@pytest.mark.parametrize("method", ["kv.get", "event.publish"])
def test_waits_for_other_members_leave_room_for_another_user(daemon, owner, method):
    """A user whose reads await a token, or whose events await an acknowledgement, is refused before others are."""
    future = urlsafe_b64encode(msgpack.packb([[bytes(NODE_ID_BYTES), 1, 1]])).decode()
    params = {"key": "k", "after": future} if method == "kv.get" else {"topic": "p", "data": ""}
    grants, name = ("read --keyspace default", "write --topics p"), method.partition(".")[0]
    with logged_in(owner, f"{name}-many", *grants) as greedy, logged_in(owner, name, *grants) as modest:
        send_many(greedy, POOL + 1, method, **params)
        assert greedy.receive()[2]["code"] == "overloaded"

        modest.send(request(method, params) + request("kv.get", {"key": "k"}, 2))
        assert modest.receive()[1] == 2
        assert modest.ask("api.info", number=3)[1] == 3
