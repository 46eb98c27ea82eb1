"""Tests of bulk operations: directories and JSON lines are imported on one daemon and exported from another."""

import json
import os
import socket
from pathlib import Path

import pytest

from peernode.cli.commands import import_export
from peernode.cli.formats.directory import Skipped
from peernode.client import PeernodeError

from ...e2e.harness.daemons import Daemons
from .in_process import run_command
from .transfers import (
    VALUE_BYTES_MAX,
    Clients,
    await_same,
    contents_of,
    files_below,
    make_tree,
    on,
    pair,
    run_json,
)

__all__ = ["on", "pair"]

pytestmark = pytest.mark.slow


# Directories

GOOD_FILES = {
    b"plain.txt": b"hello\n",
    b"empty": b"",
    b"with space/and 'quotes'": b"\0\1\2",
    b"new\nline": b"1",
    b"no utf8 \xff\xfe/\x80": b"\xff\xfe",
    b"/".join([b"deep"] * 60): b"far down",
    b"just fits": b"\xfe" * VALUE_BYTES_MAX,
    b"-o": b"looks like an option",
    b".hidden/.file": b"dots",
}


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A directory of edge cases: odd names, oversized files, bad links, a pipe and a socket."""
    root = tmp_path / "tree"
    make_tree(root, GOOD_FILES)
    make_tree(tmp_path, {b"outside/secret": b"not for the cluster"})
    make_tree(
        root, {b"too large": b"\xfe" * (VALUE_BYTES_MAX + 1), b"left out/cache.bak": b"", b"x.bak": b""}
    )
    make_tree(root, {b"/".join([b"d" * 200] * 5) + b"/" + b"e" * 100: b"a path of 1105 bytes"})
    (root / "link to a file").symlink_to("plain.txt")
    (root / "link out").symlink_to(tmp_path / "outside" / "secret")
    (root / "link to a directory out").symlink_to(tmp_path / "outside")
    (root / "link to a directory").symlink_to(".hidden")
    (root / "circle").symlink_to(".")
    (root / "loop").symlink_to("pool")
    (root / "pool").symlink_to("loop")
    (root / "broken").symlink_to("nothing")
    os.mkfifo(root / "pipe")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(root / "socket"))
    return root


def test_directory_round_trips_between_nodes(pair: Daemons, on: Clients, tree: Path, tmp_path: Path) -> None:
    """Files with any name and up to 256 KiB round-trip exactly. Other paths are reported and not stored."""
    a, b = on
    result = run_command(pair, "kv", "import", str(tree), "--exclude", "*.bak", "--node", "a", "--json")
    report = json.loads(result.stdout)
    await_same(a, b)
    exported = run_json(pair, "kv", "export", tmp_path / "out", "--node", "b")

    expected = {**GOOD_FILES, b"link to a file": GOOD_FILES[b"plain.txt"]}
    assert files_below(tmp_path / "out") == expected
    assert contents_of(b) == expected
    size = sum(map(len, expected.values()))
    assert (exported["exported"], exported["bytes"], exported["skipped"]) == (len(expected), size, [])
    assert (report["imported"], report["bytes"]) == (len(expected), size)
    assert {os.path.basename(skip["path"])[:30]: skip["reason"] for skip in report["skipped"]} == {  # noqa: PTH119
        "too large": "the file has 262145 bytes; values are limited to 262144",
        "e" * 30: "the key has 1105 bytes; the limit is 1024",
        "link out": "a link that points outside the directory",
        "link to a directory out": "a link that points outside the directory",
        "link to a directory": "a link to a directory; its files are imported only under their real paths",
        "circle": "a link to a directory; its files are imported only under their real paths",
        "loop": "too many levels of symbolic links",
        "pool": "too many levels of symbolic links",
        "broken": "no such file or directory",
        "pipe": "a named pipe, not a file",
        "socket": "a socket, not a file",
    }
    assert (result.returncode, report["failed"], report["skipped_total"]) == (1, 3, 11), (
        "links to nothing fail"
    )


def test_skipped_files_fail_only_with_strict(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """An import reports an oversized file on stderr and exits with 0, or with 1 under --strict."""
    make_tree(tmp_path / "in", {b"large": b"x" * (VALUE_BYTES_MAX + 1), b"small": b"x"})
    usual = run_command(pair, "kv", "import", str(tmp_path / "in"), "--node", "a")
    strict = run_command(pair, "kv", "import", str(tmp_path / "in"), "--node", "a", "--strict")

    told = "skipped large: the file has 262145 bytes; values are limited to 262144"
    assert (usual.returncode, usual.stdout, usual.stderr.splitlines()[0]) == (0, "", told)
    assert usual.stderr.splitlines()[1].startswith("imported 1 key, 1 bytes, in ")
    assert (strict.returncode, contents_of(on[0])) == (1, {b"small": b"x"})


def test_prefix_is_added_on_import_and_stripped_on_export(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """--prefix is prepended to keys on import, and selects and is stripped from keys on export."""
    make_tree(tmp_path / "in", {b"f": b"1", b"d/g": b"2"})
    for prefix in ("one/", "two/"):
        run_json(pair, "kv", "import", tmp_path / "in", "--prefix", prefix, "--node", "a")
    run_json(pair, "kv", "export", tmp_path / "out", "--prefix", "two/", "--node", "a")

    assert sorted(contents_of(on[0])) == [b"one/d/g", b"one/f", b"two/d/g", b"two/f"]
    assert files_below(tmp_path / "out") == {b"f": b"1", b"d/g": b"2"}


def test_a_dry_run_writes_nothing(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """--dry-run reports the keys and bytes that would be imported, and writes nothing."""
    make_tree(tmp_path / "in", {b"f": b"12"})
    report = run_json(pair, "kv", "import", tmp_path / "in", "--dry-run", "--node", "a")

    assert (report["imported"], report["bytes"], report["dry_run"], contents_of(on[0])) == (1, 2, True, {})


UNSAFE = "not a safe relative path; use a .jsonl file for such keys"
BAD_KEYS = {
    b"../up": UNSAFE,
    b"/abs": UNSAFE,
    b"a//b": UNSAFE,
    b"a/./b": UNSAFE,
    b"a/..": UNSAFE,
    b"ends/": UNSAFE,
    b"nul\0": UNSAFE,
    b".": UNSAFE,
    b"l" * 256: "a component of the key's path has more than 255 bytes; use a .jsonl file for such keys",
    b"both": "the key's path would be both a file and a directory; use a .jsonl file for such keys",
    b"both/of/it": "the key's path would be both a file and a directory; use a .jsonl file for such keys",
}


def test_export_writes_nothing_outside_the_directory(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """An export skips and reports keys that are unsafe paths, or that would be both a file and a directory."""
    good = {b"both/of/it/all": b"1", b"both-": b"2", b"...": b"3", b"bothx": b"4"}
    on[0].put_many(dict.fromkeys(BAD_KEYS, b"bad") | good)
    report = run_json(pair, "kv", "export", tmp_path / "up" / "out", "--node", "a")

    assert {os.fsencode(skip["path"]): skip["reason"] for skip in report["skipped"]} == BAD_KEYS
    assert files_below(tmp_path) == {b"up/out/" + key: content for key, content in good.items()}
    assert (report["exported"], report["bytes"]) == (len(good), len(good))


def test_export_does_not_follow_links(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """`kv export --force` replaces files and links, never follows a link, and leaves other files alone."""
    make_tree(tmp_path, {b"out/old": b"stays", b"out/f": b"replaced", b"elsewhere/f": b"stays"})
    (tmp_path / "out" / "folder").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "out" / "file").symlink_to(tmp_path / "elsewhere" / "f")
    on[0].put_many({"folder/f": "new", "file": "new", "f": "new", "old/f": "new"})
    refused = run_command(pair, "kv", "export", str(tmp_path / "out"), "--node", "a")
    forced = run_json(pair, "kv", "export", tmp_path / "out", "--force", "--node", "a")

    assert (refused.returncode, refused.stderr.splitlines()[0]) == (2, f"error: {tmp_path}/out is not empty")
    reason = "a component of the key's path exists and is not a directory"
    assert forced["skipped"] == [{"path": key, "reason": reason} for key in ("folder/f", "old/f")]
    assert files_below(tmp_path / "elsewhere") == {b"f": b"stays"}
    (tmp_path / "out" / "folder").unlink()
    assert files_below(tmp_path / "out") == {b"old": b"stays", b"f": b"new", b"file": b"new"}


# JSON lines


def test_a_bad_line_is_named_by_its_number(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """An import reports an invalid line by number, imports the other lines, and exits with 1."""
    (tmp_path / "x.jsonl").write_text(
        '{"key": "a", "value": "1"}\n\n{"key": 7}\n{"key": "b", "value": "2"}\n'
    )
    result = run_command(pair, "kv", "import", str(tmp_path / "x.jsonl"), "--node", "a")

    reason = "exactly one of key and key_b64 is required, and it must be a string"
    assert result.stderr.splitlines()[0] == f"failed {tmp_path}/x.jsonl:3: {reason}"
    assert (result.returncode, contents_of(on[0])) == (1, {b"a": b"1", b"b": b"2"})


def test_export_file_is_replaced_atomically(pair: Daemons, on: Clients, tmp_path: Path) -> None:
    """A failed export leaves the existing file intact, and no temporary file."""
    (tmp_path / "x.jsonl").write_text("older")
    failed = run_command(pair, "kv", "export", str(tmp_path / "x.jsonl"), "--socket", str(tmp_path / "none"))
    there = files_below(tmp_path)
    run_json(pair, "kv", "export", tmp_path / "x.jsonl", "--node", "a")

    assert (failed.returncode, there) == (4, {b"x.jsonl": b"older"})
    assert files_below(tmp_path) == {b"x.jsonl": b""}


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("import", "nothing.jsonl"), "nothing.jsonl: no such file or directory"),
        (("import", __file__), "cannot detect the format of"),
        (("export", __file__), "exists and is not a directory"),
        (("export", "/proc/nowhere/out"), "/proc/nowhere"),
        (("export", "/proc/nowhere/out.jsonl"), "no such file or directory"),
    ],
)
def test_unusable_path_is_rejected(pair: Daemons, arguments: tuple[str, ...], told: str) -> None:
    """An unusable import or export path produces one error and no traceback."""
    result = run_command(pair, "kv", *arguments, "--node", "a")

    assert result.returncode in (1, 2)
    assert told in result.stderr
    assert "Traceback" not in result.stderr


# Many keys


def test_ten_thousand_keys(pair: Daemons, on: Clients) -> None:
    """10,000 keys can be written in one call, read in one call on another node, and exported.

    If a batch contains a key twice, the last value wins.
    """
    a, b = on
    items = [(f"many/{number:05}", str(number)) for number in range(10_000)]
    versions = a.put_many([*items, ("many/00000", "the last one")])
    await_same(a, b)
    keys = [key for key, _ in items]
    found = list(b.get_many([*keys, "none", keys[1]]))

    assert len(versions) == len(set(versions)) == 10_001
    assert [item.value.decode() for item in found[:10_000]] == ["the last one", *(v for _, v in items[1:])]
    assert [item.version for item in found[1:10_000]] == versions[1:10_000]
    assert (found[10_000], found[10_001].key) == (None, b"many/00001")
    lines = run_command(pair, "kv", "export", "-", "--prefix", "many/", "--node", "b").stdout.splitlines()
    assert [json.loads(line)["key"] for line in lines] == keys


def test_large_values_are_read_in_pages(on: Clients) -> None:
    """`get_many` returns far more data than fits into one response, in the requested order."""
    a, _ = on
    content = {f"{number:03}": bytes([number]) * VALUE_BYTES_MAX for number in range(20)}
    a.put_many(content)
    wanted = [*reversed(content)] * 12

    assert [item.value for item in a.get_many(wanted)] == [content[key] for key in wanted]


def test_oversized_value_error_names_the_key(on: Clients) -> None:
    """The error for an oversized value in `put_many` names the key, and the connection stays usable."""
    a, _ = on
    with pytest.raises(PeernodeError, match="'large': the value has 262145 bytes") as refused:
        a.put_many({"small": "1", "large": b"x" * (VALUE_BYTES_MAX + 1)})

    assert refused.value.code == "too_large"
    a.put("after", "1")
    assert a.get("after").value == b"1"


def test_abandoned_iterators_do_not_affect_later_calls(on: Clients) -> None:
    """Responses for an abandoned `scan` or `get_many` are discarded, not mistaken for those of later calls."""
    a, _ = on
    a.put_many((f"{number:04}", "x" * 1000) for number in range(3000))
    for _ in zip(a.scan(page=10), range(15), strict=False):
        a.put("between", "1")
    for _ in zip(a.get_many(f"{number:04}" for number in range(3000)), range(5), strict=False):
        pass

    assert a.get("0001").value == b"x" * 1000
    calls = a._channels.call_channel()._connection.rpc
    assert (calls.responses, calls._pending) == ({}, {}), "no state remains for abandoned calls"


# Retries and durability


def test_repeated_request_id_is_idempotent(pair: Daemons, on: Clients) -> None:
    """A retry, even from another client, gets the first write's version. Another value is refused."""
    a, _ = on
    first = a.put("k", "first", request_id=b"sixteen bytes id")
    again = run_json(pair, "set", "k", "first", "--request-id", "sixteen bytes id", "--node", "a")
    other = run_command(pair, "set", "k", "other", "--request-id", "sixteen bytes id", "--node", "a")
    short = run_command(pair, "set", "k", "v", "--request-id", "short", "--node", "a")

    assert (again["version"], a.get("k").value) == (first, b"first")
    assert other.returncode == 2 and "other content" in other.stderr
    assert (short.returncode, short.stderr) == (
        2,
        "error: a request_id must have 16 to 64 random bytes\n",
    )


