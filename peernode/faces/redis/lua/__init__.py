"""Lua 5.1, as Redis has it, in a process of its own.

No hook of Lua can end a pattern that backtracks for ever, and one that nests deeply ends the process that runs it. So
that is not the daemon. The two take turns on a socket, in MessagePack:

    daemon: [COMPILE, name, text]                       worker: [DONE, an error or nothing]
    daemon: [RUN, name, text or nil, keys, arguments, protocol]
        worker: [CALL, arguments, protocol]             daemon: the answer, as a client would get it
    worker: [DONE, the answer for the client]
"""

COMPILE, RUN, CALL, DONE = range(4)

CPU_S_MAX = 0.3
"""Of a script in the worker, and as much again of its commands in the daemon, which does nothing else meanwhile:
members call it stalled after a second."""

MEMORY_BYTES_MAX = 64 << 20
"""Of all that Lua holds."""

MESSAGE_BYTES_MAX = 32 << 20

COMPILED_MAX = 500
"""Scripts that the worker keeps compiled. With more it begins anew."""
