"""Tests of the components of `kv import` and `kv export`: JSON Lines, directories and batch retries."""

import io
import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.api.data.kv import KvMput
from peernode.cli.commands.status import clock_text
from peernode.cli.formats.directory import DirectoryWriter, Skipped, read_directory
from peernode.cli.formats.jsonl import LINE_BYTES_MAX, ParsedLine, encode_item, read_lines
from peernode.client import Item, NewItem, NoDaemon, PeernodeError, bulk
from peernode.client import limits as client_limits
from peernode.client.calls.requests import RpcRequest, milliseconds
from peernode.client.transport.channel import Channel
from peernode.frontends.params import parse_params
from peernode.limits import LIST_ELEMENTS_MAX, MESSAGE_BYTES_MAX, MESSAGE_VALUES_MAX
from peernode.protocol import expiry_encoding, limits
from peernode.protocol.inputs import PutMany
from peernode.protocol.kv.write_validation import check_write

# Limits


def test_client_limits_match_daemon_limits() -> None:
    """The client's copies of the daemon's limits, which it may not import, agree with the originals."""
    assert (client_limits.KEY_BYTES_MAX, client_limits.VALUE_BYTES_MAX) == (
        limits.KEY_BYTES_MAX,
        limits.VALUE_BYTES_MAX,
    )
    assert (client_limits.TTL_MS_MAX, client_limits.REQUEST_BYTES_MAX) == (
        limits.TTL_MS_MAX,
        MESSAGE_BYTES_MAX,
    )
    assert client_limits.LIST_ELEMENTS_MAX == LIST_ELEMENTS_MAX
    assert client_limits.REQUEST_VALUES_MAX == MESSAGE_VALUES_MAX
    assert client_limits.TIME_MS_MAX == expiry_encoding.TIME_MS_MAX
    assert bulk.BATCH_ITEMS_MAX <= limits.BATCH_ITEMS_MAX
    assert bulk.KEYS_MAX <= limits.SCAN_ITEMS_MAX
    assert bulk.REQUEST_ID_BYTES >= limits.REQUEST_ID_BYTES_MIN


@pytest.mark.parametrize(("ttl", "ms"), [(None, None), (0.0001, 1), (1.1, 1100), (0, 0), (-1, -1000)])
def test_zero_ttl_is_not_rounded_up(ttl: float | None, ms: int | None) -> None:
    """Only a positive TTL is rounded up to 1 ms.

    In other systems 0 means no expiry. It must be rejected instead of writing a key that expires at once.
    """
    assert milliseconds(ttl) == ms


@pytest.mark.parametrize(
    ("item", "code"),
    [
        (NewItem(b"k", b""), None),
        (NewItem(b"k" * limits.KEY_BYTES_MAX, b"v" * limits.VALUE_BYTES_MAX, limits.TTL_MS_MAX), None),
        (NewItem(b"", b"v"), "invalid"),
        (NewItem(b"k" * (limits.KEY_BYTES_MAX + 1), b"v"), "too_large"),
        (NewItem(b"k", b"v" * (limits.VALUE_BYTES_MAX + 1)), "too_large"),
        (NewItem(b"k", b"v", 0), "invalid"),
        (NewItem(b"k", b"v", limits.TTL_MS_MAX + 1), "invalid"),
    ],
)
def test_client_and_daemon_reject_the_same_items(item: NewItem, code: str | None) -> None:
    """Client-side validation rejects the same items as the daemon, with the same error codes."""
    client_error = bulk.limit_error(item)
    daemon_error = check_write(PutMany(None, "default", (tuple(item),)))

    assert (client_error and client_error.code, daemon_error and daemon_error.code) == (code, code)


# Lines


@given(st.binary(max_size=40), st.binary(max_size=40), st.none() | st.integers(1, limits.TTL_MS_MAX))
def test_export_line_round_trips(key: bytes, value: bytes, ttl_ms: int | None) -> None:
    """An item with arbitrary bytes is unchanged after it is exported as a JSON line and read back."""
    line = encode_item(Item(key, value, "version", expires_in_ms=ttl_ms))

    assert list(read_lines(io.BytesIO(line))) == [ParsedLine(1, len(line), NewItem(key, value, ttl_ms))]


def test_export_line_keeps_its_released_format() -> None:
    """Export lines stay readable by older versions. The `keyspace` field appears only if it is needed."""
    item = Item("größe".encode(), b"\xff", "version", expires_in_ms=0)

    assert encode_item(item) == '{"key": "größe", "value_b64": "/w==", "expires_in_ms": 1}\n'.encode()
    assert encode_item(item, "bank").startswith(b'{"keyspace": "bank", "key": ')


