"""`backup`, `restore`, `kv export`, `kv import` and `get` move the content of blobs, never a bare reference."""

import json
import subprocess
import sys
from collections.abc import Iterator
from os import urandom
from pathlib import Path

import pytest

from peernode.client import Client, Conflict
from peernode.client.blobs import CHUNK_BYTES_MAX, Blobs, split_value
from peernode.limits import BASE_IMAGE_FILE_BYTES_MIN
from tests.e2e.bridges.keep import rows, write
from tests.e2e.harness.daemons import Daemons, daemons_in, environment
from tests.e2e.harness.patched_daemon import patched
from tests.waiting import DEADLINE_S, wait_until

from .content import chunks_named_by, files_of, load, store

PROMPT_COLLECTION = patched("""
from peernode.features.blobs import limits
from peernode.protocol import limits as protocol_limits
limits.BLOB_POLL_S, protocol_limits.BLOB_COLLECT_DELAY_S = 0.05, 0.0
""")
WITHOUT_WAIT_FOR_CHUNKS = f"""
from peernode.cli import blob_transfer, global_options, main
blob_transfer.STALL_S, global_options.DEFAULT_TIMEOUT_S = 0, {DEADLINE_S}
main()
"""


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """Two separate clusters of one node each, `a` and `z`."""
    with daemons_in(tmp_path_factory.mktemp("backup")) as daemons:
        daemons("a").start(prefix=PROMPT_COLLECTION)
        daemons("z", "other").start()
        yield daemons


@pytest.fixture
def a(clusters: Daemons) -> Iterator[Client]:
    with clusters.all[0].connect() as client:
        yield client


@pytest.fixture
def z(clusters: Daemons) -> Iterator[Client]:
    with clusters.all[1].connect() as client:
        yield client


def run(clusters: Daemons, node: str, *arguments: str | Path, exit_code: int = 0) -> str:
    result = clusters.command(*map(str, arguments), "--node", node, "--timeout", f"{DEADLINE_S}s")
    assert result.returncode == exit_code, result.stderr
    return result.stdout + result.stderr


def start(clusters: Daemons, *arguments: str, node: str = "a") -> subprocess.Popen[bytes]:
    command = [
        sys.executable,
        "-P",
        "-m",
        "peernode",
        *arguments,
        "--node",
        node,
        "--timeout",
        f"{DEADLINE_S}s",
    ]
    return subprocess.Popen(command, stdout=subprocess.PIPE, env=environment(clusters.home))


def test_restore_brings_back_blobs(clusters: Daemons, a: Client, z: Client, tmp_path: Path) -> None:
    """Content, TTL, the rest of the value and all siblings survive, in each policy. A repetition changes nothing."""
    chunks, file = [urandom(CHUNK_BYTES_MAX), b"end"], tmp_path / "all.jsonl"
    a.create_keyspace("voted", "coordinated")
    a.create_keyspace("notes", "manual")
    ref = store(a, "default", "k", chunks, b"\xffrest", ttl_ms=3_600_000)
    store(a, "default", "empty", [])
    store(a, "voted", "k", chunks)
    for data in (b"one", b"two"):
        store(a, "notes", "k", [data], context="")
    a.call("kv.put", key="k", value="small", keyspace="notes", context="")
    run(clusters, "a", "backup", file)
    assert file.read_text().startswith('{"backup": 3,')
    run(clusters, "z", "restore", file)
    assert json.loads(run(clusters, "z", "restore", file, "--json"))["restored"] == 0
    assert load(z, "default", "k") == load(z, "voted", "k") == chunks
    assert load(z, "default", "empty") == []
    item = z.get("k")
    assert item is not None and item.expires_in_ms and split_value(item.value) == (ref, b"\xffrest")
    with pytest.raises(Conflict) as conflict:
        z.get("k", keyspace="notes")
    small, *large = sorted((it["value"] or b"" for it in conflict.value.siblings), key=len)
    assert (small, sorted(chunks_named_by(z, "notes", it) for it in large)) == (
        b"small",
        [[b"one"], [b"two"]],
    )


def test_overwrite_during_a_backup_keeps_keys_together(
    clusters: Daemons, a: Client, z: Client, tmp_path: Path
) -> None:
    """Keys that are replaced while a blob is being written out are all saved as they were scanned."""
    chunks, file = [urandom(CHUNK_BYTES_MAX) for _ in range(8)], tmp_path / "all.jsonl"
    store(a, "busy", "base", chunks)
    store(a, "busy", "next", [b"old"])
    a.put_many({f"page/{number:04}": "old" for number in range(3000)}, keyspace="busy")
    with start(clusters, "backup", "-") as backup:
        assert backup.stdout is not None
        lines = [next(backup.stdout)]
        while b'"key": "base"' not in lines[-1]:
            lines.append(next(backup.stdout))
        a.put_many(dict.fromkeys(("base", "next", "page/2999"), "new"), keyspace="busy")
        file.write_bytes(b"".join([*lines, *backup.stdout]))
    assert backup.returncode == 0
    run(clusters, "z", "restore", file)
    assert (load(z, "busy", "base"), load(z, "busy", "next")) == (chunks, [b"old"])
    assert {it.value for it in z.scan("page/", keyspace="busy")} == {b"old"}


