"""Tests of keys as HTTP resources, and of watches and events as server-sent event streams."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote

import pytest

from peernode.limits import HTTP_STREAMS_MAX

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched
from .http_client import HttpClient

pytestmark = [pytest.mark.fresh_interpreter, pytest.mark.fast]


@pytest.mark.parametrize("key", [b"a/b", "größe ?#%+".encode(), b"\xff\x00", b"..", b"end/"])
def test_a_key_is_the_same_as_for_other_clients(webs: tuple[HttpClient, HttpClient], key: bytes) -> None:
    """A key written over HTTP is immediately readable on another node with the session token.

    Its value is never served as HTML.
    """
    path, value = f"/v1/kv/{quote(key, safe='')}", b"<script>alert(1)</script>\xff"
    written = webs[0].ask("PUT", path, value, content_type="text/html")
    found = webs[1].get(f"{path}?after={written.headers['peernode-token']}")

    assert (found.body, found.headers["etag"]) == (value, f'"{written.json["version"]}"')
    assert found.headers["content-type"] == "application/octet-stream"
    assert found.headers["x-content-type-options"] == "nosniff"
    with webs[1].daemon.connect() as node:
        assert node.get(key).value == value
    assert [webs[1].ask(verb, path).status for verb in ("DELETE", "GET", "DELETE")] == [200, 404, 404]


@pytest.mark.parametrize("keyspace", ["default", "voted"])
def test_conditions_hold(web: HttpClient, keyspace: str) -> None:
    """If-Match and If-None-Match work in both default and coordinated keyspaces."""
    with web.daemon.connect() as node:
        node.create_keyspace("voted", policy="coordinated")
    path = f"/v1/kv/conditional?keyspace={keyspace}"
    assert web.ask("PUT", path, b"0", if_match="*").status == 412
    old = web.ask("PUT", path, b"1", if_none_match="*").headers["etag"]
    new = web.ask("PUT", path, b"2", if_match=f'"other", {old}').headers["etag"]

    for condition in ({"if_none_match": "*"}, {"if_match": old}, {"if_match": f"W/{new}"}, {"if_match": ""}):
        assert web.ask("PUT", path, b"3", **condition).status == 412, condition
    assert web.ask("DELETE", path, if_match=old).status == 412
    assert web.get(path, if_none_match=old).body == b"2"
    assert web.get(path, if_none_match=f"{old}, W/{new}").status == 304
    assert web.ask("DELETE", path, if_match=new).status == 200


@pytest.mark.slow
def test_no_update_is_lost_with_if_match(web: HttpClient) -> None:
    """Four clients that increment a value with If-Match, retrying on conflicts, lose no update."""
    web.ask("PUT", "/v1/kv/sum", b"0")

    def add_one() -> bool:
        found = web.get("/v1/kv/sum")
        return (
            web.ask("PUT", "/v1/kv/sum", b"%d" % (int(found.body) + 1), if_match=found.headers["etag"]).status
            == 200
        )

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: wait_until(add_one), range(40)))
    assert web.get("/v1/kv/sum").body == b"40"


def test_increment_changes_the_etag(web: HttpClient) -> None:
    """After an increment, revalidating a counter with its old ETag returns the new value."""
    with web.daemon.connect() as node:
        node.incr("hits")
        etag = web.get("/v1/kv/hits").headers["etag"]
        node.incr("hits")
    assert web.get("/v1/kv/hits", if_none_match=etag).body == b"2"


@pytest.mark.parametrize(("ttl", "seconds"), [("30", 30), ("5m", 300), ("1.5+hours", 5400)])
def test_ttl_is_parsed_as_on_the_command_line(web: HttpClient, ttl: str, seconds: int) -> None:
    """The `ttl` parameter accepts the command line's durations. A bare number means seconds."""
    web.ask("PUT", f"/v1/kv/brief?ttl={ttl}", b"")
    assert seconds - 20 < int(web.get("/v1/kv/brief").headers["peernode-expires-in-ms"]) / 1000 <= seconds


def test_pages_have_each_key_once(web: HttpClient) -> None:
    """Paging returns each key once. Values that are not UTF-8 are in base64, as in the CLI's JSON."""
    keys = [f"page/{number:02}" for number in range(25)]
    with web.daemon.connect() as node:
        node.put_many((key, b"\xff") for key in keys)
    found, after = [], ""
    while after is not None:
        page = web.get(f"/v1/kv?prefix=page/&limit=10&after={after}").json
        found, after = found + page["items"], page["next"]

    assert [(item["key"], item["value_b64"]) for item in found] == [(key, "/w==") for key in keys]


