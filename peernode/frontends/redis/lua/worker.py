"""The worker process that runs Lua scripts.

It exits when its socket to the daemon closes, and is killed by SIGPROF when a script has used up its CPU time.
"""

import re
import resource
import signal
import socket
import sys
import time
from collections.abc import Callable
from importlib.resources import files
from typing import Any

import msgpack
from lupa.lua51 import LuaRuntime, lua_type

from ....limits import REPLY_BYTES_MAX
from ..resp.encoder import REDIS_VERSION, error
from ..resp.numbers import format_double
from . import CALL, COMPILE, DONE, MEMORY_BYTES_MAX, MESSAGE_BYTES_MAX, STOPPED
from .bytecode import Bytecode, parse_dump
from .cjson import Cjson
from .libraries import library_functions
from .values import LuaConverter, ReplyTooLarge, decode_text

PROCESS_BYTES_MAX = 384 << 20
"""The address space limit of the worker.

It bounds the Python copies of Lua tables, which can be far larger than the originals: one table can refer to
another a million times.
"""
RECURSION_MAX = 5000
"""The Python recursion limit: enough for the 1,000 nesting levels that cjson encodes and decodes by default."""
CALL_BYTES_MAX = MEMORY_BYTES_MAX - (2 << 20)
"""The memory that Lua may be using before and after a call into Python.

The rest of Lua's memory limit is reserved for passing arguments and results.
"""
RESULT_BYTES = 64
"""The Lua memory needed for each result of a call into Python, not counting the contents of a string."""
OUT_OF_MEMORY = f"the script needs more than {MEMORY_BYTES_MAX >> 20} MiB of memory"
TIMER_S_MIN = 0.001
"""The minimum duration of the CPU timer, because a timer set to zero would never fire."""
SHORT_SCRIPT_BYTES_MAX = 4096
"""The longest script whose bytecode the daemon gets. It bounds the memory and the time of the daemon's evaluator."""
SHEBANG = re.compile(rb"\A#![^\n]*")
BAD_ARGUMENT_TYPE = b"-ERR Lua redis lib command arguments must be strings or integers\r\n"


