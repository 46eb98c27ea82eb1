"""Tests of `set`, `get`, `del` and `ls`: output formats, conditions, paging and TTLs."""

import time
from base64 import b64encode
from collections.abc import Iterator
from datetime import datetime

import pytest

from ...e2e.harness.shell import CommandResult, Shell
from ...waiting import wait_until
from .in_process import in_process_shell

NOT_UTF8 = b"\xff\xfe\x00"


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with in_process_shell(tmp_path_factory.mktemp("home")) as shell:
        yield shell


def test_a_script_gets_the_version_of_its_write(cli: Shell) -> None:
    """`set -o raw` prints only the version. Otherwise stdout is empty, and --quiet silences stderr too."""
    version = cli("set", "raw", "v", "--node", "a", "-o", "raw")
    assert (version.code, version.err) == (0, "")
    assert cli("get", "raw", "--node", "a", "--json").json["version"] == version.out.decode().strip()

    assert cli("set", "raw", "w", "--if-version", version.out.strip(), "--node", "a").out == b""
    assert cli("set", "raw", "v", "--node", "a", "--quiet") == CommandResult(0, b"", "")


def test_a_file_that_is_too_large_for_a_key_is_not_read(cli: Shell) -> None:
    """`revoke --key` rejects an oversized file with a one-line error, without reading it."""
    file = cli.home / "disk.img"
    with file.open("wb") as image:
        image.truncate(300 << 20)

    result = cli("revoke", "b", "--key", str(file), "--node", "a")
    assert (result.code, result.err) == (
        2,
        f"error: {file} is too large to be a cluster key: it has {300 << 20} bytes\n",
    )


def test_a_negative_number_is_a_value(cli: Shell) -> None:
    """A negative number is accepted as a value without `--`, but a mistyped option is still an error."""
    assert cli("set", "degrees", "-5", "--node", "a", "--ttl", "1h").code == 0
    assert cli("get", "degrees", "--node", "a").out == b"-5"
    assert cli("set", "degrees", "-6.5", "--node", "a", "--if-absnt").code == 2
    assert cli("del", "degrees", "--node", "a").code == 0


def test_get_as_json(cli: Shell) -> None:
    """`get --json` includes an opaque version, an ISO time in UTC, the writer's name and the TTL."""
    cli("set", "straße", "größe", "--ttl", "1h", "--acks", "1", "--node", "a")
    document = cli("get", "straße", "--node", "b", "--json").json

    assert set(document) == {"key", "value", "version", "modified", "origin", "expires_in_ms"}
    assert (document["key"], document["value"], document["origin"]) == ("straße", "größe", "a")
    assert 0 < document["expires_in_ms"] <= 3_600_000
    assert datetime.fromisoformat(document["modified"]).utcoffset().total_seconds() == 0
    assert document["version"].isprintable()


def test_json_uses_base64_for_invalid_utf8(cli: Shell) -> None:
    """For invalid UTF-8, JSON output has `key_b64` and `value_b64` instead of `key` and `value`."""
    cli("set", b"b64-\xff", "-", "--node", "a", stdin=NOT_UTF8)
    encoded = {"key_b64": b64encode(b"b64-\xff").decode(), "value_b64": b64encode(NOT_UTF8).decode()}

    document = cli("get", b"b64-\xff", "--node", "a", "--json").json
    assert encoded.items() <= document.items()
    assert not {"key", "value"} & set(document)
    (item,) = cli("ls", "b64-", "--node", "a", "--json").json["items"]
    assert item == {**encoded, "version": document["version"]}
    cli("del", b"b64-\xff", "--node", "a")


def test_a_missing_key_is_exit_3(cli: Shell) -> None:
    """`get` of a missing key exits with 3, prints a text or JSON error on stderr, and nothing on stdout."""
    plain = cli("get", "no/such", "--node", "a")

    assert (plain.code, plain.out, plain.err) == (
        3,
        b"",
        "error: no key 'no/such' in this keyspace\n",
    )
    for form in (("--json",), ("-o", "json"), ("-ojson",), ("--output=jsonl",)):
        assert cli("get", "no/such", "--node", "a", *form).error["code"] == "not_found"


def test_conditional_writes(cli: Shell) -> None:
    """A write whose condition fails exits with 6 and changes nothing."""
    cli("del", "cond", "--node", "a")
    first = cli("set", "cond", "1", "--if-absent", "--node", "a", "--json")
    assert (first.code, first.json["key"], first.json["decided"]) == (0, "cond", "cluster")

    refused = cli("set", "cond", "2", "--if-absent", "--node", "a", "--json")
    assert (refused.code, refused.error["code"]) == (6, "exists")
    second = cli("set", "cond", "2", "--if-version", first.json["version"], "--node", "a", "--json")
    assert second.code == 0
    for command in (("set", "cond", "3"), ("del", "cond")):
        stale = cli(*command, "--if-version", first.json["version"], "--node", "a", "--json")
        assert (stale.code, stale.error["code"]) == (6, "conflict")
    assert cli("get", "cond", "--node", "a").out == b"2"
    assert cli("del", "cond", "--if-version", second.json["version"], "--node", "a").code == 0


