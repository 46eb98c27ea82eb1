"""Durability of acknowledged writes on real daemons: system call order, full disks and corrupt rows."""

import json
import os
import re
import resource
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from peernode.client import Client, PeernodeError
from peernode.log import Log
from peernode.runtime.disk_health import DiskHealth

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.full_disk import fill, small_disk
from ..harness.journal import BYPASSES_JOURNAL, KEEPS_JOURNAL, journal_bytes, journal_files
from ..harness.patched_daemon import patched
from ..harness.system_calls import Call, read_calls, traced
from ..harness.wrong_clock import Clock
from .store_files import contents, flip_bit, try_put

CALLS = "pwrite64,write,fdatasync,fsync,sendto,sendmsg,recvfrom"
SYNCHRONOUS_OFF = """
from peernode.store import writer
honest = writer.open_writer
def hasty(*arguments):
    connection = honest(*arguments)
    connection.execute("PRAGMA synchronous=OFF")
    return connection
writer.open_writer = hasty
"""
JOURNAL_UNSYNCED = "from peernode.store.journal import files; files.sync_file = lambda *_, **__: None"


# The order of system calls


@pytest.mark.parametrize("patch", ["", BYPASSES_JOURNAL], ids=["journal", "direct"])
def test_every_acknowledgement_follows_a_sync(daemons: Daemons, patch: str) -> None:
    """Between the last write of a commit to the journal or WAL and the reply, a sync of that file began and ended."""
    a = daemons("a")
    with traced(a, CALLS, prefix=patched(patch)) as trace:
        values = write_one_by_one(a)

    assert unsynced(read_calls(trace), values) == []


@pytest.mark.long
@pytest.mark.parametrize(
    "patch", [JOURNAL_UNSYNCED, BYPASSES_JOURNAL + SYNCHRONOUS_OFF], ids=["journal", "direct"]
)
def test_the_check_of_syncs_can_fail(daemons: Daemons, patch: str) -> None:
    """The system call check flags every put of a daemon that does not sync its commits."""
    a = daemons("a")
    with traced(a, CALLS, prefix=patched(patch)) as trace:
        values = write_one_by_one(a)

    assert unsynced(read_calls(trace), values) == values


def write_one_by_one(daemon: Daemon) -> list[str]:
    """Write twenty values, each after the previous one is acknowledged, and return them."""
    values = [f"durable-{number:04d}-." for number in range(20)]
    with daemon.connect(timeout_s=20) as client:
        for value in values:
            client.put(f"key of {value}", value)
    return values


def unsynced(calls: list[Call], values: list[str]) -> list[str]:
    """Return the values that were acknowledged before their write was successfully synced."""
    return [value for value in values if not is_synced(calls, value)]


def is_synced(calls: list[Call], value: str) -> bool:
    request = next(call for call in calls if call.name == "recvfrom" and value in call.text)
    client = request.text.split(",")[0]
    response = next(call for call in calls if is_response(call, client) and call.began > request.ended)
    between = [call for call in calls if request.ended < call.began and call.ended < response.began]
    written = [
        call for call in between if call.name in ("pwrite64", "write") and "/store.sqlite" in call.text
    ]
    file = next((call.text.split(",")[0] for call in written if value in call.text), None)
    assert file, f"{value} was acknowledged and never written"
    *_, last = (call for call in written if call.text.startswith(file))
    return any(is_sync(call, file) and call.began > last.ended for call in between)


def is_response(call: Call, client: str) -> bool:
    return call.name in ("sendto", "sendmsg", "write") and call.text.startswith(f"{client},")


def is_sync(call: Call, file: str) -> bool:
    return (
        call.name in ("fdatasync", "fsync")
        and call.text.startswith(file)
        and call.text.rstrip().endswith("= 0")
    )


# A full disk


def test_a_full_disk_refuses_writes_and_nothing_else(daemons: Daemons) -> None:
    """On a full disk, writes fail with `storage_full`, but reads, links and membership keep working.

    A write that was not stored is never replicated.
    """
    a = daemons("a")
    with small_disk(a.directory):
        try:
            ballast = a.directory / "ballast"
            ballast.write_bytes(bytes(512 * 1024))
            a.start()
            b = daemons("b").start("--seed", a.address)
            wait_until(lambda: a.state_of("b") == "alive" and b.state_of("a") == "alive")
            with a.connect() as on_a, b.connect() as on_b:
                stored = fill(on_a)
                assert refused_put(on_a).code == "storage_full"
                assert refused_put(on_a).retryable
                check_node_still_works(daemons, a, b, stored)
                on_b.put("from b", "while a was full")
                wait_until(lambda: contents(on_b) == stored | {b"from b": b"while a was full"})

                ballast.unlink()
                wait_until(lambda: try_put(on_a, "after", "there is space again"))
                stored |= {b"from b": b"while a was full", b"after": b"there is space again"}
                for client in (on_a, on_b):
                    wait_until(lambda c=client: contents(c) == stored)
                wait_until(lambda: on_a.call("node.health") == {"healthy": True, "reasons": []})

            a.kill()
            a.start()
            with a.connect() as on_a:
                assert contents(on_a) == stored
        finally:
            a.kill()


