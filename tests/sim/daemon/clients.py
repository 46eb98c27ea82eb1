"""Clients of the simulated daemons, which record their requests and responses as a history.

Errors such as `unavailable` and `timeout` guarantee that nothing was written. They are recorded as `fail`, and the
checkers verify that guarantee. A request with no response, or whose outcome is in doubt, is recorded as `unknown`.
"""

import json
from collections import Counter
from collections.abc import Callable
from random import Random

import trio

from peernode.protocol.commit.request_handlers import format_txn_version
from peernode.protocol.commit.request_types import (
    InDoubt,
    ReadSnapshot,
    TxnCommitted,
    TxnConflicted,
    VersionedValue,
)
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Assign, Delete, Expect, Put, QuorumRead, ReadFresh, Transact

from ...checkers.history import (
    Append,
    CompareAndSet,
    Get,
    PendingOperation,
    Read,
    Recorder,
    Transaction,
    Write,
)
from ...checkers.history import Delete as Erase
from .simulation import Host

KEYSPACE = "bank"
TIMEOUT_MS = 1500
RESPONSE_TIMEOUT_S = 3.0


class Workload:
    """The state shared by all clients of a run. `limit` is the total number of operations."""

    def __init__(self, hosts: list[Host], recorder: Recorder, limit: int) -> None:
        self.hosts, self.recorder, self.limit = hosts, recorder, limit
        self.begun = 0
        self._versions: set[tuple[str, int]] = set()
        self.are_faults_on = True
        self.responses: Counter[str] = Counter()
        self.tried = {True: 0, False: 0}
        self.done = {True: 0, False: 0}
        self._progress = trio.lowlevel.ParkingLot()

    def begin(self) -> None:
        self.begun += 1
        self._progress.unpark_all()

    def record_version(self, key: str, timestamp: int) -> None:
        """Record the version of a write, and assert that no other write of the key has that version.

        Two writers with the same version could overwrite each other without noticing.
        """
        assert (key, timestamp) not in self._versions, f"two writes of {key} have the version {timestamp}"
        self._versions.add((key, timestamp))

    async def wait_until_begun(self, operations: int) -> None:
        """Wait until the clients have started the given number of operations."""
        while self.begun < operations:
            await self._progress.park()


class Client:
    """Base class for clients that perform one operation at a time, each on a random running node."""

    POLICY = "coordinated"
    """The policy of the keyspace that this client uses."""

    THINK_TIME_S = (0.0, 0.6)

    def __init__(self, workload: Workload, number: int, random: Random) -> None:
        self._workload, self._number, self._random = workload, number, random
        self._count = 0

    async def run(self) -> None:
        while self._workload.begun < self._workload.limit:
            up = [host for host in self._workload.hosts if host.is_up and host.is_ready]
            if not up:
                await trio.sleep(0.05)
                continue
            self._workload.begin()
            self._count += 1
            were_faults_on = self._workload.are_faults_on
            self._workload.tried[were_faults_on] += 1
            is_done = await self._do_one(self._random.choice(up))
            self._workload.done[were_faults_on] += is_done
            await trio.sleep(self._random.uniform(*self.THINK_TIME_S))

    async def _do_one(self, host: Host) -> bool:
        """Perform one operation on `host`. Return whether it completed without an error or a timeout."""
        raise NotImplementedError

    async def ask(self, host: Host, request: Callable[[object], object]) -> object:
        """Send a request to `host` and return the response, or None if it timed out or the node crashed."""
        response: object = None
        with trio.move_on_after(RESPONSE_TIMEOUT_S):
            response = await host.ask(request)
        kind = response.code if isinstance(response, RequestError) else type(response).__name__
        self._workload.responses[kind] += 1
        return response