def test_del_reports_the_count(cli: Shell) -> None:
    """`del` reports how many keys it deleted, and exits with 3 if none existed."""
    cli("set", "del/1", "v", "--node", "a")

    assert cli("del", "del/1", "del/2", "--node", "a", "--json") == CommandResult(0, b'{"deleted": 1}\n', "")
    assert cli("del", "del/1", "del/2", "--node", "a") == CommandResult(3, b"", "deleted 0 of 2\n")


def test_ls_prefix_is_not_a_glob(cli: Shell) -> None:
    """`ls` treats `*` literally, and prints a hint if such a prefix matches nothing."""
    cli("set", "star/1", "v", "--node", "a")
    assert cli("keys", "star/*", "--node", "a") == CommandResult(
        0, b"", "PREFIX is not a pattern; to list keys by prefix, omit the *: peernode ls star/\n"
    )
    cli("set", "star/*", "v", "--node", "a")
    assert cli("keys", "star/*", "--node", "a") == CommandResult(0, b"star/*\n", "")


def test_paging_with_a_cursor(cli: Shell) -> None:
    """The `next` cursor is text even for binary keys, and visits each page exactly once."""
    keys = [b"page/" + bytes([0xFE, number]) for number in range(1, 6)]
    for key in keys:
        cli("set", key, "v", "--node", "a")
    seen: list[str] = []
    sizes: list[int] = []
    after: list[str] = []
    while True:
        page = cli("ls", "page/", "--limit", "2", *after, "--node", "a", "--json").json
        seen += [item["key_b64"] for item in page["items"]]
        sizes.append(len(page["items"]))
        if page["next"] is None:
            break
        after = ["--after", page["next"]]

    assert sizes == [2, 2, 1]
    assert seen == [b64encode(key).decode() for key in keys]
    first = cli("ls", "page/", "--limit", "3", "--node", "a")
    assert first.out == b"\n".join(keys[:3]) + b"\n"
    rest = cli("ls", "page/", *first.err.split()[-2:], "--node", "a")
    assert (rest.out, rest.err) == (b"\n".join(keys[3:]) + b"\n", "")
    assert cli("ls", "--after", "no cursor!", "--node", "a").code == 2
    cli("del", *keys, "--node", "a")


def test_ls_as_json_includes_all_pages(cli: Shell) -> None:
    """Without --limit, `ls --json` returns all keys in one document, however many pages that takes."""
    with cli.a.connect() as client:
        client.put_many((f"whole/{number:04}", "v") for number in range(1200))
    page = cli("ls", "whole/", "--json", "--node", "a").json

    assert (len(page["items"]), page["next"]) == (1200, None)
    part = cli("ls", "whole/", "--json", "--limit", "1100", "--node", "a").json
    assert [item["key"] for item in part["items"]] == [f"whole/{number:04}" for number in range(1100)]
    rest = cli("ls", "whole/", "--json", "--after", part["next"], "--node", "a").json
    assert len(rest["items"]) == 100


def test_a_key_with_a_ttl_expires(cli: Shell) -> None:
    """An expired key disappears from `get`, `ls` and the key count."""
    keys = cli("status", "--node", "a", "--json").json["keys"]
    cli("set", "ttl", "v", "--ttl", "1h", "--node", "a")
    assert cli("get", "ttl", "--node", "a").out == b"v"

    cli("set", "ttl", "v", "--ttl", "100ms", "--node", "a")
    wait_until(lambda: cli("get", "ttl", "--node", "a").code == 3)
    assert cli("ls", "ttl", "--node", "a").out == b""
    wait_until(lambda: cli("status", "--node", "a", "--json").json["keys"] == keys)


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("1500ms", 1500),
        ("90s", 90_000),
        ("1.5m", 90_000),
        ("10m", 600_000),
        ("24h", 86_400_000),
        ("90", 90_000),
    ],
)
def test_durations(cli: Shell, text: str, ms: int) -> None:
    """Durations accept the units ms, s, m and h, and fractions. A bare number means seconds."""
    began_s = time.monotonic()
    written = cli("set", "duration", "v", "--ttl", text, "--node", "a")
    assert written.code == 0
    with cli.a.connect() as client:
        item = client.get("duration")
    left_ms = item.expires_in_ms if item is not None else 0
    spent_ms = 1000 * (time.monotonic() - began_s)

    assert ms - spent_ms <= left_ms <= ms


@pytest.mark.parametrize("text", ["5x", "s", "-1s", "0s", "1000000h", "9" * 400 + "s"])
def test_invalid_duration_is_rejected(cli: Shell, text: str) -> None:
    """An invalid or out-of-range TTL exits with 2 and writes nothing."""
    result = cli("set", "no duration", "v", "--ttl", text, "--node", "a", "--json")

    assert (result.code, result.error["code"]) == (2, "invalid")
    with cli.a.connect() as client:
        assert client.get("no duration") is None