@pytest.mark.long
def test_exceeded_quota_is_treated_as_full_disk(daemons: Daemons) -> None:
    """An exceeded disk quota does not stop the daemon, although SQLite reports it as an I/O error."""
    a = daemons("a")
    with (
        traced(a, "pwrite64", prefix=("-e", "inject=pwrite64:error=EDQUOT:when=100..130")),
        a.connect() as node,
    ):
        wait_until(lambda: not try_put(node, "k", "v"))
        wait_until(lambda: try_put(node, "k", "there is room again"))


def test_refused_write_suggests_raising_the_quota(daemons: Daemons) -> None:
    """If a disk with free space refuses writes, the error, the log and `doctor` all name the quota as a remedy."""
    a = daemons("a").start()
    with a.connect() as node:
        resource.prlimit(a.pid, resource.RLIMIT_FSIZE, (64 << 10, resource.RLIM_INFINITY))
        with pytest.raises(PeernodeError) as refused:
            node.put("k", bytes(128 << 10))
        assert "raise its quota" in refused.value.hint
        wait_until(lambda: "raise its quota" in a.log.read_text())
        assert "raise its quota" in " ".join(daemons.command("doctor").stdout.split())


@pytest.mark.parametrize("end", [Daemon.kill, Daemon.terminate])
def test_a_start_on_a_full_disk_serves_reads(end: Callable[[Daemon], object], daemons: Daemons) -> None:
    """A daemon that cannot persist its new run serves only reads, and becomes ready once space is freed."""
    a = daemons("a")
    with small_disk(a.directory):
        try:
            with a.start().connect() as node:
                node.put("color", "blue")
            end(a)
            ballast = a.directory / "ballast"
            with pytest.raises(OSError, match="No space left"), ballast.open("wb", buffering=0) as file:
                while True:
                    file.write(bytes(4096))
            a.launch()
            wait_until(lambda: "store.full" in a.log.read_text())
            with a.connect() as node:
                assert node.get("color").value == b"blue"
                assert not try_put(node, "color", "red")
                assert not a.out.read_text()
                ballast.unlink()
            a.await_ready()
            with a.connect() as node:
                assert try_put(node, "color", "red")
        finally:
            a.kill()


def test_slow_disk_is_reported(daemons: Daemons) -> None:
    """Slow syncs are reported in the log and by `health`, and `status` shows their latency."""
    a = daemons("a")
    slow = ("-e", "inject=fdatasync,fsync:delay_exit=300ms", *(f"-P{file}" for file in journal_files(a)))
    with traced(a, "fdatasync,fsync", prefix=slow), a.connect(timeout_s=30) as node:
        for _ in range(3):
            node.put("k", "v")
        (reason,) = node.health()["reasons"]
        assert reason.startswith("the disk is slow: each write waits")
        assert node.status()["sync_ms"] >= 300
    assert " warning store.slow " in a.log.read_text()


def test_disk_stays_full_until_enough_space_is_freed(daemons: Daemons) -> None:
    """One small successful write does not clear the disk-full state, which is logged as one warning."""
    a = daemons("a")
    with small_disk(a.directory):
        try:
            (a.directory / "ballast").write_bytes(bytes(1300 << 10))
            (a.directory / "gap").write_bytes(bytes(100 << 10))
            with a.start().connect() as node:
                wait_until(lambda: not try_put(node, "large", "x" * 250_000 + os.urandom(8).hex()))
                (a.directory / "gap").unlink()  # whether SQLite leaves a gap itself depends on its version
                wait_until(lambda: try_put(node, "small", "v"))
                assert (node.status()["store"], node.health()["healthy"]) == ("full", False)
                (a.directory / "ballast").unlink()
                assert (node.status()["store"], node.health()["healthy"]) == ("ok", True)
        finally:
            a.kill()
    assert re.findall(r"\w+ store\.(?:failed|works)", a.log.read_text()) == [
        "warning store.failed",
        "info store.works",
    ]


def test_failure_handled_after_space_is_freed_is_not_taken_for_quota(tmp_path: Path) -> None:
    """A write failure that the main thread handles only after space was freed is not taken for a quota."""
    with small_disk(directory := tmp_path / "disk"):
        disk = DiskHealth(directory, Log("error", lambda: 0), now_s=lambda: 0.0)
        (directory / "ballast").write_bytes(bytes(2000 << 10))
        disk.on_commit_failed(8000, "full")
        assert disk.measure().recent_error == "full"
        (directory / "ballast").unlink()
        disk.on_commit_failed(10, "full")
        assert disk.measure().recent_error == ""
        disk.on_commit_failed(10, "a quota")
        assert disk.measure().recent_error == "a quota"