def test_largest_item_fits_the_line_limit() -> None:
    """The largest key and value fit in one export line, even if every byte is escaped."""
    item = Item(b"\0" * limits.KEY_BYTES_MAX, b"\0" * limits.VALUE_BYTES_MAX, "version")

    assert len(encode_item(item)) < LINE_BYTES_MAX
    (line,) = read_lines(io.BytesIO(encode_item(item)))
    assert line.item == NewItem(item.key, item.value)


def test_metadata_fields_and_blank_lines_are_ignored(tmp_path: Path) -> None:
    """Import ignores blank lines, and fields such as `version` and `origin` that other commands print."""
    text = b'\r\n{"key": "k", "value": "v", "version": "1-2", "origin": "a", "expires_in_ms": null}\r\n'

    assert [line.item for line in read_lines(io.BytesIO(text))] == [NewItem(b"k", b"v")]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b"hello", "invalid JSON: Expecting value at character 1"),
        (b'{"key": "k"', "invalid JSON: Expecting ',' delimiter at character 13"),
        (b'{"key": "\xff", "value": ""}', "not valid UTF-8"),
        (b"[1]", "the line is not a JSON object"),
        (b"[" * 100_000, "the JSON is nested too deeply"),
        (b'{"key": "k"}', "exactly one of value and value_b64 is required"),
        (b'{"key": "k", "key_b64": "aw==", "value": ""}', "exactly one of key and key_b64 is required"),
        (b'{"key_b64": "k", "value": ""}', "key_b64 is not valid base64"),
        (b'{"key": "\\ud800", "value": ""}', "key contains an unpaired surrogate"),
        (b'{"key": "k", "value": "", "ttl": 5}', "unknown field 'ttl'"),
        (b'{"key": "k", "value": "", "expires_in_ms": 1.5}', "expires_in_ms is 1.5"),
        (b'{"key": "k", "value": "", "expires_in_ms": true}', "expires_in_ms is True"),
        (b"x" * (LINE_BYTES_MAX * 2 + 7), f"the line has {LINE_BYTES_MAX * 2 + 8} bytes; the limit is"),
    ],
)
def test_invalid_line_is_reported_and_skipped(text: bytes, reason: str) -> None:
    """An invalid line is reported with its number and the reason, and the next line is still read."""
    bad, good = read_lines(io.BytesIO(text + b'\n{"key": "k", "value": "v"}'))

    assert (bad.number, bad.size, bad.item) == (1, len(text) + 1, None)
    assert bad.reason.startswith(reason)
    assert (good.number, good.item) == (2, NewItem(b"k", b"v"))


# Directories


def test_a_file_that_changes_while_it_is_read_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file that changes while it is imported is a failure, since old and new content may be mixed."""
    path = tmp_path / "f"
    path.write_bytes(b"old")
    fstat = os.fstat

    def looked_at(handle: int) -> os.stat_result:
        about = fstat(handle)
        path.write_bytes(b"newer")
        return about

    monkeypatch.setattr(os, "fstat", looked_at)
    results = list(read_directory(tmp_path))

    assert results == [Skipped(b"f", "the file changed while it was being read", is_failure=True)]


def test_a_file_that_cannot_be_written_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed file write is reported and leaves no temporary file. The export continues with the next key."""
    with DirectoryWriter(tmp_path) as writer:
        with monkeypatch.context() as patch:
            patch.setattr(os, "rename", refuse_rename)
            assert writer.write(b"a", b"1") == [Skipped(b"a", "no space left on device", is_failure=True)]
        assert writer.write(b"b", b"2") == []

    assert [path.name for path in tmp_path.iterdir()] == ["b"]
    assert (writer.files, writer.bytes) == (1, 1)


def refuse_rename(*_: object, **__: object) -> None:
    raise OSError(28, "No space left on device")


def test_file_name_collision_is_reported(tmp_path: Path) -> None:
    """If two keys map to one file, as on a case-insensitive file system, the first is not overwritten.

    A file that already exists simulates the collision.
    """
    with DirectoryWriter(tmp_path) as writer:
        (tmp_path / "A").write_bytes(b"of another key")
        skipped = writer.write(b"A", b"1")

    assert skipped == [Skipped(b"A", "another key maps to the same file name on this file system")]
    assert (tmp_path / "A").read_bytes() == b"of another key"


# Retries


