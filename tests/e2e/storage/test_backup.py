"""Backing up a cluster and restoring it into the same or another cluster, without overwriting newer values."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from peernode.client import Client

from ...waiting import wait_until
from ..harness.daemons import Daemons, daemons_in, environment

CONTENT = {
    b"plain": b"1",
    b"no utf8 \xff": b"\xfe\0",
    "größe".encode(): "\u2028 x".encode(),
    b"new\nline": b"",
}


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """Two single-node clusters, whose nodes are named `from` and `to`."""
    with daemons_in(tmp_path_factory.mktemp("backup")) as daemons:
        daemons("from", "one").start()
        daemons("to", "two").start()
        yield daemons


@pytest.fixture
def clients(two: Daemons) -> Iterator[tuple[Client, Client]]:
    """Clients of the source and target clusters, whose default keyspaces have been emptied."""
    source, target = (daemon.connect(timeout_s=30) for daemon in two.all)
    for node in (source, target):
        node.call_many([("kv.delete", {"key": item.key}) for item in node.scan()])
    yield source, target
    source.close()
    target.close()


def run_json(daemons: Daemons, *arguments: str | Path) -> dict[str, Any]:
    """Run a command with --json, assert that it succeeds, and return its output."""
    result = daemons.command(*map(str, arguments), "--json")
    assert result.returncode == 0, result.stderr
    info = json.loads(result.stdout)
    assert isinstance(info, dict)
    return info


def contents(node: Client, keyspace: str | None = None) -> dict[bytes, bytes]:
    return {item.key: item.value for item in node.scan(keyspace=keyspace)}


@pytest.mark.fast
@pytest.mark.parametrize("name", ["all.jsonl", "all.jsonl.gz"])
def test_backup_restores_fully_into_another_cluster(
    two: Daemons, clients: tuple[Client, Client], tmp_path: Path, name: str
) -> None:
    """A restore preserves binary data, keyspace policies and TTLs, and is idempotent."""
    source, target = clients
    bank, plain = f"bank {name}", f"ünnamed {name}"
    source.put_many(CONTENT)
    source.create_keyspace(bank, "coordinated", voters=["from"])
    source.put_many({"alice": "100", "bob": "7"}, keyspace=bank)
    source.create_keyspace(f"empty {name}")
    source.put("session", "s", keyspace=plain, ttl=3600)
    source.put("short", "s", keyspace=plain, ttl=0.3)
    written = run_json(two, "backup", tmp_path / name, "--node", "from")
    wait_until(lambda: b"short" not in contents(source, plain))
    restored = run_json(two, "restore", tmp_path / name, "--node", "to")
    again = run_json(two, "restore", tmp_path / name, "--node", "to")

    assert (contents(target), contents(target, bank)) == (CONTENT, {b"alice": b"100", b"bob": b"7"})
    assert contents(target, plain) == {b"session": b"s"}
    remaining_ms = target.get("session", keyspace=plain).expires_in_ms
    assert remaining_ms is not None
    assert remaining_ms <= 3_600_000
    assert target.keyspace(bank)["policy"] == "coordinated"
    assert {bank, f"empty {name}"} <= set(restored["keyspaces_created"])
    assert "so voters were chosen automatically" in restored["notes"][0]
    assert (again["restored"], again["keyspaces_created"]) == (0, [])
    assert again["existing"] + again["expired"] == written["backed_up"]
    assert (tmp_path / name).stat().st_mode & 0o777 == 0o600


def test_restore_keeps_newer_values(two: Daemons, clients: tuple[Client, Client], tmp_path: Path) -> None:
    """A restore writes only missing keys, or all keys with --overwrite. It never deletes a key."""
    source, _ = clients
    source.put_many({"changed": "old", "deleted": "old"})
    run_json(two, "backup", tmp_path / "x", "--node", "from")
    source.put_many({"changed": "new", "later": "new"})
    source.delete("deleted")
    first = run_json(two, "restore", tmp_path / "x", "--node", "from")
    after_first = contents(source)
    run_json(two, "restore", tmp_path / "x", "--node", "from", "--overwrite")

    assert after_first == {b"changed": b"new", b"deleted": b"old", b"later": b"new"}
    assert first["restored"] == 1
    assert contents(source) == {b"changed": b"old", b"deleted": b"old", b"later": b"new"}


def test_restore_keeps_existing_coordinated_keys(
    two: Daemons, clients: tuple[Client, Client], tmp_path: Path
) -> None:
    """In a coordinated keyspace, a restore writes each missing key and leaves the others unchanged."""
    source, _ = clients
    source.create_keyspace("votes", "coordinated", voters=["from"])
    source.put_many({f"{number:03}": "old" for number in range(300)}, keyspace="votes")
    run_json(two, "backup", tmp_path / "x", "--node", "from")
    source.put("007", "new", keyspace="votes")
    for key in ("001", "299"):
        source.delete(key, keyspace="votes")
    restored = run_json(two, "restore", tmp_path / "x", "--node", "from")

    expected = {b"%03d" % number: b"old" for number in range(300)} | {b"007": b"new"}
    assert (contents(source, "votes"), restored["restored"]) == (expected, 2)


def test_dropped_keyspace_is_restored_with_its_voters(two: Daemons, tmp_path: Path) -> None:
    """Explicit voters are restored as explicit, so they do not change as members join and leave."""
    with two.all[0].connect(timeout_s=30) as source:
        created = source.create_keyspace("dropped", "coordinated", voters=["from"])
        source.put("k", "v", keyspace="dropped")
        run_json(two, "backup", tmp_path / "x", "--node", "from")
        source.drop_keyspace("dropped", created["id"])
        run_json(two, "restore", tmp_path / "x", "--node", "from")
        info = source.keyspace("dropped")

        assert ([voter["name"] for voter in info["voters"]], info["picked"]) == (["from"], False)
        assert contents(source, "dropped") == {b"k": b"v"}


def test_backup_under_load_is_complete(two: Daemons, clients: tuple[Client, Client], tmp_path: Path) -> None:
    """A backup contains every unchanged key, even while neighbouring keys are being written."""
    source, target = clients
    steady = {b"%05d" % number: b"steady" for number in range(0, 10_000, 2)}
    source.put_many(steady)
    stop = threading.Event()

    def write() -> None:
        with two.all[0].connect(timeout_s=30) as other:
            number = 1
            while not stop.is_set():
                other.put(f"{number % 10_000:05}", "moving")
                number += 2

    writer = threading.Thread(target=write)
    writer.start()
    try:
        run_json(two, "backup", tmp_path / "x", "--node", "from")
    finally:
        stop.set()
        writer.join()
    run_json(two, "restore", tmp_path / "x", "--node", "to")

    assert {key: value for key, value in contents(target).items() if value == b"steady"} == steady


def test_corrupt_backup_restores_nothing(
    two: Daemons, clients: tuple[Client, Client], tmp_path: Path
) -> None:
    """Restoring a corrupt file writes nothing, and prints the bad line's number and a hint."""
    source, target = clients
    source.put_many({f"{number:04}": "v" for number in range(1000)})
    whole = tmp_path / "whole"
    run_json(two, "backup", whole, "--node", "from")
    run_json(two, "backup", tmp_path / "whole.gz", "--node", "from")
    lines = whole.read_bytes().splitlines(keepends=True)
    first = next(number for number, line in enumerate(lines) if b'"0000"' in line)
    compressed = (tmp_path / "whole.gz").read_bytes()
    changed = [*lines[: first + 5], lines[first + 5].replace(b'"v"', b'"w"'), *lines[first + 6 :]]
    bad = {
        "cut between lines": (
            b"".join(lines[:-1]),
            f":{len(lines)}: the backup is truncated: its last line is missing",
        ),
        "cut in a line": (b"".join(lines[:500])[:-9], ":500: the backup is truncated at this line"),
        "a line is missing": (b"".join(lines[:600] + lines[601:]), f":{len(lines) - 1}: "),
        "a value was changed": (b"".join(changed), f":{len(lines)}: checksum mismatch"),
        "packed and cut": (
            compressed[: len(compressed) // 2],
            "the compressed file is truncated or damaged at this line",
        ),
        "foreign": (b"name;value\n1;2\n", ":1: invalid JSON"),
        "empty": (b"", ":1: the file is empty"),
    }
    for name, (content, message) in bad.items():
        (tmp_path / "bad").write_bytes(content)
        result = two.command("restore", str(tmp_path / "bad"), "--node", "to")
        error, hint = result.stderr.splitlines()
        assert (result.returncode, message in error, hint[:6]) == (2, True, "hint: "), (name, result.stderr)
    assert contents(target) == {}


def test_pipes_and_other_files(two: Daemons, clients: tuple[Client, Client], tmp_path: Path) -> None:
    """`restore -` accepts a backup, an export or selected lines, and `kv import -` accepts a backup."""
    source, target = clients
    source.put_many({"a": "1", "b": "2"})
    command, env = [sys.executable, "-P", "-m", "peernode"], environment(two.home)
    piped = subprocess.run(
        [*command, "backup", "-", "--node", "from"], capture_output=True, env=env, check=True
    )

    def restored(content: bytes, *words: str) -> dict[bytes, bytes]:
        for key in contents(target):
            target.delete(key)
        subprocess.run(
            [*command, *words, "--node", "to"], input=content, env=env, check=True, capture_output=True
        )
        return contents(target)

    exported = two.command("kv", "export", "-", "--all-keyspaces", "--node", "from").stdout.encode()
    picked = b"".join(line for line in piped.stdout.splitlines(keepends=True) if b'"key": "b"' in line)
    assert restored(piped.stdout, "restore", "-") == {b"a": b"1", b"b": b"2"}
    assert restored(piped.stdout, "kv", "import", "-") == {b"a": b"1", b"b": b"2"}
    assert restored(exported, "restore", "-") == {b"a": b"1", b"b": b"2"}
    assert restored(picked, "restore", "-") == {b"b": b"2"}


def test_another_policy_is_refused_before_anything_is_written(
    two: Daemons, clients: tuple[Client, Client], tmp_path: Path
) -> None:
    """A restore fails if a keyspace exists with another policy. The error names both policies."""
    source, target = clients
    source.put("k", "v")
    source.create_keyspace("clash", "coordinated")
    target.create_keyspace("clash", "lww")
    run_json(two, "backup", tmp_path / "x", "--node", "from")
    result = two.command("restore", str(tmp_path / "x"), "--node", "to")

    assert "the keyspace clash has policy lww in this cluster, but coordinated in the file" in result.stderr
    assert (result.returncode, contents(target)) == (6, {})


def test_a_pipe_is_written_and_not_replaced(
    two: Daemons, clients: tuple[Client, Client], tmp_path: Path
) -> None:
    """A backup to a named pipe writes into the pipe instead of replacing it with a file."""
    clients[0].put("k", "v")
    os.mkfifo(tmp_path / "pipe")
    read: list[bytes] = []
    reader = threading.Thread(target=lambda: read.append((tmp_path / "pipe").read_bytes()))
    reader.start()
    run_json(two, "backup", tmp_path / "pipe", "--node", "from")
    reader.join()

    assert (tmp_path / "pipe").is_fifo()
    assert b'"key": "k"' in read[0]


def test_an_import_keeps_the_policies_of_a_backup(
    two: Daemons, clients: tuple[Client, Client], tmp_path: Path
) -> None:
    """`kv import`, which `restore` suggests for a corrupt backup, creates keyspaces with their policies."""
    source, target = clients
    source.create_keyspace("ledger", "coordinated")
    source.put("alice", "100", keyspace="ledger")
    run_json(two, "backup", tmp_path / "all.jsonl", "--node", "from")
    *lines, _ = (tmp_path / "all.jsonl").read_text().splitlines(keepends=True)
    (tmp_path / "cut.jsonl").write_text("".join(line for line in lines if '"ledger"' in line))
    run_json(two, "kv", "import", tmp_path / "cut.jsonl", "--node", "to")
    assert (target.keyspace("ledger")["policy"], contents(target, "ledger")) == (
        "coordinated",
        {b"alice": b"100"},
    )