def refused_put(client: Client) -> PeernodeError:
    with pytest.raises(PeernodeError) as refused:
        client.put("refused", b"\xff" * 8000)
    return refused.value


def check_node_still_works(daemons: Daemons, a: Daemon, b: Daemon, stored: dict[bytes, bytes]) -> None:
    """Check that a, whose disk is full, serves reads, reports the problem, and takes part in membership."""
    with a.connect() as on_a:
        assert contents(on_a) == stored
        assert on_a.status()["store"] == "full"
        (reason,) = on_a.call("node.health")["reasons"]
        assert reason.startswith("the database cannot accept writes")
    since_s = time.time()
    c = daemons("c").start("--seed", b.address)
    wait_until(lambda: a.state_of("c") == "alive" and c.state_of("a") == "alive")
    with b.connect() as on_b:
        member = next(m for m in on_b.members() if m["name"] == "a")
        assert (member["state"], member["since_ms"] < since_s * 1000) == ("alive", True)
        assert contents(on_b) == stored
    c.terminate()


# Corrupt rows


def test_corrupt_row_is_reported_and_not_served(daemons: Daemons) -> None:
    """A flipped bit in a value fails reads of that key. Other keys and the daemon are unaffected."""
    a = daemons("a").start()
    with a.connect() as client:
        client.put("good", "intact")
        client.put("bad", "to be damaged")
    a.kill()
    flip_bit(a.directory / "store.sqlite", b"to be damaged")
    a.start()

    with a.connect() as client:
        with pytest.raises(PeernodeError) as damaged:
            client.get("bad")
        assert damaged.value.code == "internal"
        assert damaged.value.message == "the stored entry is damaged: key b'bad' fails its checksum"
        assert client.get("good").value == b"intact"
        client.put("bad", "written again")
        assert client.get("bad").value == b"written again"
        assert contents(client) == {b"good": b"intact", b"bad": b"written again"}
    command = daemons.command("get", "good", "--node", "a")
    assert (command.returncode, command.stdout) == (0, "intact")


def test_corrupt_row_does_not_hide_other_keys(daemons: Daemons) -> None:
    """`ls`, export and backup output all intact keys, name the corrupt one, and exit with 1.

    A client's scan raises an error unless it opts in to skipping corrupt keys.
    """
    a = daemons("a").start()
    with a.connect() as client:
        for key in ("a", "bad", "c"):
            client.put(key, f"to be damaged: {key}")
    a.kill()
    flip_bit(a.directory / "store.sqlite", b"to be damaged: bad")
    a.start()

    for form, listed in (("raw", "a\nc\n"), ("json", '{"items": [{"key": "a"')):
        result = daemons.command("ls", "--node", "a", "-o", form)
        assert (result.returncode, result.stdout.startswith(listed), "bad" in result.stderr) == (
            1,
            True,
            True,
        )
    one = json.loads(daemons.command("ls", "--node", "a", "--limit", "1", "--json").stdout)
    rest = daemons.command("ls", "--node", "a", "--after", one["next"])
    assert (rest.returncode, rest.stdout) == (1, "c\n")

    file = daemons.home / "all.jsonl"
    exported = daemons.command("kv", "export", str(file), "--node", "a")
    assert (exported.returncode, "failed bad: the key is damaged" in exported.stderr) == (1, True)
    *items, last = map(json.loads, file.read_text().splitlines())
    assert ([item["key"] for item in items], last) == (["a", "c"], {"export": "failed"})
    saved = daemons.command("backup", str(file), "--node", "a")
    assert (saved.returncode, "failed bad: the key is damaged" in saved.stderr) == (1, True)
    assert [json.loads(line).get("key") for line in file.read_text().splitlines()] == [None, "a", "c", None]
    with a.connect() as client, pytest.raises(PeernodeError, match="key b'bad' fails its checksum"):
        contents(client)


def test_expired_corrupt_row_does_not_stop_the_daemon(daemons: Daemons) -> None:
    """The background scan for expired rows must not crash the daemon on a corrupt row."""
    a = daemons("a").start()
    with a.connect() as client:
        client.put("bad", "to be damaged", ttl=3600)
        client.put("good", "expires with it", ttl=3600)
    a.kill()
    flip_bit(a.directory / "store.sqlite", b"to be damaged")
    a.start(prefix=Clock(daemons.home, "a", 7200).prefix)  # both rows have expired meanwhile

    with a.connect() as client:
        wait_until(lambda: client.status()["keys"] <= 1)  # the corrupt row is counted until the next scrub
        client.put("after", "alive")
        assert client.get("after").value == b"alive"


