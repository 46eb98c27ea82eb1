"""Backups and exports hold whole transactions, while three daemons coordinate transfers between two keyspaces."""

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from peernode.client import Conflict

from ..blob_api.content import load, store
from ..harness.daemons import Daemon, Daemons, cut
from ..harness.wrong_clock import Clock

KEYSPACES = ("bank", "savings")
ACCOUNTS = 1500
"""The accounts in each keyspace, which take two pages."""
TOTAL = 100 * ACCOUNTS * len(KEYSPACES)


def open_bank(daemon: Daemon) -> None:
    with daemon.connect() as node:
        for keyspace in KEYSPACES:
            node.create_keyspace(keyspace, "coordinated")
            node.put_many({f"{number:04}": "100" for number in range(ACCOUNTS)}, keyspace=keyspace)


def keep_transferring(daemon: Daemon, keyspaces: tuple[str, ...], stop: threading.Event) -> int:
    """Return the number of transfers. Any error other than a conflict with another transfer is raised."""
    random, count = Random(daemon.name), 0
    with daemon.connect() as node:
        while not stop.is_set():
            amount = random.randint(1, 1000)
            with suppress(Conflict), node.transaction(keyspaces[0]) as transfer:
                for number, change in zip(random.sample(range(ACCOUNTS), 2), (amount, -amount), strict=True):
                    key, keyspace = f"{number:04}", random.choice(keyspaces)
                    balance = int(transfer.get(key, keyspace=keyspace))
                    transfer.put(key, str(balance + change), keyspace=keyspace)
            count += 1
    return count


@contextmanager
def transfers(voters: list[Daemon], keyspaces: tuple[str, ...] = KEYSPACES) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(keep_transferring, daemon, keyspaces, stop) for daemon in voters]
        try:
            yield
        finally:
            stop.set()
        assert all(client.result() for client in clients)


def sum_in(file: Path) -> int:
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    return sum(int(line["value"]) for line in lines if line.get("key", "").isdigit())


def save(daemons: Daemons, daemon: Daemon, *command: str | Path, code: int = 0) -> dict:
    result = daemons.command(*map(str, command), "--socket", str(daemon.directory / "sock"), "--json")
    assert result.returncode == code, result.stdout + result.stderr
    return json.loads(result.stdout)


def restored_sum(daemons: Daemons, target: Daemon, file: Path) -> int:
    save(daemons, target, "restore", file, "--overwrite")
    with target.connect() as node:
        return sum(
            int(item.value) for name in KEYSPACES for item in node.scan(keyspace=name) if item.key.isdigit()
        )


def start_after_a_fast_clock(daemons: Daemons, directory: Path) -> list[Daemon]:
    """Start three voters of `bank`, which has a key from the time when the only node's clock was a day ahead."""
    first, *others = voters = [daemons(name) for name in "abc"]
    first.start(prefix=Clock(directory, "a", 86_400).prefix)
    with first.connect() as node:
        node.create_keyspace("bank", "coordinated")
        node.put("early", "from a fast clock", keyspace="bank")
    first.terminate()
    first.start()
    for daemon in others:
        daemon.start("--seed", first.address)
    daemons.await_links()
    save(daemons, first, "keyspace", "voters", "bank", "a,b,c")
    return voters