def test_memory_durability_write_is_visible_immediately(pair: Daemons, on: Clients) -> None:
    """A write with durability `memory` is accepted and immediately readable."""
    run_json(pair, "set", "k", "v", "--durability", "memory", "--node", "a")
    on[0].put("k", "w", durability="memory")

    assert on[0].get("k").value == b"w"


@pytest.mark.parametrize("name", ["keys.jsonl", "directory"])
def test_failed_export_does_not_pass_as_whole(
    pair: Daemons, on: Clients, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Its keys can be loaded, but with exit code 1, until a successful export replaces it."""
    on[0].put("key", "value")
    target, damaged = tmp_path / name, Skipped(b"other", "damaged", is_failure=True)
    with monkeypatch.context() as patch:
        patch.setattr(import_export, "report_gaps", lambda _, report: report.skip(damaged))
        exported = run_command(pair, "kv", "export", str(target))
    assert exported.returncode == 1 and exported.stderr.endswith(" s; 1 failed\n")

    for command in [("kv", "import"), *[("restore", "--overwrite")] * target.is_file()]:
        loaded = run_command(pair, *command, str(target))
        assert loaded.returncode == 1 and "failed export" in loaded.stderr and "1 key," in loaded.stderr
    run_json(pair, "kv", "export", target, "--force")
    assert run_json(pair, "kv", "import", target)["imported"] == 1


def test_interrupted_export_to_a_pipe_is_marked(
    pair: Daemons, on: Clients, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The mark is not mistaken for a JSON document, even if it is the only line."""

    def fail(*_: object) -> None:
        raise PeernodeError("the daemon has stopped")

    monkeypatch.setattr(import_export, "recheck_shards", fail)
    (file := tmp_path / "keys.json").write_text(run_command(pair, "kv", "export", "-").stdout)
    loaded = run_command(pair, "kv", "import", str(file))
    assert loaded.returncode == 1 and "failed export" in loaded.stderr and contents_of(on[0]) == {}


def test_import_repeats_what_a_backup_says_it_lacks(pair: Daemons, tmp_path: Path) -> None:
    """`restore` is not the only command that reads a backup."""
    (file := tmp_path / "all.jsonl").write_text('{"backup": "end", "keys": 0, "torn": ["bank"]}\n')
    loaded = run_command(pair, "kv", "import", str(file))
    assert loaded.returncode == 1 and "keyspace bank: the backup has failed" in loaded.stderr