def test_corrupt_keyspace_definition_prevents_startup(daemons: Daemons) -> None:
    """The daemon exits on a corrupt keyspace definition. Ignoring it would misdirect writes to that name."""
    a = daemons("a").start()
    with a.connect() as client:
        client.create_keyspace("bank", "coordinated")
    a.kill()
    flip_bit(a.directory / "store.sqlite", b"\xabcoordinated")
    a.launch()

    assert a.wait() == 1
    assert re.search(
        r"error: the store is damaged: key b['\"]bank", a.log.read_text()
    )  # the rest of the key is random


def test_lost_store_is_reported(daemons: Daemons) -> None:
    """A daemon whose database is missing starts with a warning. A new data directory causes no warning."""
    a = daemons("a").start()
    a.terminate()
    assert "is gone" not in a.log.read_text()
    for file in a.directory.glob("store.sqlite*"):
        file.unlink()
    a.start()

    assert f"peernode: {a.directory}/store.sqlite is gone: this node has lost its keys" in a.log.read_text()


@pytest.mark.parametrize("suffix", ["", "-wal"])
def test_nothing_is_acknowledged_in_a_deleted_store(daemons: Daemons, suffix: str) -> None:
    """Writes fail once the open database or WAL is deleted, because they would vanish at exit.

    If only the WAL was deleted, no earlier write is lost.
    """
    a = daemons("a").start()
    with a.connect() as client:
        client.put("before", "1")
        a.directory.joinpath(f"store.sqlite{suffix}").unlink()
        with pytest.raises(PeernodeError):
            client.put("behind", "1")

    assert a.wait() == 1
    assert "store.sqlite or its WAL was deleted or replaced while it was in use" in a.log.read_text()
    a.start()
    with a.connect() as client:
        assert (client.get("before") is not None) == bool(suffix)


def test_nothing_is_acknowledged_in_a_deleted_journal(daemons: Daemons) -> None:
    """A daemon whose journal is deleted saves the acknowledged writes in its database, and stops."""
    a = daemons("a").start(prefix=patched(KEEPS_JOURNAL))
    with a.connect() as client:
        client.put("before", "1")
        for file in journal_files(a):
            file.unlink()
        with pytest.raises(PeernodeError):
            client.put("behind", "1")

    assert a.wait() == 1
    assert "journal-1 was deleted, replaced or truncated while it was in use" in a.log.read_text()
    with a.start().connect() as client:
        assert contents(client) == {b"before": b"1"}
    assert "store.loss" not in a.log.read_text()


def test_deleted_data_dir_is_reported(daemons: Daemons) -> None:
    """The daemon warns that its data directory is gone, because a restart would create a new cluster."""
    a = daemons("a").start()
    with a.connect() as client:
        wait_until(lambda: try_remove(a.directory))
        with pytest.raises(PeernodeError):
            client.put("k", "v")

    assert a.wait() == 1
    assert a.log.read_text().splitlines()[-1].startswith("peernode: hint: the data directory is gone too, ")


def try_remove(directory: Path) -> bool:
    """Try to delete a directory, and return whether it is gone. A daemon's concurrent write can prevent it."""
    shutil.rmtree(directory, ignore_errors=True)
    return not directory.exists()


def test_invalid_database_file_is_reported(daemons: Daemons) -> None:
    """If the database file holds garbage, the daemon exits with a hint, and starts once that is followed."""
    a = daemons("a").start()
    a.terminate()
    for file in a.directory.glob("store.sqlite*"):
        file.write_bytes(b"noise" * 20_000)
    a.launch()

    assert a.wait() == 1
    error, hint = a.log.read_text().splitlines()[-2:]
    assert error == "peernode: error: the store is damaged: file is not a database"
    assert hint.startswith(f"peernode: hint: move {a.directory}/store.sqlite and ")
    for file in a.directory.glob("store.sqlite*"):
        file.rename(a.directory.parent / file.name)
    a.start()


def test_a_stopped_daemon_leaves_its_store_in_one_file(daemons: Daemons) -> None:
    """A clean shutdown empties the journal and the WAL, so a copy of `store.sqlite` alone has all data."""
    a = daemons("a").start()
    with a.connect() as client:
        client.put("k", "v")
    a.terminate()
    assert journal_bytes(a) == b""
    for suffix in ("-wal", "-shm", ".journal-0", ".journal-1"):
        a.directory.joinpath(f"store.sqlite{suffix}").unlink(missing_ok=True)
    a.start()

    with a.connect() as client:
        assert contents(client) == {b"k": b"v"}