@pytest.mark.long(except_for=["2-False"])
@pytest.mark.parametrize(("backups", "has_future_key"), [(2, False), (50, False), (50, True)])
@pytest.mark.timeout(600)
def test_backups_restore_the_right_sum(
    daemons: Daemons, tmp_path: Path, backups: int, has_future_key: bool
) -> None:
    """That holds on every node, and for exports too. No transfer fails meanwhile."""
    voters = start_after_a_fast_clock(daemons, tmp_path) if has_future_key else daemons.start("abc")
    open_bank(voters[0])
    files = [tmp_path / f"{number}.jsonl" for number in range(backups)]
    with transfers(voters):
        for number, file in enumerate(files):
            assert save(daemons, voters[number % 3], "backup", file)["whole_keyspaces"] == list(KEYSPACES)
        save(daemons, voters[1], "kv", "export", exported := tmp_path / "all.jsonl", "--all-keyspaces")
    with transfers(voters, KEYSPACES[:1]):
        save(
            daemons, voters[0], "kv", "export", savings := tmp_path / "savings.jsonl", "--keyspace", "savings"
        )
        save(daemons, voters[2], "kv", "export", of_bank := tmp_path / "bank.jsonl", "--keyspace", "bank")

    target = daemons("target", "other").start()
    assert [restored_sum(daemons, target, file) for file in files] == [TOTAL] * backups
    assert ("from a fast clock" in files[-1].read_text()) == has_future_key
    assert sum_in(exported) == sum_in(of_bank) + sum_in(savings) == TOTAL


@pytest.mark.long
def test_backup_without_a_majority_saves_the_replica_and_fails(daemons: Daemons, tmp_path: Path) -> None:
    """One missing voter does no harm. With two, the keyspaces are named by the backup, an export and a restore."""
    voters, file = daemons.start("abc"), tmp_path / "all.jsonl"
    open_bank(voters[0])
    voters[2].kill()
    assert save(daemons, voters[0], "backup", file)["whole_keyspaces"] == list(KEYSPACES)
    voters[1].kill()

    summary = save(daemons, voters[0], "backup", file, code=1)
    assert [skipped["path"] for skipped in summary["skipped"]] == ["keyspace bank", "keyspace savings"]
    assert "majority" in summary["skipped"][0]["reason"] and sum_in(file) == TOTAL
    exported, target = tmp_path / "bank.jsonl", daemons("target", "other").start()
    assert save(daemons, voters[0], "kv", "export", exported, "-k", "bank", code=1)["failed"] == 1
    assert "failed export" in save(daemons, target, "restore", exported, code=1)["skipped"][0]["reason"]
    failures = save(daemons, target, "restore", file, code=1)["skipped"]
    assert [failure["path"] for failure in failures] == ["keyspace bank", "keyspace savings"]


@pytest.mark.long
def test_backup_is_whole_after_a_write_from_the_future(daemons: Daemons, tmp_path: Path) -> None:
    """A voter whose clock is an hour ahead writes a plain key while it is cut off, and then returns."""
    clock, voters = Clock(tmp_path, "c", 3600), daemons.start("abc", may_be_cut=True)
    open_bank(voters[0])
    voters[2].terminate()
    for daemon in voters[:2]:
        cut(daemon, voters[2])
    with transfers(voters[:2]):
        voters[2].start(prefix=clock.short_hold_prefix, listen=voters[2].address)
        with voters[2].connect() as node:
            node.put("plain", "from a fast clock")
            assert node.get("plain").modified_ms > 1000 * (time.time() + 1800)
        for daemon in voters[:2]:
            cut(daemon)
        daemons.await_links()
        for daemon in voters:
            save(daemons, daemon, "backup", file := tmp_path / "all.jsonl")
            assert sum_in(file) == TOTAL


@pytest.mark.long
def test_cut_has_blobs_and_primary_keyspaces(daemons: Daemons, tmp_path: Path) -> None:
    """A blob is restored, the lease of a primary is no key, and an export to a directory reads the cut too."""
    source, target = daemons("source").start(), daemons("target", "other").start()
    with source.connect() as node:
        node.create_keyspace("files", "coordinated")
        node.create_keyspace("orders", "primary")
        store(node, "files", "large", [b"content"])
        node.put("first", "1", keyspace="orders")

    summary = save(daemons, source, "backup", file := tmp_path / "all.jsonl")
    save(daemons, target, "restore", file)
    save(daemons, target, "kv", "export", tmp_path / "orders", "--keyspace", "orders")

    assert (summary["whole_keyspaces"], summary["backed_up"]) == (["files", "orders"], 2)
    assert [path.name for path in (tmp_path / "orders").iterdir()] == ["first"]
    with target.connect() as node:
        assert load(node, "files", "large") == [b"content"]
