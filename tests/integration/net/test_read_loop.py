"""Tests of `ReadLoop`, which reads many sockets in one task: batching and error isolation."""

import os
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, nullcontext

import pytest
import trio
import trio.testing

from peernode.net.read_loop import ReadLoop

from ...waiting import DEADLINE_S


class ByteReader:
    """Reads from a socket pair one byte at a time and records the bytes. It stops at `.` and raises at `x`."""

    def __init__(self) -> None:
        self.sender, self.sock = trio.socket.socketpair()
        self.received = b""

    def read(self) -> bool:
        byte = os.read(self.sock.fileno(), 1)
        self.received += byte
        if byte == b"x":
            raise ValueError(self.received)
        return byte != b"."


class BatchRecorder(AbstractContextManager[None]):
    """Records the bytes that each reader has received at the end of every read loop iteration."""

    def __init__(self, ears: list[ByteReader]) -> None:
        self._readers = ears
        self.snapshots: list[list[bytes]] = []

    def __exit__(self, *_: object) -> None:
        self.snapshots.append([reader.received for reader in self._readers])


@pytest.fixture
async def ears() -> AsyncIterator[list[ByteReader]]:
    made = [ByteReader(), ByteReader()]
    yield made
    for reader in made:
        reader.sender.close()
        reader.sock.close()


@pytest.mark.trio
async def test_ready_sockets_are_read_in_one_batch(ears: list[ByteReader], nursery: trio.Nursery) -> None:
    """Sockets that are ready together are read in one iteration, so their input is handled as one batch."""
    batches = BatchRecorder(ears)
    read_loop = ReadLoop(batches)
    for reader in ears:
        await reader.sender.send(b"a.")
        nursery.start_soon(read_loop.listen, reader.sock, reader.read)
    await trio.testing.wait_all_tasks_blocked()
    nursery.start_soon(read_loop.serve)
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert batches.snapshots == [[b"a", b"a"], [b"a.", b"a."]]


@pytest.mark.trio
async def test_read_error_is_raised_only_in_the_listening_task(
    ears: list[ByteReader], nursery: trio.Nursery
) -> None:
    """An exception in a read callback is raised by that socket's `listen`. Other sockets are still read."""
    read_loop = ReadLoop(nullcontext())
    nursery.start_soon(read_loop.serve)
    await ears[0].sender.send(b"ax.")
    with trio.fail_after(DEADLINE_S), pytest.raises(ValueError, match="ax"):
        await read_loop.listen(ears[0].sock, ears[0].read)
    await ears[1].sender.send(b"b.")
    with trio.fail_after(DEADLINE_S):
        await read_loop.listen(ears[1].sock, ears[1].read)
    assert [reader.received for reader in ears] == [b"ax", b"b."]


@pytest.mark.trio
async def test_listen_can_be_repeated_after_cancellation(
    ears: list[ByteReader], nursery: trio.Nursery
) -> None:
    """Data that arrives after `listen` was cancelled is delivered by the next `listen` on that socket."""
    read_loop = ReadLoop(nullcontext())
    nursery.start_soon(read_loop.serve)
    with trio.move_on_after(0):
        await read_loop.listen(ears[0].sock, ears[0].read)
    await ears[0].sender.send(b"a.")
    with trio.fail_after(DEADLINE_S):
        await read_loop.listen(ears[0].sock, ears[0].read)
    assert ears[0].received == b"a."
