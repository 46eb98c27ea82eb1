"""Conditional and partial requests, as RFC 9110 specifies them."""

from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime

import pytest

from ...waiting import wait_until
from ..harness.daemons import cut
from .http_client import HttpClient

PAST, FUTURE = "Sun, 06 Nov 1994 08:49:37 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"

CASES = [
    # The headers, in which TAG stands for the current ETag, and the status of a read and of a write.
    ({"if_match": "TAG"}, 200, 200),
    ({"if_match": '"a,b" , ,TAG'}, 200, 200),
    ({"if_match": "*"}, 200, 200),
    ({"if_match": '"*"'}, 412, 412),
    ({"if_match": '"other"'}, 412, 412),
    ({"if_match": "W/TAG"}, 412, 412),
    ({"if_none_match": "*"}, 304, 412),
    ({"if_none_match": '"other", W/TAG'}, 304, 412),
    ({"if_none_match": '"other"'}, 200, 200),
    ({"if_none_match": '"*"'}, 200, 200),
    ({"if_none_match": '"a,*,b"'}, 200, 200),
    ({"if_match": '"other"', "if_none_match": "TAG"}, 412, 412),
    ({"if_match": "TAG", "if_none_match": "TAG"}, 304, 412),
    ({"if_unmodified_since": PAST}, 412, 412),
    ({"if_unmodified_since": "Sunday, 06-Nov-94 08:49:37 GMT"}, 412, 412),
    ({"if_unmodified_since": "Sun Nov  6 08:49:37 1994"}, 412, 412),
    ({"if_unmodified_since": FUTURE}, 200, 200),
    ({"if_unmodified_since": "yesterday"}, 200, 200),
    ({"if_unmodified_since": f"{PAST}, {PAST}"}, 200, 200),
    ({"if_unmodified_since": PAST, "if_match": "TAG"}, 200, 200),
    ({"if_modified_since": FUTURE}, 200, 200),
    ({"range": "bytes=0-0"}, 200, 200),
    ({"range": "bytes=0-0", "if_range": '"other"'}, 200, 200),
]


@pytest.mark.long(except_for=["lww"])
@pytest.mark.parametrize("policy", ["lww", "coordinated", "primary", "manual"])
def test_every_method_evaluates_every_precondition(web, policy):
    """A write whose precondition is false changes nothing."""
    with web.daemon.connect() as node:
        node.create_keyspace(policy, policy=policy)
    path = f"/v1/kv/k?keyspace={policy}"
    wait_until(lambda: web.ask("PUT", path, b"old").status == 200)
    for headers, of_read, of_write in CASES:
        for verb, status, after in (("PUT", of_write, b"new"), ("DELETE", of_write, None)):
            etag = web.ask("PUT", path, b"old").headers["etag"]
            sent = {name: value.replace("TAG", etag) for name, value in headers.items()}
            assert (web.get(path, **sent).status, web.ask("HEAD", path, **sent).status) == (of_read,) * 2, (
                sent
            )
            assert web.ask(verb, path, after, **sent).status == status, (verb, sent)
            response = web.get(path)
            assert (response.body if response.status == 200 else None) == (after if status == 200 else b"old")


def test_preconditions_of_resources_without_an_etag(web):
    """A 404 takes precedence over a precondition, and only `*` matches a resource that has no ETag."""
    assert [web.ask(verb, "/v1/kv/none", if_match="*").status for verb in ("GET", "DELETE", "PUT")] == [
        404,
        404,
        412,
    ]
    assert (
        web.ask("PUT", "/v1/kv/none", b"v", if_none_match='"other"', if_unmodified_since=PAST).status == 200
    )
    assert web.ask("PUT", "/v1/conflicts/none", b"w", if_match='"other"').status == 412
    for path in ("/v1/kv", "/v1/watch"):
        assert (web.get(path, if_match='"a"').status, web.get(path, if_none_match="*").status) == (412, 304)


def test_a_partial_or_encoded_body_is_not_stored(web):
    """A partial or encoded PUT body is rejected, because storing it as the whole value would corrupt the value."""
    web.ask("PUT", "/v1/kv/whole", b"0123", content_encoding="Identity")
    for path in ("/v1/kv/whole", "/v1/conflicts/whole"):
        assert web.ask("PUT", path, b"x", content_range="bytes 1-1/4").status == 400
        encoded = web.ask("PUT", path, b"x", content_encoding="identity, gzip")
        assert (encoded.status, encoded.headers["accept-encoding"]) == (415, "identity")
    response = web.get("/v1/kv/whole", range="bytes=1-1")
    assert (response.body, response.headers["accept-ranges"]) == (b"0123", "none")
    assert parsedate_to_datetime(response.headers["date"]) > parsedate_to_datetime(PAST)


def test_if_match_any_holds_while_others_write(web):
    """Concurrent PUTs with `If-Match: *` all succeed on a key that exists throughout."""
    web.ask("PUT", "/v1/kv/busy", b"")
    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(lambda _: web.ask("PUT", "/v1/kv/busy", if_match="*").status, range(60))) == {
            200
        }


def test_an_earlier_increment_from_another_node_changes_the_etag(daemons):
    """A counter's ETag changes when an older remote increment arrives, although its latest write is the same."""
    a, b = daemons("a"), daemons("b")
    for daemon in (a, b):
        daemon.faults.write_text("{}")
    web = HttpClient(a).start()
    b.start("--seed", a.address)
    with a.connect() as one, b.connect() as two:
        one.incr("hits")
        wait_until(lambda: two.get("hits"))
        cut(a, b), cut(b, a)
        two.incr("hits", 10)
        one.incr("hits", 100)
        etag = web.get("/v1/kv/hits").headers["etag"]
        cut(a), cut(b)
        wait_until(lambda: one.get("hits").value == two.get("hits").value == b"111")
        assert one.get("hits").version == two.get("hits").version
    response = web.get("/v1/kv/hits", if_none_match=etag)
    assert (response.status, response.body) == (200, b"111")
    assert web.ask("PUT", "/v1/kv/hits", b"0", if_match=etag).status == 412
    written = web.ask("PUT", "/v1/kv/hits?ttl=1h", b"5", if_match=response.headers["etag"])
    assert web.get("/v1/kv/hits", if_none_match=written.headers["etag"]).status == 304


@pytest.mark.parametrize("verb", ["GET", "PUT", "DELETE"])
def test_weak_tag_in_if_match_is_explained(web: HttpClient, verb: str) -> None:
    """The error blames the proxy, because fetching the ETag again would give the same weak one."""
    etag = web.ask("PUT", "/v1/kv/weak", b"v").headers["etag"]
    weak, stale = (web.ask(verb, "/v1/kv/weak", if_match=it) for it in (f"W/{etag}", '"W/other"'))
    assert weak.status == stale.status == 412
    assert b"weak ETag" in weak.body and b"gzip off" in weak.body and b"again" not in weak.body
    assert b"GET the resource again" in stale.body
