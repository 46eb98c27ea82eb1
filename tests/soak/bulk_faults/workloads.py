"""The transfers that the schedules disturb. Each sends `size` new random bytes from one node to the others."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Protocol

from peernode.bridges.files.ignore.rules import TEMP_PREFIX
from peernode.client import PeernodeError
from peernode.client.blobs import Blobs, chunk_of, split_value
from tests.e2e.bridges.running import NODES, BridgeProcess
from tests.waiting import DEADLINE_S, wait_until

from .machines import Machines

MIB = 1 << 20
TEMPORARY_FILES = f"{TEMP_PREFIX.decode()}*"


class Workload(Protocol):
    size: int
    bridges: dict[str, BridgeProcess]

    def start(self) -> None:
        """Begin the transfer, without waiting for it."""

    def check_visible(self) -> None:
        """Assert that a reader sees nothing partial. Another thread calls this throughout the schedule."""

    def finish(self) -> None:
        """Wait until the data has arrived, and check it."""

    def close(self) -> None:
        """End the threads and processes of this workload."""


class FileCopy:
    """A file in the shared directory is created, replaced, or extended."""

    NAMES = ("a.bin", "b.bin")

    def __init__(self, machines: Machines, sender: str, receiver: str, rng: Random) -> None:
        self._machines, self._sender, self.bridges = machines, sender, machines.mirrors
        self._name, self.size = rng.choice(self.NAMES), rng.randrange(6 * MIB, 10 * MIB)
        self._old = machines.files.get(self._name)
        self._new = (self._old or b"")[: rng.choice((0, 3 * MIB))] + rng.randbytes(self.size)
        self._deletes_afterwards = rng.random() < 0.3
        self._checked: dict[str, tuple[int, ...]] = {}
        self._arrived: set[str] = set()

    def start(self) -> None:
        draft = self._machines.user_disk(self._sender) / "draft"
        draft.write_bytes(self._new)
        draft.rename(self._machines.shared(self._sender) / self._name)
        self._machines.files[self._name] = self._new

    def check_visible(self) -> None:
        for node in NODES:
            path = self._machines.shared(node) / self._name
            try:
                stat = path.stat()
                if self._checked.get(node) == (identity := (stat.st_ino, stat.st_size, stat.st_ctime_ns)):
                    continue
                self._checked[node], content = identity, path.read_bytes()
            except FileNotFoundError:
                if self._name not in self._machines.files:
                    continue
                content = None
            if content == self._new:
                self._arrived.add(node)
                continue
            is_old = content == self._old
            assert is_old, f"{path} is neither version: it has {content and len(content)} bytes"
            assert node not in self._arrived, f"{path} went back to its old version"

    def finish(self) -> None:
        wait_until(lambda: self._arrived == set(NODES), what=f"{self._name} on all nodes")
        delete_files(self._machines, [self._name] if self._deletes_afterwards else [], self._sender)

    def close(self) -> None:
        """Leave the bridges running for the next schedule."""


def delete_files(machines: Machines, names: list[str], node: str) -> None:
    """Delete files on one node, and wait until every directory has only the others, without any conflict copy."""
    for name in names:
        del machines.files[name]
        (machines.shared(node) / name).unlink()
    wait_until(
        lambda: all(
            {it.name for it in machines.shared(node).glob("[!.]*.bin*")} == set(machines.files)
            for node in NODES
        ),
        what=f"all directories to have exactly {sorted(machines.files)}",
    )


class AcknowledgedWrite:
    """A client writes a blob with `acks`, and repeats the write until it is acknowledged."""

    KEY, CHUNK_BYTES = "blob", 256 << 10

    def __init__(self, machines: Machines, sender: str, receiver: str, rng: Random) -> None:
        self._machines, self._sender, self._acks = machines, sender, rng.choice((1, 2))
        self._chunks = [rng.randbytes(self.CHUNK_BYTES) for _ in range(rng.randrange(24, 40))]
        self._hashes = {chunk_of(it).hash.hex() for it in self._chunks}
        self.size, self.bridges = len(self._chunks) * self.CHUNK_BYTES, {}
        self._closed, self._thread = threading.Event(), ThreadPoolExecutor(1)
        self._last_error: PeernodeError | None = None

    def start(self) -> None:
        self._writing = self._thread.submit(self._write_until_acknowledged)

    def check_visible(self) -> None:
        """Do nothing: a blob is visible only through reads, which `finish` checks."""

    def finish(self) -> None:
        with suppress(TimeoutError):
            self._writing.result(DEADLINE_S)
        assert self._writing.done(), f"the write is still not acknowledged: {self._last_error}"
        self._machines.wait_until_in_sync(self._sender)
        assert self._holders() == set(NODES), "`sync status` says in sync while a node lacks chunks"
        for node in NODES:
            with self._machines.connect(node) as client:
                ref, _ = split_value(client.get(self.KEY).value)
                is_equal = list(Blobs(client, "default").read(ref)) == self._chunks
                assert is_equal, f"{node} returns other bytes than were written"
        with self._machines.connect(self._sender) as client:
            client.delete(self.KEY)

    def close(self) -> None:
        self._closed.set()
        self._thread.shutdown(wait=False)

    def _write_until_acknowledged(self) -> None:
        while not self._closed.wait(0.1):
            try:
                self._write()
            except PeernodeError as error:
                self._last_error = error
            else:
                holders = self._holders()
                is_durable = self._sender in holders and len(holders) > self._acks
                assert is_durable, f"a write with acks={self._acks} was acknowledged with copies on {holders}"
                return

    def _write(self) -> None:
        with (
            self._machines.cluster.connect(self._sender) as client,
            Blobs(client, "default").upload(self.size, acks=self._acks) as upload,
        ):
            for chunk in self._chunks:
                upload.add(chunk)
            client.put(self.KEY, upload.finish(acks=self._acks).packed, acks=self._acks)

    def _holders(self) -> set[str]:
        """Return the nodes that have all chunks on disk, apart from any that the schedule has damaged there."""
        machines = self._machines
        return {it for it in NODES if self._hashes <= machines.chunks(it).keys() | machines.damaged[it]}


class FirstDatabaseCopy:
    """`sql keep` makes the first copy of a database on the receiver."""

    ROWS, ROW_BYTES = 170, 100 << 10

    def __init__(self, machines: Machines, sender: str, receiver: str, rng: Random) -> None:
        self._machines, self._sender, self._receiver = machines, sender, receiver
        self._keyspace = f"db{rng.randbytes(4).hex()}"
        self._rows = [(rng.randbytes(self.ROW_BYTES),) for _ in range(self.ROWS)]
        self.size, self.bridges = self.ROWS * self.ROW_BYTES, {}
        self._has_arrived = False

    def start(self) -> None:
        with closing(sqlite3.connect(self._path(self._sender))) as database, database:
            database.execute("CREATE TABLE t (content)")
            database.executemany("INSERT INTO t VALUES (?)", self._rows)
        for node in (self._sender, self._receiver):
            words = ["sql", "keep", str(self._path(node)), "--ttl", "2s", "--keyspace", self._keyspace]
            log = self._machines.bridges.directory / f"{node}-{self._keyspace}.log"
            self.bridges[node] = BridgeProcess(log, node, words)

    def check_visible(self) -> None:
        if not self._has_arrived:
            self._has_arrived = self._has_rows(self._receiver)

    def finish(self) -> None:
        wait_until(lambda: self._has_arrived, what=f"the database on {self._receiver}")
        wait_until(lambda: self._has_rows(self._sender), what="the original database to be readable")
        self.close()
        self._machines.wait_until_in_sync(*NODES)
        with self._machines.connect(self._sender) as client:
            client.delete("base", keyspace=self._keyspace)
        for node in self.bridges:
            for path in self._machines.user_disk(node).glob(f"*{self._keyspace}*"):
                path.unlink()

    def close(self) -> None:
        for bridge in self.bridges.values():
            bridge.kill()

    def _path(self, node: str) -> Path:
        return self._machines.user_disk(node) / f"{self._keyspace}.db"

    def _has_rows(self, node: str) -> bool:
        """Return whether the table can be read. If it can, it must be whole."""
        try:
            with closing(
                sqlite3.connect(f"file:{self._path(node)}?mode=rw", uri=True, timeout=0)
            ) as database:
                is_whole = database.execute("SELECT content FROM t").fetchall() == self._rows
        except sqlite3.OperationalError:  # absent, empty, locked, or on a full disk
            return False
        except sqlite3.DatabaseError as error:
            raise AssertionError(f"{self._path(node)} is visible in a damaged state: {error}") from None
        assert is_whole, f"{self._path(node)} shows wrong rows"
        return True


WORKLOADS = {"files": FileCopy, "acks": AcknowledgedWrite, "keep": FirstDatabaseCopy}