def test_export_reads_a_key_again_if_its_blob_is_gone(clusters: Daemons, a: Client) -> None:
    """The blob that is being written out stays, and a later one that was collected gives way to its successor."""
    ref = store(a, "changing", "first", [urandom(CHUNK_BYTES_MAX) for _ in range(6)])
    store(a, "changing", "second", [b"collected"])
    with start(clusters, "kv", "export", "-", "--keyspace", "changing") as export:
        assert export.stdout is not None
        next(export.stdout)
        a.delete("first", keyspace="changing")
        successor = store(a, "changing", "second", [b"successor"])
        wait_until(lambda: not files_of(clusters.all[0], b"collected"))
        saved = [it["blob"] for it in map(json.loads, export.stdout) if "blob" in it]
    assert (export.returncode, saved) == (0, [ref.hash.hex(), successor.hash.hex()])


def test_lost_chunk_fails_the_backup_until_it_is_restored(
    clusters: Daemons, a: Client, tmp_path: Path
) -> None:
    """The key is named and left out of a file that is otherwise usable. An earlier backup repairs the blob."""
    chunks, good, bad = [urandom(100), urandom(100)], tmp_path / "good.jsonl", tmp_path / "bad.jsonl"
    ref = store(a, "damaged", "photo", chunks)
    run(clusters, "a", "backup", good)
    (path,) = files_of(clusters.all[0], chunks[1])
    path.write_bytes(bytes(100))
    result = subprocess.run(
        [sys.executable, "-P", "-c", WITHOUT_WAIT_FOR_CHUNKS, "backup", bad, "--node", "a"],
        env=environment(clusters.home),
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1 and "failed photo: its blob in the keyspace damaged" in result.stderr
    assert ref.hash.hex() not in bad.read_text()
    run(clusters, "a", "restore", bad)
    run(clusters, "a", "restore", good)
    assert load(a, "damaged", "photo") == chunks
    assert Blobs(a, "damaged").state(ref, DEADLINE_S).is_complete


def test_export_import_and_get_carry_the_content(
    clusters: Daemons, a: Client, z: Client, tmp_path: Path
) -> None:
    """A file that lacks a chunk creates no key, and an export to a directory reports the key as a failure."""
    file, keyspace = tmp_path / "keys.jsonl", ("--keyspace", "moved")
    store(a, "moved", "k", [b"first ", b"second"])
    assert run(clusters, "a", "get", "k", *keyspace) == "first second"
    assert json.loads(run(clusters, "a", "get", "k", "--json", *keyspace))["blob_size"] == 12
    assert "names a blob" in run(clusters, "a", "kv", "export", tmp_path / "out", *keyspace, exit_code=1)
    run(clusters, "a", "kv", "export", file, *keyspace)
    run(clusters, "z", "kv", "import", file, "--keyspace", "whole", "--prefix", "new/")
    assert load(z, "whole", "new/k") == [b"first ", b"second"]
    first, _, value = file.read_text().splitlines(keepends=True)
    file.write_text(first + value)
    assert "chunks are missing" in run(clusters, "z", "kv", "import", file, "--keyspace", "cut", exit_code=1)
    assert not list(z.scan(keyspace="cut"))


def test_large_database_is_restored_into_another_cluster(
    clusters: Daemons, a: Client, tmp_path: Path
) -> None:
    """`sql keep` rebuilds a file from the restored base image and the changes that followed it."""
    source, copy, file = tmp_path / "source.db", tmp_path / "copy.db", tmp_path / "all.jsonl"
    write(source, f"CREATE TABLE t (v); INSERT INTO t VALUES (randomblob({BASE_IMAGE_FILE_BYTES_MIN}))")
    options = ("--keyspace", "app", "--ttl", "1m")
    a.create_keyspace("app", "coordinated")
    with start(clusters, "sql", "keep", str(source), *options) as writer:
        try:
            wait_until(lambda: a.get("base", keyspace="app"))
            head = wait_until(lambda: a.get("head", keyspace="app"))
            write(source, "INSERT INTO t VALUES ('later')")
            wait_until(lambda: a.get("head", keyspace="app") != head)
        finally:
            writer.terminate()
    assert writer.returncode == 0
    run(clusters, "a", "backup", file)
    run(clusters, "z", "restore", file)
    with start(clusters, "sql", "keep", str(copy), *options, node="z") as keeper:
        try:
            wait_until(lambda: rows(copy, "SELECT count(*) FROM t") == [(2,)])
        finally:
            keeper.terminate()
    is_equal = rows(copy, "SELECT * FROM t") == rows(source, "SELECT * FROM t")
    assert is_equal
