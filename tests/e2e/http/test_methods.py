"""Tests of the HTTP routes for socket methods, events, transactions, locks and keyspaces."""

import json
from base64 import b64encode
from contextlib import ExitStack
from select import select

import pytest

from peernode.limits import HTTP_JSON_BYTES_MAX, HTTP_LARGE_RESPONSES_MAX, LOCK_TTL_MS_MIN, MESSAGE_BYTES_MAX
from peernode.method_table import METHOD_TABLE, TEST_ONLY_METHODS
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...waiting import wait_until
from .http_client import HttpClient

pytestmark = pytest.mark.fast


def test_bytes_are_text_or_base64_at_every_depth(web: HttpClient) -> None:
    """Text that resembles base64 stays text, and other bytes make the round trip in `_b64` fields."""
    items = [{"key": "YQ==", "value": "ä"}, {"key_b64": "/w==", "key": None, "value_b64": "_v4\n"}]
    assert web.rpc("kv.mput", items=items).status == 200
    text, binary = web.rpc("kv.mget", keys_b64=["WVE9PQ==", "/w=="]).json["items"]
    assert (text["key"], text["value"], binary["key_b64"], binary["value_b64"]) == (
        "YQ==",
        "ä",
        "/w==",
        "/v4=",
    )
    assert web.rpc("kv.mget", keys=["YQ=="]).json["items"] == [text]


def test_reads_that_fill_the_response_cache_return_json(web: HttpClient) -> None:
    """`kv.get` returns the current value as JSON, and leaves a valid response in the socket's cache."""
    with web.daemon.connect() as node:
        for count in (1, 2):
            node.put("cached", str(count))
            assert web.rpc("kv.get", key="cached").json["value"] == str(count)
            assert node.get("cached").value == b"%d" % count


def test_bodies_are_read_as_editors_save_them(web: HttpClient) -> None:
    """A body may have a byte order mark and CRLF, and needs no Content-Type. One in UTF-16 is refused."""
    body = '{"key": "edited",\r\n "by": 2}\r\n'
    refused = web.ask("POST", "/v1/rpc/kv.incr", body.encode("utf-16"))
    assert (refused.status, "save it as UTF-8" in str(refused.json)) == (400, True)
    assert web.ask("POST", "/v1/rpc/kv.incr", body.encode("utf-8-sig")).json["value"] == 2


@pytest.mark.parametrize(
    ("target", "body", "status", "said"),
    [
        ("rpc/kv.putt", "", 404, "/openapi.json"),
        ("rpc/kv.watch", "", 400, "/v1/watch"),
        ("rpc/auth.login", "", 400, "Bearer"),
        ("rpc/kv.put", '{"key": "k", "value": "", "while": "connection"}', 400, "ttl_ms"),
        ("rpc/kv.get", '{"key": "k", "track": true}', 400, "/v1/watch"),
        ("rpc/kv.get?keyspace=x", '{"key": "k"}', 400, "body"),
        ("rpc/kv.get", "key=k", 400, "JSON object"),
        ("rpc/kv.get", '"k"', 400, "JSON object"),
        ("rpc/kv.get", '{"key": "\\udcff"}', 400, "JSON object"),
        ("rpc/kv.get", '{"key": "k", "key_b64": "aw=="}', 400, "only one"),
        ("rpc/kv.get", '{"key_b64": "?"}', 400, "base64"),
        ("rpc/kv.touch", '{"key": "k", "ttl_ms": 99999999999999999999}', 400, "kv.touch"),
        pytest.param("rpc/kv.get", "[" * 100_000, 400, "JSON object", id="deeply nested"),
        ("events", "", 400, "?topic="),
    ],
)
def test_invalid_calls_name_a_remedy(web: HttpClient, target: str, body: str, status: int, said: str) -> None:
    """A call that cannot work over HTTP, or whose parameters are malformed, fails with an explanation."""
    refused = web.ask("POST", f"/v1/{target}", body.encode())
    assert refused.status == status
    assert said in refused.json["detail"] + refused.json["hint"]


def test_methods_follow_the_method_table(web: HttpClient) -> None:
    """A shared method is described in OpenAPI unless it needs a connection, and the owner's methods are refused."""
    document = web.get("/openapi.json").json
    for name in sorted(METHOD_TABLE.keys() - TEST_ONLY_METHODS):
        response = web.rpc(name, unknown_field=1)
        assert response.status == (400 if METHOD_TABLE[name].is_shared else 403), name
        if METHOD_TABLE[name].is_shared:
            assert (f"/v1/rpc/{name}" in document["paths"]) != ("stays open" in response.json["detail"]), name
    for path, operations in document["paths"].items():
        if path.startswith("/v1/rpc/") and "{" not in path:
            reference = operations["post"]["requestBody"]["content"]["application/json"]["schema"]["$ref"]
            assert reference.rpartition("/")[2] in document["components"]["schemas"]
    fields = document["components"]["schemas"]["KvPut"]["properties"]
    assert (fields["key"], fields["key_b64"]["contentEncoding"]) == ({"type": "string"}, "base64")