class RegisterClient(Client):
    """A client that reads, writes, deletes and compare-and-sets single keys."""

    KEYS = ("x", "y", "z")

    _last_read: tuple[str, str | None] = ("", None)
    """The key and value of this client's latest read."""

    async def _do_one(self, host: Host) -> bool:
        key = self._random.choice(self.KEYS)
        value = f"{self._number}.{self._count}"
        kind = self._random.choice(
            (self._read, self._read, self._write, self._compare_and_set, self._compare_and_set, self._delete)
        )
        return await kind(host, key, value)

    async def _read(self, host: Host, key: str, _: str) -> bool:
        with self._workload.recorder.begin(self._number, Read(key)) as pending:
            snapshot = await self.ask(host, lambda ref: self._read_request(ref, key.encode()))
            if isinstance(snapshot, ReadSnapshot):
                (one,) = snapshot.values.values()
                self._last_read = (key, text_of(one))
                pending.ok(Read(key, text_of(one)))
            elif isinstance(snapshot, RequestError):
                pending.fail()
            return isinstance(snapshot, ReadSnapshot)

    def _read_request(self, ref: object, key: bytes) -> QuorumRead | ReadFresh:
        return QuorumRead(ref, ((KEYSPACE, key),), TIMEOUT_MS)

    async def _write(self, host: Host, key: str, value: str) -> bool:
        def put(ref: object) -> Put:
            return Put(ref, KEYSPACE, key.encode(), value.encode(), acks_wait_ms=TIMEOUT_MS)

        with self._workload.recorder.begin(self._number, Write(key, value)) as pending:
            return self._record_outcome(pending, await self.ask(host, put), Write(key, value))

    async def _delete(self, host: Host, key: str, _: str) -> bool:
        """Delete a key. Deleting an absent key counts as a success."""
        with self._workload.recorder.begin(self._number, Erase(key)) as pending:
            response = await self.ask(
                host, lambda ref: Delete(ref, KEYSPACE, key.encode(), acks_wait_ms=TIMEOUT_MS)
            )
            if isinstance(response, TxnConflicted):
                pending.ok(Erase(key))
            return self._record_outcome(pending, response, Erase(key)) or isinstance(response, TxnConflicted)

    async def _compare_and_set(self, host: Host, key: str, value: str) -> bool:
        expected = self._last_read[1] if self._last_read[0] == key else None
        action = CompareAndSet(key, expected, value)
        check = (
            Expect(KEYSPACE, key.encode(), "absent")
            if expected is None
            else Expect(KEYSPACE, key.encode(), "value", value=expected.encode())
        )
        write = Assign(KEYSPACE, key.encode(), value.encode())
        with self._workload.recorder.begin(self._number, action) as pending:
            response = await self.ask(host, lambda ref: Transact(ref, (check,), (write,), TIMEOUT_MS))
            if isinstance(response, TxnConflicted):
                pending.ok(CompareAndSet(key, expected, value, False))
            return self._record_outcome(
                pending, response, CompareAndSet(key, expected, value, True)
            ) or isinstance(response, TxnConflicted)

    def _record_outcome(
        self, pending: PendingOperation, response: object, action: Write | Erase | CompareAndSet
    ) -> bool:
        if isinstance(response, TxnCommitted):
            pending.ok(action)
            self._workload.record_version(action.key, response.timestamp)
        elif isinstance(response, RequestError) and response.code != "unknown_outcome":
            pending.fail()
        else:
            assert response is None or isinstance(response, InDoubt | TxnConflicted | RequestError), response
        return isinstance(response, TxnCommitted)


class HotKeyClient(RegisterClient):
    """A client that mostly writes one key with almost no delay, so that queued writes share transactions."""

    KEYS = ("x",)
    THINK_TIME_S = (0.0, 0.01)

    async def _do_one(self, host: Host) -> bool:
        kind = self._random.choice((self._read, self._write, self._write, self._write, self._compare_and_set))
        return await kind(host, self.KEYS[0], f"{self._number}.{self._count}")


class PrimaryClient(RegisterClient):
    """A register client for a keyspace with a primary. Its zero-lag reads must be current on any node."""

    POLICY = "primary"

    def _read_request(self, ref: object, key: bytes) -> QuorumRead | ReadFresh:
        return ReadFresh(ref, KEYSPACE, key, 0, TIMEOUT_MS)


class ListAppendClient(Client):
    """A client whose transactions read several lists and append to some of them."""

    KEYS = ("p", "q", "r", "s")

    async def _do_one(self, host: Host) -> bool:
        keys = self._random.sample(self.KEYS, self._random.choice((1, 2, 2, 3)))
        appended = [key for key in keys if self._random.random() < 0.6]
        element = self._number * 1_000_000 + self._count
        invocation = Transaction((*(Get(key) for key in keys), *(Append(key, element) for key in appended)))
        with self._workload.recorder.begin(self._number, invocation) as pending:
            full_keys = tuple((KEYSPACE, key.encode()) for key in keys)
            snapshot = await self.ask(host, lambda ref: QuorumRead(ref, full_keys, TIMEOUT_MS))
            if not isinstance(snapshot, ReadSnapshot):
                pending.fail()  # nothing was written
                return False
            lists = dict(
                zip(keys, [elements_of(one) for one in in_order(snapshot.values, keys)], strict=True)
            )
            steps = (*(Get(key, lists[key]) for key in keys), *(Append(key, element) for key in appended))
            if not appended:
                pending.ok(Transaction(steps))
                return True
            timestamps = dict(zip(keys, in_order(snapshot.values, keys), strict=True))
            checks = tuple(expect(key, timestamps[key]) for key in keys)
            writes = tuple(
                Assign(KEYSPACE, key.encode(), json.dumps([*lists[key], element]).encode())
                for key in appended
            )
            response = await self.ask(host, lambda ref: Transact(ref, checks, writes, TIMEOUT_MS))
            if isinstance(response, TxnCommitted):
                pending.ok(Transaction(steps))
            elif isinstance(response, RequestError | TxnConflicted):
                pending.fail()
            return isinstance(response, TxnCommitted | TxnConflicted)


def in_order(values: dict[tuple[int, bytes], VersionedValue], keys: list[str]) -> list[VersionedValue]:
    by_key = {key: one for (_, key), one in values.items()}
    return [by_key[key.encode()] for key in keys]


def expect(key: str, versioned: VersionedValue) -> Expect:
    if versioned.value is None:
        return Expect(KEYSPACE, key.encode(), "absent")
    return Expect(KEYSPACE, key.encode(), "version", version=format_txn_version(versioned.timestamp))


def elements_of(versioned: VersionedValue) -> tuple[int, ...]:
    return tuple(json.loads(versioned.value)) if versioned.value is not None else ()


def text_of(versioned: VersionedValue) -> str | None:
    return versioned.value.decode() if versioned.value is not None else None
