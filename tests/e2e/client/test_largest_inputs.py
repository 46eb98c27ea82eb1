"""Runs a sample of tests/soak/largest_inputs, with the cases that once kept a node busy for seconds."""

import re
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from peernode.frontends.dispatch import METHODS
from peernode.frontends.http.routes import ROUTES
from peernode.frontends.redis.commands.table import COMMANDS
from peernode.frontends.redis.request_budget import measure_slowdown

from ...soak.largest_inputs.cases import TEXTS, Case, all_cases, call, http
from ...soak.largest_inputs.node import CALLERS, MeasuredNode
from ..access.users import add_user
from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched
from ..redis.resp import RespClient
from ..redis.servers import free_port

pytestmark = pytest.mark.fresh_interpreter

CASES = all_cases()
PAUSE_S_MAX = 0.25
"""A generous bound on CPU time, which is scaled by the speed of this machine."""
COUNT_AUTHORIZATIONS = """
from peernode.frontends import poll_loop
from peernode.frontends.redis import dispatch
calls, authorize = open(%r, "wb", buffering=0), dispatch.authorize
dispatch.authorize = lambda *request: (calls.write(b"."), authorize(*request))
poll_loop.CLIENTS_BATCH_S = 0
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeasuredNode]:
    with ExitStack() as stack:
        yield MeasuredNode(tmp_path_factory.mktemp("inputs"), stack)


def assert_short(node: MeasuredNode, case: Case, caller: str) -> bytes:
    pause, response = node.send(case, case.build(), caller)
    assert pause.loop_s < PAUSE_S_MAX or pause.loop_s < PAUSE_S_MAX * measure_slowdown(), (case.name, caller)
    return response


def test_every_request_has_cases() -> None:
    """The generator covers each method, each route, and each Redis command that takes arguments."""
    targets = {it.target for it in CASES}
    assert set(METHODS) - targets == {"cluster.leave"}
    assert {it.name for it in ROUTES} <= targets
    assert {it.name for it in COMMANDS.values() if it.arity != 1} <= targets


@pytest.mark.parametrize(
    ("pattern", "caller"),
    [
        (r"socket kv.get keyspace=marks", "guest"),
        (r"http kv.get keyspace=marks", "guest"),
        (r"socket keyspace.create name=marks", "guest"),
        (r"socket txn.commit writes=1000\*keyspace=marks", "guest"),
        (r"socket node.tags \w+=1000\*marks", "admin"),
        (r"socket cluster.join ticket=marks", "admin"),
        (r"socket ticket.create seeds=1?\*letters", "admin"),
        (r"socket message", "anonymous"),
        (r"http POST /v1/txn (objects|base64|fields)", "guest"),
        (r"http GET /livez concurrent-headers", "anonymous"),
    ],
)
def test_known_case_is_short(node: MeasuredNode, pattern: str, caller: str) -> None:
    """Texts that are slow to normalize or to parse, and messages with very many values, cause no long pause."""
    cases = [it for it in CASES if re.match(pattern, it.name)]
    assert cases
    for case in cases:
        assert_short(node, case, caller)


def test_sample_is_short(node: MeasuredNode) -> None:
    """A sample of all single requests causes no long pause, except for Redis commands with very many arguments."""
    single = [
        it for it in CASES if not re.search(r"many\*|pipelined|concurrent|shards=|\d\*plain", it.variant)
    ]
    for number, case in enumerate(single[::60]):
        assert_short(node, case, CALLERS[number % len(CALLERS)])


def test_refusal_names_the_parameter(node: MeasuredNode) -> None:
    """A name that is too long is refused with a short error, on the fast path of `kv.get` and in a query too."""
    name = TEXTS["marks"](120_000)
    on_socket = Case("socket", "kv.get", "", lambda: call("kv.get", [{"key": "k", "keyspace": name}]))
    in_query = Case("http", "kv.get", "", lambda: http("GET", "/v1/kv/k?keyspace=" + "a" * 20_000))
    for case, caller in ((on_socket, "guest"), (on_socket, "admin"), (in_query, "admin")):
        response = assert_short(node, case, caller)
        assert b"keyspace" in response
        assert len(response) < 2000


def test_many_keys_are_not_authorized_once_per_key(daemons: Daemons) -> None:
    """A command loads many indexes per slice, even if checking its grants uses up each poll iteration."""
    port, calls = free_port(), daemons.home / "calls"
    daemon = daemons("a").start("--redis", str(port), prefix=patched(COUNT_AUTHORIZATIONS % str(calls)))
    with daemon.connect() as owner, RespClient(port) as redis:
        redis("AUTH", "app", add_user(owner, "app", "read --keyspace redis"))
        assert redis("SUNION", *range(1000)) == b"*0\r\n"
    assert calls.stat().st_size < 500
