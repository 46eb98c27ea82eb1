"""Interrupts client calls at random times with exceptions raised by a signal handler.

    python -m tests.soak.interrupted_calls PROGRAM

Each scenario needs its own process, because it takes over SIGALRM. It raises `AssertionError` if an interruption
leaves the client broken.
"""

import argparse
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from traceback import walk_stack
from types import FrameType

import anyio

import peernode

from ..e2e.harness.daemons import daemons_in
from ..waiting import DEADLINE_S, wait_until

PACKAGE_PATH = str(Path(peernode.__file__).parent)
RAISED = (KeyboardInterrupt, TimeoutError, ArithmeticError)
"""The exceptions to inject: Ctrl-C, a timeout that resembles an OS error, and an application exception."""


class Alarm:
    """Raises exceptions from a SIGALRM handler, if `may_interrupt` accepts the frame that is executing."""

    def __init__(self, may_interrupt: Callable[[FrameType], bool]) -> None:
        self._may_interrupt, self._random = may_interrupt, Random(1)
        self._raised: BaseException | None = None
        self._is_armed = False
        self.count = 0
        signal.signal(signal.SIGALRM, self._on_signal)

    @contextmanager
    def within(self, span_s: float) -> Iterator[None]:
        """Schedule an interruption within `span_s`. Assert that the block neither swallows nor replaces it."""
        self._raised, self._is_armed = None, True
        try:
            signal.setitimer(signal.ITIMER_REAL, 1e-6 + span_s * self._random.random() ** 3)
            yield
        except RAISED as error:
            assert error is self._raised
        else:
            signal.setitimer(signal.ITIMER_REAL, 0)
            assert self._raised is None, f"{self._raised!r} was swallowed"
        finally:
            self._is_armed = (
                False  # a signal that another thread received can be handled after the timer is off
            )

    def _on_signal(self, _: int, frame: FrameType | None) -> None:
        if self._is_armed and frame is not None and self._may_interrupt(frame) and not is_finalizing(frame):
            self._is_armed = False
            self.count += 1
            self._raised = self._random.choice(RAISED)()
            raise self._raised


def is_finalizing(frame: FrameType) -> bool:
    """Return whether `frame` runs inside a `__del__` method, whose exceptions the interpreter prints and drops."""
    return any(caller.f_code.co_name == "__del__" for caller, _ in walk_stack(frame))


def is_in_peernode(frame: FrameType) -> bool:
    return frame.f_code.co_filename.startswith(PACKAGE_PATH)


def is_called_by_peernode(frame: FrameType | None) -> bool:
    """Return whether `frame` runs inside a peernode call, except in weakref callbacks, which drop exceptions."""
    while frame is not None and not is_in_peernode(frame) and "weakref" not in frame.f_code.co_filename:
        frame = frame.f_back
    return frame is not None and is_in_peernode(frame)


def calls(node: peernode.Client, breaks: int) -> None:
    """Check that calls after an interrupted call get their own responses, also from another thread."""
    alarm, is_over = Alarm(is_called_by_peernode), threading.Event()
    node.put_many({"one": "1", "other": "2"})
    operations = (
        lambda: node.get("one"),
        lambda: node.call("kv.get", key="one"),
        lambda: node.cache_put("k", b"v" * 100_000),
        lambda: node.call_many([("kv.get", {"key": "one"})] * 3),
        lambda: node.cache_get("k"),
    )
    for number in count():
        if alarm.count >= breaks:
            break
        with alarm.within(0.0005):
            operations[number % len(operations)]()
        assert node.get("other").value == b"2"
    thread = threading.Thread(target=lambda: node.get("other").value == b"2" and is_over.set(), daemon=True)
    thread.start()
    assert is_over.wait(DEADLINE_S), "another thread cannot use it"
    if isinstance(node, peernode.Cluster):
        assert [(it.in_flight, it.circuit) for it in node.nodes] == [(0, "closed")] * len(node.nodes)


def threads(node: peernode.Client, breaks: int) -> None:
    """Check that interrupted calls fail no call of the other threads that share their connection."""
    is_over = threading.Event()

    def count_up(key: str) -> None:
        for number in count(1):
            node.cache_put(key, str(number))
            assert node.cache_get(key).value == b"%d" % number
            assert node.get("shared").value == b"1"
            if is_over.is_set():
                return

    node.put("shared", "1")
    with ThreadPoolExecutor(3) as pool:
        pool.submit(node.get, "shared").result()  # from here on, the connection counts as shared
        others = [pool.submit(count_up, key) for key in "abc"]
        try:
            calls(node, breaks)
        finally:
            is_over.set()
        for other in others:
            other.result()


