"""The process that runs scripts. It ends with its socket, and by SIGPROF when a script has used up its time."""

from __future__ import annotations

import re
import resource
import signal
import socket
from importlib.resources import files
from typing import Any

import msgpack
from lupa.lua51 import LuaRuntime

from ..reply import VERSION, error
from . import CALL, COMPILE, CPU_S_MAX, DONE, MEMORY_BYTES_MAX, MESSAGE_BYTES_MAX
from .libraries import libraries
from .values import Values, text_of

PROCESS_BYTES_MAX = 1 << 30
"""For what Python makes of Lua's tables: one may be in another a million times."""
SHEBANG = re.compile(rb"\A#![^\n]*")
NO_WORDS = b"-ERR Lua redis lib command arguments must be strings or integers\r\n"


class Scripts:
    """Those that were compiled, and the way to the daemon."""

    def __init__(self, daemon: socket.socket) -> None:
        self._daemon, self._messages = daemon, msgpack.Unpacker(max_buffer_size=2 * MESSAGE_BYTES_MAX)
        self._lua = LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=no_attributes,
            max_memory=MEMORY_BYTES_MAX,
        )
        self._values = Values(self._lua)
        sandbox = files(__package__).joinpath("sandbox.lua").read_bytes()
        outside = self._lua.table_from({b"ask": self._call, **versions(), **libraries(self._values)})
        self._compile, self._run = self._lua.execute(sandbox, outside, self._values.null)
        self._compiled: dict[bytes, tuple[object, bytes]] = {}
        """Each with the line of an error behind a `return`, of which Lua keeps no trace."""

    def serve(self) -> None:
        while True:
            kind, name, text, *given = self._next()
            signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
            wrong = b"" if text is None else self._load(name, text)
            if kind == COMPILE:
                answer = wrong
            else:
                answer = error(text_of(wrong)) if wrong else self._answer(name, *given)
            self._daemon.sendall(msgpack.packb((DONE, answer, not wrong)))

    def _load(self, name: bytes, text: bytes) -> bytes:
        """Returns what is wrong with it."""
        function, why = self._compile(SHEBANG.sub(b"", text))
        if function is None:
            return b"ERR Error compiling script (new function): " + bytes(why)
        self._compiled[name] = function, b"?" if b"\n" in text.strip() else b"1"
        return b""

    def _answer(self, name: bytes, keys: list[bytes], given: list[bytes], protocol: int) -> bytes:
        (function, unknown), table = self._compiled[name], self._lua.table_from
        is_done, result, line, is_resp3 = self._run(function, table(keys), table(given))
        if is_done:
            return self._values.as_answer(result, protocol, is_resp3=is_resp3)
        return error(text_of(b"%b script: %b, on @user_script:%b." % (result, name, line or unknown)))

    def _call(self, protocol: int, count: int, given: Any) -> tuple[bool, object]:
        """Whether the command has succeeded, and its answer."""
        words = (given[place + 1] for place in range(count))
        arguments = [b"%.17g" % it if type(it) in (int, float) else it for it in words]
        answer = NO_WORDS
        if all(type(it) is bytes for it in arguments):
            self._daemon.sendall(msgpack.packb((CALL, arguments, protocol)))
            answer = self._next()
        return not answer.startswith(b"-"), self._values.of_answer(answer)

    def _next(self) -> Any:
        while True:
            for message in self._messages:
                return message
            if not (chunk := self._daemon.recv(1 << 16)):
                signal.raise_signal(signal.SIGKILL)  # a script would catch an exception
            self._messages.feed(chunk)


def versions() -> dict[bytes, object]:
    return {b"version": VERSION, b"version_number": int.from_bytes(bytes(map(int, VERSION.split(b"."))))}


def no_attributes(*_: object) -> str:
    raise AttributeError


def main() -> None:
    for kind, most in ((resource.RLIMIT_AS, PROCESS_BYTES_MAX), (resource.RLIMIT_CORE, 0)):
        hard = resource.getrlimit(kind)[1]
        resource.setrlimit(kind, (most if hard == resource.RLIM_INFINITY else min(most, hard), hard))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGPROF})
    Scripts(socket.socket(fileno=0)).serve()


if __name__ == "__main__":
    main()
