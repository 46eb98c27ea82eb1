"""Runs Redis scripts in Lua 5.1, in a separate worker process.

No Lua hook can interrupt a string pattern that backtracks forever, and a deeply nested pattern crashes the process
that runs it. Lua therefore does not run in the daemon, which only evaluates the simplest scripts (evaluator.py).
Start with process.py for the daemon's side and worker.py for the worker's. The two processes alternate in sending
MessagePack messages over a socket:

    daemon: [remaining_s, COMPILE, sha, text]
    worker: [used_s, DONE, error or empty string, is_compiled, bytecode or nil]

    daemon: [remaining_s, RUN, sha, text or nil, keys, arguments, protocol, executed]
        worker: [used_s, CALL, arguments, protocol]
        daemon: [remaining_s, RESP reply to the command]
    worker: [used_s, DONE, RESP reply for the client, is_compiled, bytecode or nil]
            or [used_s, STOPPED, exceeded limit]

`remaining_s` is the CPU time that the worker may use before its next message, and `used_s` is the CPU time that it
did use. `executed` lists the commands that the evaluator ran before it gave up, each with its reply.
"""

COMPILE, RUN, CALL, DONE, STOPPED = range(5)

MEMORY_BYTES_MAX = 64 << 20
"""The maximum total memory that the Lua interpreter may allocate."""

MESSAGE_BYTES_MAX = 33 << 20
"""The maximum size of a message between the daemon and the Lua worker: the largest client reply plus framing."""

COMPILED_MAX = 500
"""The maximum number of compiled scripts in the Lua worker. The worker is restarted when one more is needed."""
