"""Tests that `watch` delivers key changes to every kind of client, across nodes and pauses, without silent gaps."""

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import anyio
import pytest

import peernode
from peernode import Change, Changes, PeernodeError
from peernode.client import Client

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in, environment
from ..harness.ordering import paused

RESUMES = 30


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    """A cluster of three daemons named a, b and c."""
    with daemons_in(tmp_path) as made:
        made.start("abc")
        yield made


@contextmanager
def watching(daemons: Daemons, *options: str, node: str = "a") -> Iterator[tuple[Path, int]]:
    """Run `peernode watch`, wait until it is connected, and yield its output file and process id."""
    out, log = daemons.home / "watch.out", daemons.home / "watch.err"
    command = [sys.executable, "-P", "-m", "peernode", "watch", "--node", node, *options]
    with out.open("w") as stdout, log.open("w") as stderr:
        process = subprocess.Popen(command, stdout=stdout, stderr=stderr, env=environment(daemons.home))
        try:
            wait_until(lambda: "watching" in log.read_text(), what="the watch")
            yield out, process.pid
            process.send_signal(signal.SIGINT)
            assert process.wait(DEADLINE_S) == 130
        finally:
            process.kill()
            process.wait()


def next_changes(changes: Changes, count: int) -> list[tuple[str, bytes, bytes | None]]:
    """Return the type, key and value of the next `count` changes."""
    received: list[Change] = []
    while len(received) < count:
        change = changes.hear(DEADLINE_S)
        assert change is not None or changes.is_complete, f"heard {received}, and no more"
        received += [change] if change is not None else []
    return [(change.type, change.key, change.value) for change in received]


def test_changes_are_delivered_in_order(daemons: Daemons) -> None:
    """A watch delivers the existing keys under its prefix, then puts, deletes and expiries from any node."""
    a, b, _ = daemons.all
    with a.connect() as node, b.connect() as other:
        node.put_many({"config/a": "1", "config/b": "2", "other": "3"}, acks=2)
        with node.watch("config/") as changes:
            assert next_changes(changes, 2) == [("put", b"config/a", b"1"), ("put", b"config/b", b"2")]
            wait_until(lambda: changes.hear(0.01) is None and changes.is_complete)
            other.put("config/a", "4", acks=1)
            other.put("other", "5", acks=1)
            wait_until(lambda: node.sync_status()["in_sync"])
            node.delete("config/b")
            assert sorted(next_changes(changes, 2)) == [
                ("delete", b"config/b", None),
                ("put", b"config/a", b"4"),
            ]
            other.put("config/a", "5", ttl=0.3, acks=1)
            received = next_changes(changes, 1)
            if received == [("put", b"config/a", b"5")]:  # a watcher that reads late sees only the last state
                received = next_changes(changes, 1)
            assert received == [("expire", b"config/a", None)]


def test_watch_resumes_on_any_node(daemons: Daemons) -> None:
    """A watch resumes from its token on another node, including the deletes and expiries it missed."""
    a, b, _ = daemons.all
    with a.connect() as node, b.connect() as other:
        node.put_many({"gone": "1", "short": "2"}, ttl=None)
        for ttl_s in (0.5, 2, 8, 32):  # the key has to outlive this block, however long the machine takes
            node.put("short", "2", ttl=ttl_s, acks=2)
            with node.watch(changes_only=True) as changes:
                node.put("x", "3")
                change = changes.hear(DEADLINE_S)
                is_complete = changes.is_complete
            if node.get("short") is not None:
                break
        assert change is not None
        assert (change.key, is_complete) == (b"x", True)
        node.delete("gone")
        wait_until(lambda: other.get("short") is None)
        with other.watch(resume=change.token) as changes:
            assert sorted(next_changes(changes, 2)) == [("delete", b"gone", None), ("expire", b"short", None)]
        with pytest.raises(PeernodeError, match="a different keyspace or prefix"):
            other.watch("x", resume=change.token)


def test_lost_history_causes_a_resync(daemons: Daemons) -> None:
    """Resuming from a write that only a dead node has yields `resync`, followed by all current keys.

    Resuming from the token of the `resync` also yields all keys, even after the dead node has returned.
    """
    a, b, c = daemons.all
    with a.connect() as node:
        node.put("k", "old", acks=2)
    for other in (b, c):
        other.kill()
    with a.connect() as node, node.watch() as changes:
        next_changes(changes, 1)
        node.put("k", "new")
        change = changes.hear(DEADLINE_S)
        assert change is not None
        assert change.value == b"new"
    a.kill()
    b.start()
    with b.connect() as node, node.watch(resume=change.token) as changes:
        resync = changes.hear(DEADLINE_S)
        assert resync is not None
        assert resync.type == "resync"
        assert next_changes(changes, 1) == [("put", b"k", b"old")]
    a.start()
    with b.connect() as node:
        wait_until(lambda: node.get("k").value == b"new")
        with node.watch(resume=resync.token) as changes:
            assert next_changes(changes, 1) == [("put", b"k", b"new")]