def test_connection_is_kept_alive(web: HttpClient) -> None:
    """A connection stays usable after an error response and after a response without a body."""
    with closing(HTTPConnection("127.0.0.1", web.port, timeout=DEADLINE_S)) as connection:
        connection.connect()
        sock, answers = connection.sock, []
        for verb, body in (("GET", None), ("PUT", iter([b"in ", b"chunks"])), ("HEAD", None), ("GET", None)):
            connection.request(verb, "/v1/kv/kept", body)
            answers.append((connection.getresponse().read()[-9:], connection.sock is sock))

    assert answers[2:] == [(b"", True), (b"in chunks", True)]


def test_watch_resumes_on_another_node(webs: tuple[HttpClient, HttpClient]) -> None:
    """A watch resumes on another node from Last-Event-ID, with the missed changes and no duplicates."""
    with webs[0].daemon.connect() as node:
        node.put("w/old", "1")
        with webs[0].stream("/v1/watch?prefix=w/") as stream:
            first = stream.next()
            node.put("w/live", "two\n\nlines")
            second = stream.next()
        node.delete("w/old")
        with webs[1].stream("/v1/watch?prefix=w/", last_event_id=stream.last_id) as stream:
            third = stream.next()

    assert [(kind, change["key"], change.get("value")) for kind, change in (first, second, third)] == [
        ("put", "w/old", "1"),
        ("put", "w/live", "two\n\nlines"),
        ("delete", "w/old", None),
    ]


def test_event_stream_resumes_on_another_node(webs: tuple[HttpClient, HttpClient]) -> None:
    """An event stream resumes on another node, even if the client disconnected before its first event."""
    with webs[0].daemon.connect() as node:
        node.publish("news", "before")
        with webs[0].stream("/v1/events?pattern=news") as stream:
            pass
        received = []
        for web, data in zip((*webs, webs[0]), ("one", "two", "three"), strict=True):
            node.publish("news", data)
            with web.stream("/v1/events?pattern=news", last_event_id=stream.last_id) as stream:
                received.append(stream.next()[1]["data"])

    assert received == ["one", "two", "three"]


def resident_mb(web: HttpClient) -> float:
    return int(Path(f"/proc/{web.daemon.pid}/statm").read_text().split()[1]) * 4096 / 1e6


@pytest.mark.long
@pytest.mark.slow
def test_readers_that_do_not_read_cost_no_memory(web: HttpClient) -> None:
    """100 idle streams, and 10 watches with 10 MB unread each, use little memory.

    The slow watchers still receive the final value.
    """

    def write_much(node) -> None:
        for number in range(100):
            node.put("much", f"{number:05}" * 20_000)

    with web.daemon.connect() as node, ExitStack() as streams:
        # All watchers share one buffer of recent changes.
        streams.enter_context(web.stream("/v1/watch?prefix=much"))
        write_much(node)
        before_mb = resident_mb(web)
        for _ in range(100):
            streams.enter_context(web.stream("/v1/events?pattern=nothing"))
        slow = [streams.enter_context(web.stream("/v1/watch?prefix=much")) for _ in range(10)]
        write_much(node)
        node.put("much", "last")

        assert resident_mb(web) < before_mb + 20
        for stream in slow:
            wait_until(lambda it=stream: it.next()[1]["value"] == "last")


@pytest.mark.long
def test_streams_leave_room_for_probes(daemons: Daemons) -> None:
    """Probes still work at the stream limit, and a closed stream's slot is freed without waiting for a heartbeat."""
    no_heartbeat = patched("from peernode.frontends.http import streams; streams.HTTP_HEARTBEAT_S = 3600")
    web = HttpClient(daemons("a")).start(prefix=no_heartbeat)
    with ExitStack() as streams:
        for _ in range(HTTP_STREAMS_MAX):
            streams.enter_context(web.stream("/v1/events?pattern=nothing"))
        assert (web.get("/v1/events").status, web.get("/livez").status) == (429, 200)
    wait_until(lambda: web.ask("HEAD", "/v1/events").status == 200)
