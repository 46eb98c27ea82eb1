"""When the store fails in a way that leaves its state unknown, nothing is acknowledged any more."""

import re
import shutil
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from peernode.client import PeernodeError
from peernode.client.calls import requests
from peernode.client.calls.requests import RpcRequest
from peernode.client.transport.channel import Channel
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import MetaRow
from peernode.protocol.types import CommitNumber
from peernode.store.changes import Changes
from peernode.store.committer import CommitOutcome, StoreFailed, ThreadCommitter
from peernode.store.journal.files import JournalFile
from peernode.store.writer import StoreWriter

from ...e2e.harness.daemons import Daemons
from ...e2e.harness.journal import APPLIES_AT_ONCE, KEEPS_JOURNAL
from ...e2e.harness.patched_daemon import patched
from ...e2e.harness.system_calls import sqlite_sync_call

FAIL_AT_SHUTDOWN = """
from threading import Event
from sqlite3 import OperationalError
from peernode.store.committer import ThreadCommitter
from peernode.store.journal.pipeline import CommitPipeline, StorageFull
commit, close, closing = CommitPipeline.commit, ThreadCommitter.close, Event()
def fail_last(self, changes):
    if any(b"last" in keys for keys in changes.stores[0].entries.values()):
        closing.wait()
        raise {error}
    return commit(self, changes)
def close_and_fail(self):
    closing.set()
    close(self)
CommitPipeline.commit, ThreadCommitter.close = fail_last, close_and_fail
"""
FAILED_SYNC = sqlite3.OperationalError("disk I/O error")


class FailOnceWriter(StoreWriter):
    """A writer whose first fsync fails and whose later ones appear to succeed, as a real kernel's can."""

    groups = 0

    def append(self, file: JournalFile, changes: Changes) -> float:
        self._count_group()
        return super().append(file, changes)

    def commit(self, changes: Changes) -> float:
        self._count_group()
        return super().commit(changes)

    def _count_group(self) -> None:
        self.groups += 1
        if self.groups == 1:
            raise FAILED_SYNC


@pytest.mark.parametrize("is_journaled", [False, True])
def test_nothing_is_acknowledged_after_a_failed_fsync(tmp_path: Path, is_journaled: bool) -> None:
    """No commit follows a failed fsync, since its success would also acknowledge the lost commit."""
    writer, outcomes = FailOnceWriter(tmp_path / "store.sqlite"), list[CommitOutcome]()
    if is_journaled:
        StoreWriter.commit(writer, Changes())
    committer = ThreadCommitter(writer, outcomes.append)
    rows = (MetaRow("name", b"value"),) * 400  # two such stages fill a group commit
    for number in range(1, 9):
        committer.submit(Stage(CommitNumber(number), rows))
    with pytest.raises(sqlite3.OperationalError):
        committer.close()

    assert outcomes == [StoreFailed(FAILED_SYNC)]
    assert writer.groups == 1


@pytest.mark.long(except_for=["store.sqlite.journal-1-12+-1"])
@pytest.mark.skipif(shutil.which("strace") is None, reason="strace makes the sync fail")
@pytest.mark.parametrize(
    ("file", "when", "size"),
    [("store.sqlite.journal-1", "12+", 1), ("store.sqlite-wal", "12+", 1), ("store.sqlite", "1", 100_000)],
)
def test_failed_fsync_stops_the_daemon_with_an_error(
    daemons: Daemons, file: str, when: str, size: int
) -> None:
    """If fsync fails for the journal, the WAL or the database, the daemon logs why and exits with 1.

    All acknowledged writes are present after a restart.
    """
    a = daemons("a").start()
    a.terminate()
    call, patch, reason = sqlite_sync_call(), APPLIES_AT_ONCE, "disk I/O error"
    if "journal" in file:
        call, patch, reason = "fdatasync", KEEPS_JOURNAL, "cannot sync the journal"
    inject = ("strace", "-f", "-qq", "-o", "/dev/null", "-P", str(a.directory / file), "-e", f"trace={call}")
    a.start(prefix=(*inject, "-e", f"inject={call}:error=EIO:when={when}", *patched(patch)))
    acknowledged: dict[str, Any] = {}
    with a.connect() as node, pytest.raises(PeernodeError):
        for number in range(10_000):
            acknowledged[f"{number}"] = node.put(f"{number}", "x" * size)

    assert a.wait() == 1
    assert re.search(f"peernode: error: the daemon had to stop: .*{reason}", a.log.read_text())
    a.start()
    with a.connect() as node:
        assert {item.key.decode() for item in node.scan()} >= set(acknowledged)


@pytest.mark.parametrize(
    ("error", "exit_code"), [("StorageFull('full')", 0), ("OperationalError('disk I/O error')", 1)]
)
def test_a_write_that_fails_while_the_daemon_stops_is_not_acknowledged(
    daemons: Daemons, error: str, exit_code: int
) -> None:
    """A write that fails during shutdown is not acknowledged. An I/O error is still logged, and exits with 1."""
    a = daemons("a").start(prefix=patched(FAIL_AT_SHUTDOWN.format(error=error)))
    with Channel(a.directory / "sock") as channel:
        number = channel.send(RpcRequest("kv.put", {"key": "last", "value": ""}))
        assert channel.call(requests.RpcRequest("node.status", {}))["state"] == "alive"
        assert a.terminate() == exit_code, a.log.read_text()
        with pytest.raises(PeernodeError):
            channel.wait_response(number)
    assert not (a.directory / "sock").exists()
    assert ("the daemon had to stop: disk I/O error" in a.log.read_text()) == (exit_code == 1)
