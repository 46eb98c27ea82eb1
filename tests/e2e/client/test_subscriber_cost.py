"""The work of a write, an event or an invalidation does not grow with the number of unrelated subscribers."""

from contextlib import ExitStack

import pytest

from ...integration.frontends.raw_client import RawClient
from ..harness.daemons import daemons_in
from ..harness.patched_daemon import patched
from ..redis.resp import RespClient
from ..redis.servers import free_port

SUBSCRIBERS, REQUESTS = 250, 40

COUNT_LINES = """
import sys
from peernode.admin import status
from peernode.api.api import Api
lines = 0
def trace(frame, event, arg):
    global lines
    lines += 1
    return trace if "/peernode/" in frame.f_code.co_filename else None
def toggle(api):
    if sys._getframe(1).f_globals is vars(status):
        sys.settrace(None if sys.gettrace() else trace)
    return lines
Api.uptime_ms = property(toggle)
"""
"""A daemon patch with which each `status` call toggles counting executed lines.

The count is reported as `uptime_ms`.
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("node")) as daemons:
        port = free_port()
        yield daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=patched(COUNT_LINES)), port


def lines_per_request(client, request):
    before = client.status()["uptime_ms"]
    for _ in range(REQUESTS):
        request()
    return (client.status()["uptime_ms"] - before) / REQUESTS


def assert_cost_is_constant(client, subscribe, request):
    """Assert that unrelated subscribers barely increase the number of lines executed per request.

    With a linear search, each subscriber would add several lines.
    """
    subscribe([0])
    few = lines_per_request(client, request)
    subscribe(range(1, SUBSCRIBERS))
    assert 0 < lines_per_request(client, request) < few + 2 * SUBSCRIBERS


@pytest.mark.parametrize(
    ("method", "field", "pattern", "call"),
    [
        ("kv.watch", "prefix", b"p/%d/", ("kv.put", {"key": b"k", "value": b"v"})),
        ("event.subscribe", "pattern", b"p/%d/*", ("event.publish", {"topic": b"k", "data": b"", "acks": 0})),
        ("cache.subscribe", "pattern", b"p/%d/*", ("cache.invalidate", {"key": b"k"})),
        ("cache.subscribe", "pattern", b"p/%d/*", ("cache.invalidate", {"pattern": b"k*"})),
    ],
)
def test_subscribers_of_the_socket(node, method, field, pattern, call):
    """Watches, event subscriptions and cache subscriptions are indexed by prefix, not searched linearly."""
    with node[0].connect() as client, RawClient(node[0].directory / "sock") as subscriber:

        def subscribe(numbers):
            for number in numbers:
                options = {"changes_only": True} if method == "kv.watch" else {}
                assert subscriber.ask(method, {field: pattern % number, **options})[2] is None

        assert_cost_is_constant(client, subscribe, lambda: client.call(call[0], **call[1]))


@pytest.mark.parametrize(
    ("subscription", "command"),
    [("PSUBSCRIBE p/{}/*", "PUBLISH k v"), ("CLIENT TRACKING ON BCAST PREFIX p/{}/", "SET k v")],
)
def test_subscribers_of_redis(node, subscription, command):
    """Redis pattern subscriptions and tracked prefixes are indexed by prefix, not searched linearly."""
    with node[0].connect() as client, RespClient(node[1]) as redis, ExitStack() as stack:

        def subscribe(numbers):
            for number in numbers:
                assert (
                    stack.enter_context(RespClient(node[1]))(*subscription.format(number).split())[:1] != b"-"
                )

        assert_cost_is_constant(client, subscribe, lambda: redis(*command.split()))
