"""Tests reads with a session token that a real daemon may serve from its response cache."""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator

import msgpack
import pytest

from ...e2e.harness.daemons import Daemon, daemons_in
from .raw_client import RawClient, request


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons:
        yield daemons("a").start()


def test_cached_read_returns_a_token_only_if_it_has_one(daemon: Daemon) -> None:
    """A read has the same result with and without a token, whether or not its response is cached."""
    with RawClient(daemon.directory / "sock") as client:
        token = client.ask("kv.put", {"key": "cached", "value": "v"})[3]["token"]
        first, plain, cached, empty = (
            client.ask("kv.get", {"key": "cached", **more})[3]
            for more in ({"after": token}, {}, {"after": token}, {"after": ""})
        )
        assert "token" not in plain
        assert first == cached == empty == plain | {"token": token}
        assert client.ask("kv.get", {"key": "cached", "after": "?!x"})[2]["code"] == "invalid"


def test_cached_read_waits_for_the_writes_of_its_token(daemon: Daemon) -> None:
    """A cached response is not sent for a token that covers a later write."""
    with RawClient(daemon.directory / "sock") as client:
        token = client.ask("kv.put", {"key": "awaited", "value": "old"})[3]["token"]
        assert client.ask("kv.get", {"key": "awaited"})[3]["value"] == b"old"
        heads = [
            (node, run, head + 1) for node, run, head in msgpack.unpackb(urlsafe_b64decode(token)) if head
        ]
        later = urlsafe_b64encode(msgpack.packb(heads)).decode()
        client.send(request("kv.get", {"key": "awaited", "after": later}, 2))
        client.send(request("kv.put", {"key": "awaited", "value": "new"}, 3))
        results = {number: result for _, number, _, result in (client.receive(), client.receive())}
        assert results[2]["value"] == b"new"