class LuaWorker:
    """Serves the daemon's requests to compile and run scripts in a sandboxed Lua runtime."""

    def __init__(self, daemon: socket.socket) -> None:
        self._daemon, self._messages = daemon, msgpack.Unpacker(max_buffer_size=2 * MESSAGE_BYTES_MAX)
        self._pack = msgpack.Packer().pack
        self._lua = LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=deny_attribute_access,
            max_memory=MEMORY_BYTES_MAX,
        )
        rawget, null, self._dump = self._lua.eval("rawget, newproxy(), string.dump")
        self._values = LuaConverter(self._lua.table_from, rawget, lua_type, null)
        self._cjson, self._since_s = Cjson(self._values), 0.0
        sandbox = files(__package__).joinpath("sandbox.lua").read_bytes()
        host_api = self._lua.table_from(
            {
                b"ask": self._call_command,
                b"invoke": self._invoke,
                b"call_bytes_max": CALL_BYTES_MAX,
                **versions(),
                **library_functions(self._values, self._cjson),
            }
        )
        self._compile, self._run = self._lua.execute(sandbox, host_api, self._values.null)
        self._compiled: dict[bytes, tuple[object, bytes]] = {}
        """For each script's SHA-1: the compiled function, and the line number to report for an error in a tail
        call, for which Lua keeps no stack frame.
        """
        self._executed: list[tuple[list[bytes], bytes]] = []
        """The script's commands that the daemon's evaluator has already executed, with their replies, last first."""

    def serve(self) -> None:
        self._since_s = time.process_time()
        while True:
            kind, sha, text, *run_arguments = self._receive()
            try:
                compile_error, bytecode = (b"", None) if text is None else self._load(sha, text)
                if kind == COMPILE:
                    reply = compile_error
                else:
                    reply = (
                        error(decode_text(compile_error))
                        if compile_error
                        else self._run_script(sha, *run_arguments)
                    )
                signal.setitimer(signal.ITIMER_PROF, 0)  # or the timer could kill the next script
                self._send(DONE, reply, not compile_error, bytecode)
            except MemoryError:
                self._send(STOPPED, OUT_OF_MEMORY)
            except ReplyTooLarge:
                self._send(STOPPED, f"the script's reply would be larger than {REPLY_BYTES_MAX >> 20} MiB")

    def _load(self, sha: bytes, text: bytes) -> tuple[bytes, Bytecode | None]:
        """Compile and cache a script. Return the compile error or empty bytes, and the bytecode of a short script."""
        function, reason = self._compile(SHEBANG.sub(b"", text))
        if function is None:
            return b"ERR Error compiling script (new function): " + bytes(reason), None
        self._compiled[sha] = function, b"?" if b"\n" in text.strip() else b"1"
        return b"", parse_dump(self._dump(function)) if len(text) <= SHORT_SCRIPT_BYTES_MAX else None

    def _run_script(
        self,
        sha: bytes,
        keys: list[bytes],
        argv: list[bytes],
        protocol: int,
        executed: list[tuple[list[bytes], bytes]],
    ) -> bytes:
        executed.reverse()  # in place, so that each reply is freed when it has been used
        self._executed = executed
        (function, fallback_line), table = self._compiled[sha], self._lua.table_from
        self._cjson.reset()
        succeeded, result, line, is_resp3 = self._run(function, table(keys), table(argv))
        if not succeeded and result == b"ERR not enough memory":
            raise MemoryError
        assert not self._executed, "Lua has not issued the same commands as the evaluator"
        if succeeded:
            return self._values.to_reply(result, protocol, is_resp3=is_resp3)
        return error(
            decode_text(b"%b script: %b, on @user_script:%b." % (result, sha, line or fallback_line))
        )

    def _invoke(self, function: Callable[..., tuple[object, ...]], *arguments: object) -> tuple[object, ...]:
        """Call a Python function for a script, and check Lua's memory limit only afterwards.

        A failed allocation makes Lua jump over the Python frames without releasing the GIL, which deadlocks this
        process. The daemon would then wait for it, and serve no other client.
        """
        self._lua.set_max_memory(0)
        try:
            results = function(*arguments)
            needed = sum(len(result) for result in results if type(result) is bytes) + RESULT_BYTES * len(
                results
            )
            if self._lua.get_memory_used() + needed > CALL_BYTES_MAX:
                raise MemoryError
        except MemoryError:
            self._send(STOPPED, OUT_OF_MEMORY)
            signal.raise_signal(signal.SIGKILL)  # a script would catch an exception
        finally:
            self._lua.set_max_memory(MEMORY_BYTES_MAX)
        return results

    def _call_command(self, protocol: int, *lua_arguments: Any) -> tuple[bool, object]:
        """Have the daemon execute a script's Redis command. Return (success, the reply as a Lua value)."""
        arguments = [
            format_double(argument) if type(argument) in (int, float) else argument
            for argument in lua_arguments
        ]
        reply = BAD_ARGUMENT_TYPE
        if self._executed:
            if (
                self._executed[-1][0] == arguments
            ):  # otherwise the script fails the assertion in `_run_script`
                reply = self._executed.pop()[1]
        elif all(type(argument) is bytes for argument in arguments):
            self._send(CALL, arguments, protocol)
            (reply,) = self._receive()
        return not reply.startswith(b"-"), self._values.from_reply(reply)

    def _send(self, *message: object) -> None:
        since_s, self._since_s = self._since_s, time.process_time()
        self._daemon.sendall(self._pack((self._since_s - since_s, *message)))

    def _receive(self) -> Any:
        """Wait for the daemon's next message, set the CPU timer to the time it grants, and return its payload."""
        while True:
            for remaining_s, *message in self._messages:
                signal.setitimer(signal.ITIMER_PROF, max(remaining_s, TIMER_S_MIN))
                return message
            if not (chunk := self._daemon.recv(1 << 16)):
                signal.raise_signal(signal.SIGKILL)  # a script would catch an exception
            self._messages.feed(chunk)


def versions() -> dict[bytes, object]:
    return {
        b"version": REDIS_VERSION,
        b"version_number": int.from_bytes(bytes(map(int, REDIS_VERSION.split(b".")))),
    }


def deny_attribute_access(*_: object) -> str:
    raise AttributeError


def main() -> None:
    for kind, limit in ((resource.RLIMIT_AS, PROCESS_BYTES_MAX), (resource.RLIMIT_CORE, 0)):
        hard = resource.getrlimit(kind)[1]
        resource.setrlimit(kind, (limit if hard == resource.RLIM_INFINITY else min(limit, hard), hard))
    sys.setrecursionlimit(RECURSION_MAX)
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGPROF})
    LuaWorker(socket.socket(fileno=0)).serve()


if __name__ == "__main__":
    main()