class ScriptedChannel(Channel):
    """A fake channel that responds to batch writes from a list of outcomes.

    An error is returned as the response, and None simulates a disconnect. `GOOD` or an empty list means success.
    """

    def __init__(self, answers: list[PeernodeError | None]) -> None:
        self.timeout_s = 30.0
        self.answers = answers
        self.sent: list[tuple[bytes, list[bytes]]] = []
        self.connections = 1

    def reconnect(self) -> None:
        self.connections += 1

    def send(self, request: RpcRequest[Any]) -> int:
        params = request.params
        self.sent.append((params["request_id"], [item["key"] for item in params["items"]]))
        return len(self.sent) - 1

    def wait_response(self, msgid: int) -> Any:
        answer = self.answers.pop(0) if self.answers else PeernodeError("", code="good")
        if answer is None:
            raise NoDaemon("it hung up")
        return {"versions": self.sent[msgid][1]} if answer.code == "good" else answer

    def discard(self, msgids: Any) -> None:
        pass

    def has_capacity(self, in_flight: int) -> bool:
        return True


GOOD = PeernodeError("", code="good")
BUSY = PeernodeError("too much waits", code="overloaded", retryable=True)
UNAVAILABLE = PeernodeError("no", code="unavailable", retryable=True)


def items(*keys: bytes) -> list[NewItem]:
    return [NewItem(key, b"x" * client_limits.VALUE_BYTES_MAX) for key in keys]


def test_batch_is_retried_after_overload() -> None:
    """Only the batch that failed with `overloaded` is sent again, and it keeps its request id."""
    daemon = ScriptedChannel([GOOD, BUSY, BUSY, GOOD])
    written = [keys for _, keys in bulk.put_batches(daemon, items(b"a", b"b", b"c"))]

    assert written == [[b"a"], [b"b"], [b"c"]]
    assert [keys for _, keys in daemon.sent] == [[b"a"], [b"b"], [b"c"], [b"b"], [b"b"]]
    assert len({request_id for request_id, _ in daemon.sent}) == 3


def test_in_flight_batches_are_resent_after_reconnect() -> None:
    """After a disconnect, only unacknowledged batches are resent, in order and with the same request ids."""
    daemon = ScriptedChannel([GOOD, None])
    written = [keys for _, keys in bulk.put_batches(daemon, items(b"a", b"b", b"c"))]

    assert written == [[b"a"], [b"b"], [b"c"]]
    assert daemon.connections == 2
    assert daemon.sent[3:] == daemon.sent[1:3]


def test_unavailable_error_aborts_bulk_write() -> None:
    """A bulk write does not retry after `unavailable`, because retries do not bring missing members back."""
    daemon = ScriptedChannel([UNAVAILABLE])
    with pytest.raises(PeernodeError) as refused:
        list(bulk.put_batches(daemon, items(b"a", b"b")))

    assert (refused.value, len(daemon.sent)) == (UNAVAILABLE, 2)


def test_key_is_never_in_two_in_flight_batches() -> None:
    """A second write of a key waits for the first, whose retry could otherwise overwrite the newer value."""
    daemon = ScriptedChannel([BUSY])
    written = [keys for _, keys in bulk.put_batches(daemon, items(b"a", b"a"))]

    assert [keys for _, keys in daemon.sent] == [[b"a"], [b"a"], [b"a"]]
    assert daemon.sent[0] == daemon.sent[1]
    assert written == [[b"a"], [b"a"]]


@given(
    st.lists(
        st.tuples(st.integers(1, 1024), st.sampled_from([0, 1, 5000, client_limits.VALUE_BYTES_MAX])),
        max_size=40,
    )
)
def test_batches_respect_request_limits(sizes: list[tuple[int, int]]) -> None:
    """Batching preserves all items and their order, and every batch is a valid `kv.mput` request."""
    given_items = [NewItem(b"k" * key, b"v" * value, limits.TTL_MS_MAX) for key, value in sizes]
    batches = list(bulk.batches(given_items))

    assert [item for batch in batches for item in batch.items] == given_items
    for batch in batches:
        packed = [bulk.item_params(item) for item in batch.items]
        checked = parse_params(KvMput, {"items": packed, "request_id": batch.request_id})
        assert len(checked.items) == len(batch.items)
        assert sum(item.size for item in batch.items) <= max(bulk.BATCH_BYTES_MAX, batch.items[0].size)


# Status text


def test_status_describes_a_suspect_clock() -> None:
    """`status` shows a suspect clock's offsets from its peers or its jump, and nothing for a good clock."""
    good = {"suspect": False, "jump_ms": 0, "correction_ms": 3, "offsets_ms": {}, "held_back": []}
    off = good | {"suspect": True, "correction_ms": -6000, "offsets_ms": {"c": -6010, "b": -12}}
    jumped = good | {"suspect": True, "jump_ms": 3_600_000}

    assert clock_text(good) == ""
    assert (
        clock_text(off)
        == "suspect: cluster time differs from this clock by -6.0 s (others: b -0.0 s, c -6.0 s)"
    )
    assert clock_text(jumped) == "suspect: this clock jumped by +3600.0 s while the node was running"