@pytest.mark.fast
def test_watch_command_prints_text_and_json(daemons: Daemons) -> None:
    """`peernode watch` prints changes immediately, survives a daemon restart, and puts a token in each JSON line."""
    a, _, _ = daemons.all

    def lines() -> list[dict[str, Any]]:
        return [json.loads(line) for line in out.read_text().splitlines()]

    with watching(daemons, "config/", "--json") as (out, _):
        with a.connect() as node:
            node.put("config/a", b"\xff")
        wait_until(lambda: len(lines()) == 1)
        a.kill()
        a.start()
        with a.connect() as node:
            node.delete("config/a")
        wait_until(lambda: len(lines()) == 2)
        assert [{**line, "version": "", "token": bool(line["token"])} for line in lines()] == [
            {
                "type": "put",
                "keyspace": "default",
                "key": "config/a",
                "value_b64": "/w==",
                "version": "",
                "token": True,
            },
            {"type": "delete", "keyspace": "default", "key": "config/a", "version": "", "token": True},
        ]
    with watching(daemons) as (out, _), a.connect() as node:
        node.put("config/\x1b[1m", "bold")
        wait_until(lambda: out.read_text() == "put     config/\\x1b[1m  bold\n")


def test_a_command_runs_for_each_burst(daemons: Daemons) -> None:
    """`watch -- COMMAND` runs once at the start, even with no keys, once per burst, and again after a failure."""
    a, _, _ = daemons.all
    script = 'echo "[$(grep -o \'"value": "[^"]*"\')]"; test ! -e fail || { rm fail; exit 3; }'
    fail, runs = daemons.home / "fail", ["[]"]

    def ran(*values: int) -> None:
        runs.append("[" + "\n".join(f'"value": "{value}"' for value in values) + "]")
        wait_until(lambda: out.read_text() == "\n".join(runs) + "\n", what=f"{runs}, not {out.read_text()}")

    command = ["--", "sh", "-c", f"cd {daemons.home}; {script}"]
    with watching(daemons, "config/", "--settle", "300ms", *command) as (out, pid), a.connect() as node:
        wait_until(lambda: out.read_text() == "[]\n")
        with paused(pid):  # otherwise a slow commit would end the burst
            for number in range(3):
                node.put("config/a", str(number))
        ran(0, 1, 2)
        fail.touch()
        node.put("config/a", "3")
        ran(3)
        ran(3)


def test_async_watch(daemons: Daemons) -> None:
    """The async client's watch works under asyncio and trio."""
    a, _, _ = daemons.all

    async def watch() -> None:
        async with peernode.connect(a.directory / "sock") as node, node.watch("k") as changes:
            await node.put("k", "v")
            async for change in changes:
                assert (change.type, change.key, change.value) == ("put", b"k", b"v")
                break
            assert changes.is_complete

    anyio.run(watch, backend="trio")
    anyio.run(watch, backend="asyncio")


@pytest.mark.long
def test_slow_watcher_gets_the_latest_state(daemons: Daemons) -> None:
    """A watcher that does not read blocks no writes, and later receives the latest state of each key."""
    a, _, _ = daemons.all
    value = bytes(100_000)
    with a.connect() as node, node.watch() as changes:
        for number in range(300):
            node.put(f"k{number % 3}", value + str(number).encode())
        mirror: dict[bytes, bytes | None] = {}
        while len(mirror) < 3 or any(it is None or int(it[len(value) :]) < 297 for it in mirror.values()):
            if (change := changes.hear(DEADLINE_S)) is not None:
                mirror[change.key] = change.value
        assert {int((it or b"")[len(value) :]) for it in mirror.values()} == {297, 298, 299}


@pytest.mark.long
def test_nothing_is_missed_across_kills_and_nodes(daemons: Daemons) -> None:
    """A watcher that resumes on random nodes, while nodes are killed, ends up with exactly the stored keys."""
    watch_across_nodes(daemons, RESUMES)


def watch_across_nodes(daemons: Daemons, resumes: int) -> None:
    """Resume a watch on random nodes during writes and kills, then check that it matches the store."""
    a, *others = daemons.all
    random, mirror = Random(1), dict[bytes, bytes]()
    token: str | None = None
    with writing(a):
        for _ in range(resumes):
            with random.choice(daemons.all).connect() as node, node.watch("w", resume=token) as changes:
                token = apply_changes(changes, mirror, random.randrange(1, 60)) or token
            if random.random() < 0.2:
                victim = random.choice(others)
                victim.kill()
                victim.start()
    with a.connect() as node:
        wait_until(lambda: all(item.expires_in_ms is None for item in node.scan("w")))
        with node.watch("w", resume=token) as changes:
            expected = {item.key: item.value for item in node.scan("w")}
            # An expiry is delivered shortly after reads stop returning the key.
            wait_until(
                lambda: mirror == expected or apply_changes(changes, mirror, 1000) is mirror,
                what=f"{mirror} to be {expected}",
            )


def apply_changes(changes: Changes, mirror: dict[bytes, bytes], count: int) -> str | None:
    """Apply up to `count` changes to `mirror`, stopping early once caught up. Return the last token."""
    token = None
    for _ in range(count):
        change = changes.hear(0.2)
        if change is None:
            if changes.is_complete:
                break
            continue
        assert change.type != "resync"
        token = change.token
        if change.value is not None:
            mirror[change.key] = change.value
        else:
            mirror.pop(change.key, None)
    return token


@contextmanager
def writing(daemon: Daemon) -> Iterator[None]:
    """Write, delete and expire random keys on `daemon` from a background thread during the block."""
    is_over, failures = threading.Event(), list[BaseException]()

    def write(node: Client) -> None:
        random = Random(2)
        try:
            for number in iter(lambda: random.randrange(1 << 40), None):
                if is_over.is_set():
                    return
                key = f"w{random.randrange(50)}"
                if random.random() < 0.3:
                    node.delete(key)
                else:
                    node.put(key, str(number), ttl=random.choice((None, None, 0.05, 1)))
        except PeernodeError as failure:
            failures.append(failure)

    with daemon.connect() as node:
        thread = threading.Thread(target=write, args=(node,))
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
    assert not failures