def watch(node: peernode.Client, breaks: int) -> None:
    """Check that a watcher that continues after interruptions misses no change."""
    alarm, received, written = Alarm(is_called_by_peernode), set(), set()
    with node.watch("watched/", changes_only=True) as changes:
        while alarm.count < breaks:
            keys = [b"watched/%d" % (len(written) + number) for number in range(20)]
            node.put_many(dict.fromkeys(keys, "v"))
            written.update(keys)
            for _ in range(1000):
                with alarm.within(0.00005):
                    if (change := changes.hear(0.01)) is not None:
                        received.add(change.key)
                if received == written:
                    break
            assert received == written, f"never told: {written - received}"


def locks(node: peernode.Client, breaks: int) -> None:
    """Check that no lock renewal thread outlives an interrupted `with` block."""
    alarm = Alarm(is_called_by_peernode)
    node.release(node.acquire("first", wait=10))
    for number in count():
        if alarm.count >= breaks // 10:
            break
        with alarm.within(0.02), node.lock(f"job {number}", ttl=60):
            pass
    wait_until(lambda: len(sys._current_frames()) == 1, what="all threads to end")


def entries(node: peernode.Client, breaks: int) -> None:
    """Check that the connection's lock is not left held if it is entered with a call, as Python 3.14 does."""
    lock = node._channels.call_channel()._connection._lock

    def enter_and_leave() -> None:
        for _ in range(1000):
            lock.__enter__()
            lock.__exit__(None, None, None)

    alarm = Alarm(lambda frame: frame.f_code is enter_and_leave.__code__ or is_in_peernode(frame))
    while alarm.count < breaks:
        with alarm.within(0.0001):
            enter_and_leave()
    other = threading.Thread(target=node.get, args=["key"], daemon=True)
    other.start()
    other.join(DEADLINE_S)
    assert not other.is_alive(), "another thread cannot use it"


async def tasks(path: Path, breaks: int) -> None:
    """Check that async calls after an interrupted call get their own responses.

    Exceptions are injected only into peernode's own frames, because no event loop survives them at arbitrary
    points.
    """
    alarm = Alarm(is_in_peernode)
    async with peernode.connect(path) as node:
        await node.put_many({"one": "1", "other": "2"})
        operations: tuple[Callable[[], Awaitable[object]], ...] = (
            lambda: node.get("one"),
            lambda: node.cache_put("k", b"v" * 100_000),
        )
        for number in count():
            if alarm.count >= breaks:
                break
            with alarm.within(0.0008):
                await operations[number % len(operations)]()
            assert (await node.get("other")).value == b"2"


PROGRAMS: dict[str, Callable[[Path, int], None]] = {
    "calls": lambda path, breaks: calls(peernode.connect_sync(path), breaks),
    "near": lambda path, breaks: calls(peernode.connect_sync(path, near=1 << 20), breaks),
    "cluster": lambda path, breaks: calls(peernode.Cluster([str(path)]), breaks),
    "threads": lambda path, breaks: threads(peernode.connect_sync(path), breaks),
    "near-threads": lambda path, breaks: threads(peernode.connect_sync(path, near=1 << 20), breaks),
    "watch": lambda path, breaks: watch(peernode.connect_sync(path), breaks),
    "locks": lambda path, breaks: locks(peernode.connect_sync(path), breaks),
    "entries": lambda path, breaks: entries(peernode.connect_sync(path), breaks),
    "asyncio": lambda path, breaks: anyio.run(tasks, path, breaks, backend="asyncio"),
    "trio": lambda path, breaks: anyio.run(tasks, path, breaks, backend="trio"),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.interrupted_calls", description=__doc__)
    parser.add_argument("program", choices=PROGRAMS)
    parser.add_argument("--breaks", type=int, default=20_000, help="number of calls to interrupt")
    options = parser.parse_args()
    with TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        PROGRAMS[options.program](daemons("a").start().directory / "sock", options.breaks)
    print(f"{options.program}: whole after {options.breaks} signals")


if __name__ == "__main__":
    main()
