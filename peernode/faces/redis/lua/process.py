"""The daemon's end: starts the worker when the first script comes, and anew when a script has ended it."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

import msgpack

from ....limits import RECEIVE_BYTES_MAX
from ..reply import Failure
from . import CALL, COMPILE, COMPILED_MAX, CPU_S_MAX, MESSAGE_BYTES_MAX, RUN

ANSWER_S = 5.0
"""For a worker that gets no CPU, or was stopped."""
KILLED = (
    f"ERR Script killed by user with SCRIPT KILL... (here each is after {CPU_S_MAX} s; what it wrote stays)"
)
BROKEN = "ERR the script has ended Lua: too deeply nested, or out of memory"

Call = Callable[[list[bytes], int], bytes]
"""Answers a command of a script, in this version of the protocol."""


def why_no_lua() -> str | None:
    if find_spec("lupa") is not None:
        return None
    return (
        f"scripts need lupa: use Python 3.14 or older, or build it with: {sys.executable} -m pip install lupa"
    )


class Ended(Exception):
    """The worker is of no more use."""


class Lua:
    """Each method waits for the worker, and raises Failure."""

    def __init__(self) -> None:
        self._worker: Worker | None = None

    def compile(self, name: bytes, text: bytes) -> None:
        if error := self._ask(name, lambda _: (COMPILE, name, text), lambda *_: b"", 0.0):
            raise Failure(error.decode(errors="surrogateescape"))

    def run(
        self,
        name: bytes,
        text: bytes,
        keys: list[bytes],
        given: list[bytes],
        protocol: int,
        call: Call,
        used_s: float,
    ) -> bytes:
        """`used_s`: what other scripts have taken of its time, as nothing may come between them."""
        return self._ask(
            name,
            lambda is_known: (RUN, name, None if is_known else text, keys, given, protocol),
            call,
            used_s,
        )

    def close(self) -> None:
        if self._worker is not None:
            self._worker.end()
            self._worker = None

    def _ask(
        self, name: bytes, request: Callable[[bool], tuple[object, ...]], call: Call, used_s: float
    ) -> bytes:
        if self._worker is not None and not self._worker.can_take(name):
            self.close()
        if self._worker is None and (why := why_no_lua()) is not None:
            raise Failure(f"ERR {why}")
        until_s = time.thread_time() + CPU_S_MAX - used_s
        try:
            if used_s >= CPU_S_MAX:
                raise Failure(f"{KILLED} script: {name.decode()}")
            worker = self._worker = self._worker or Worker()
            kind, *told = worker.exchange(request(name in worker.compiled))
            while kind == CALL:
                if time.thread_time() > until_s:
                    raise Ended(KILLED)
                kind, *told = worker.exchange(call(*told))
        except Ended as ended:
            self.close()
            raise Failure(f"{ended} script: {name.decode()}") from None
        answer, is_compiled = told
        if is_compiled:
            worker.compiled.add(name)
        return bytes(answer)


class Worker:
    """Raises Ended."""

    def __init__(self) -> None:
        self.compiled: set[bytes] = set()
        self._messages = msgpack.Unpacker(max_buffer_size=MESSAGE_BYTES_MAX)
        try:
            self._socket, theirs = socket.socketpair()
            with theirs:
                command = [sys.executable, "-P", "-m", f"{__package__}.worker"]
                self._process = subprocess.Popen(
                    command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
                )
        except OSError as error:
            raise Ended(f"ERR Lua cannot be started: {error.strerror}") from None
        self._socket.settimeout(ANSWER_S)

    def can_take(self, name: bytes) -> bool:
        return self._process.poll() is None and (name in self.compiled or len(self.compiled) < COMPILED_MAX)

    def exchange(self, message: object) -> Any:
        try:
            self._socket.sendall(msgpack.packb(message))
            while chunk := self._socket.recv(RECEIVE_BYTES_MAX):
                self._messages.feed(chunk)
                for answer in self._messages:
                    return answer
        except TimeoutError:
            raise Ended(KILLED) from None
        except msgpack.BufferFull:
            raise Ended(f"ERR a script says at most {MESSAGE_BYTES_MAX >> 20} MiB at once") from None
        except ConnectionError:
            pass  # its exit code tells why
        raise Ended(KILLED if self.end() == -signal.SIGPROF else BROKEN)

    def end(self) -> int:
        self._socket.close()
        self._process.kill()
        return self._process.wait()
