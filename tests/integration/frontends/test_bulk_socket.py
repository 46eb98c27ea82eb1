"""Tests of `kv.mput` and `kv.mget` on a real daemon: validation and paging."""

from collections.abc import Iterator

import pytest

from peernode.client import Client
from peernode.protocol.limits import BATCH_ITEMS_MAX, SCAN_ITEMS_MAX, VALUE_BYTES_MAX

from ...e2e.harness.daemons import daemons_in


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of one daemon."""
    with daemons_in(tmp_path_factory.mktemp("home")) as daemons, daemons("a").start().connect() as client:
        yield client


def error_of(node: Client, method: str, **params: object) -> tuple[str, str]:
    """Return the error code and message of a failing call, and assert that the daemon is still alive."""
    (error,) = node.call_many([(method, params)])
    assert node.status()["state"] == "alive"
    return error.code, error.message


def test_strings_and_bytes_are_the_same(node: Client) -> None:
    """`kv.mput` and `kv.mget` treat a string as its UTF-8 bytes, like all other methods."""
    node.call("kv.mput", items=[{"key": "größe", "value": "ä"}, {"key": b"\xff", "value": b"\xff"}])

    response = node.call("kv.mget", keys=["größe", b"\xff", "none"])
    assert [(item["key"], item.get("value"), item.get("missing")) for item in response["items"]] == [
        ("größe".encode(), "ä".encode(), None),
        (b"\xff", b"\xff", None),
        (b"none", None, True),
    ]
    assert response["next"] is None


@pytest.mark.parametrize(
    ("items", "code", "told"),
    [
        ([], "invalid", "length >= 1"),
        ("k", "invalid", "Expected `array`"),
        ([7], "invalid", "a map, or a list"),
        ([{"key": "k"}], "invalid", "`value`"),
        ([{"key": 7, "value": "v"}], "invalid", "Expected `bytes`"),
        ([{"key": "k", "value": "v", "colour": "red"}], "invalid", "`colour`"),
        ([{"key": "k", "value": "v"}] * (BATCH_ITEMS_MAX + 1), "invalid", f"length <= {BATCH_ITEMS_MAX}"),
        ([{"key": "k", "value": "v"}, {"key": "", "value": "v"}], "invalid", "the key is empty"),
        ([{"key": "k", "value": "v", "ttl_ms": 0}], "invalid", "the TTL is 0 ms"),
        (
            [{"key": "k", "value": "v"}, {"key": "l", "value": "v" * (VALUE_BYTES_MAX + 1)}],
            "too_large",
            "262145",
        ),
    ],
)
def test_invalid_batch_is_rejected_atomically(node: Client, items: object, code: str, told: str) -> None:
    """An invalid batch gets a specific error, none of it is written, and the daemon keeps serving."""
    actual_code, message = error_of(node, "kv.mput", items=items)

    assert (actual_code, told in message) == (code, True), message
    assert node.get("k") is None


@pytest.mark.parametrize("keys", ["k", [7], [{"key": "k"}], ["k"] * (SCAN_ITEMS_MAX + 1)])
def test_mget_rejects_invalid_keys(node: Client, keys: object) -> None:
    """`kv.mget` rejects a `keys` parameter that is not a list of keys or is too long."""
    assert error_of(node, "kv.mget", keys=keys)[0] == "invalid"


def test_oversized_mget_returns_a_partial_page(node: Client) -> None:
    """If the values do not fit in one response, `next` is the index of the first key to request again."""
    for name in ("one", "two", "three"):
        node.put(name, name[0] * VALUE_BYTES_MAX)
    response = node.call("kv.mget", keys=["one", "none", "two", "three"])

    assert ([item["key"] for item in response["items"]], response["next"]) == ([b"one", b"none"], 2)


def test_scan_and_mget_report_remaining_ttl(node: Client) -> None:
    """Items from `kv.scan` and `kv.mget` have `expires_in_ms` only if the key has a TTL."""
    node.call(
        "kv.mput", items=[{"key": "ttl/a", "value": "", "ttl_ms": 60_000}, {"key": "ttl/b", "value": ""}]
    )
    scanned = node.call("kv.scan", prefix="ttl/")["items"]
    read = node.call("kv.mget", keys=["ttl/a", "ttl/b"])["items"]

    for expiring, staying in (scanned, read):
        assert 30_000 < expiring["expires_in_ms"] <= 60_000
        assert "expires_in_ms" not in staying