def test_json_bodies_fit_the_largest_value_and_are_bounded(web: HttpClient) -> None:
    """The largest value fits in either JSON form. The size and the number of large requests are limited."""
    largest = bytes(VALUE_BYTES_MAX)
    assert web.rpc("kv.put", key="large", value=largest.decode()).status == 200
    assert web.rpc("kv.get", key="k", keyspace="x" * MESSAGE_BYTES_MAX).status == 413
    assert web.ask("POST", "/v1/txn", content_length=str(HTTP_JSON_BYTES_MAX + 1)).status == 413

    def put_largest() -> int:
        return web.rpc("kv.put", key="large", value_b64=b64encode(largest).decode()).status

    head = b"POST /v1/txn HTTP/1.1\r\nHost: localhost\r\nContent-Length: 300000\r\n\r\n"
    with ExitStack() as stack:
        socks = [stack.enter_context(web.connect()) for _ in range(HTTP_LARGE_RESPONSES_MAX + 1)]
        for sock in socks:
            sock.sendall(head + largest + b" ")
        (refused,) = wait_until(lambda: select(socks, [], [], 0)[0])
        assert refused.recv(12) == b"HTTP/1.1 429"
    wait_until(lambda: put_largest() == 200)


def test_published_body_reaches_another_node(webs: tuple[HttpClient, HttpClient]) -> None:
    """The body of POST /v1/events is the data of the event."""
    with webs[1].stream("/v1/events?pattern=deploy.*") as events:
        assert webs[0].ask("POST", "/v1/events?topic=deploy.done&acks=0", b"\xff").json["id"]
        event = events.next()[1]
    assert (event["topic"], event["data_b64"]) == ("deploy.done", "/w==")


def test_transaction_commits_or_reports_the_failed_check(web: HttpClient) -> None:
    """POST /v1/txn takes and returns the forms of `peernode txn`, and /v1/keyspaces lists the keyspace."""
    with web.daemon.connect() as node:
        node.create_keyspace("bank", "coordinated", voters=["a"])
    body = json.dumps(
        {"checks": [{"key": "a", "absent": True}], "writes": [{"key": "a", "value_b64": "/w=="}]}
    )
    assert web.ask("POST", "/v1/txn?keyspace=bank", body, if_match='"1"').status == 412
    (written,) = web.ask("POST", "/v1/txn?keyspace=bank", body).json["writes"]
    again = web.ask("POST", "/v1/txn?keyspace=bank", body)
    assert (again.status, again.json["seen"]) == (409, [{"keyspace": "bank", **written}])
    assert web.get("/v1/kv/a?keyspace=bank&level=quorum").body == b"\xff"
    assert {it["name"]: it["policy"] for it in web.get("/v1/keyspaces").json}["bank"] == "coordinated"


def test_only_the_fencing_token_renews_and_releases_a_lock(web: HttpClient) -> None:
    """A lock has one holder, who is listed until it releases the lock or its lease runs out."""
    assert web.get("/v1/locks").json == {"items": [], "next": None}
    lock = "/v1/locks/jobs/nightly"
    fence = wait_until(lambda: web.ask("PUT", f"{lock}?ttl=10m").json.get("fence"))
    (held,) = wait_until(lambda: web.get("/v1/locks?prefix=jobs/").json["items"])
    assert (held["name"], held["holder"], held["fence"], held["ttl_ms"]) == (
        "jobs/nightly",
        "a",
        fence,
        600_000,
    )
    others = [
        web.ask(verb, lock + query).status
        for verb in ("PUT", "DELETE")
        for query in ("", "?fence=", "?fence=1")
    ]
    assert others == [409, 400, 409, 400, 400, 409]
    assert [web.ask(verb, f"{lock}?fence={fence}").json for verb in ("PUT", "DELETE")] == [
        {"fence": fence}
    ] * 2
    assert web.ask("PUT", f"{lock}?ttl={LOCK_TTL_MS_MIN}ms").json["fence"] > fence
    wait_until(lambda: not web.get("/v1/locks").json["items"])
