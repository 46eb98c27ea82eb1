"""A program that imports the daemon once, and forks a `peernode` process for each request. See forking.py.

Its argument is the descriptor of a socket. A request is a JSON object with three attached descriptors, for the
standard streams. The reply is the process id. The server exits when the socket is closed.
"""

import gc
import importlib
import io
import json
import os
import random
import resource
import runpy
import socket
import sys
import time
from collections.abc import Callable
from functools import partial

REQUEST_BYTES_MAX = 1 << 20
PRELOADED = (
    "peernode.cli.commands.run_and_init",
    "peernode.cli.commands.sql",
    "peernode.daemon.main",
    "peernode.frontends.dns.server",
    "peernode.frontends.http.server",
    "peernode.frontends.redis.server",
)
"""The modules of a daemon, and of the commands that take longest to import."""
DRAWING_IDS = {"peernode.bridges.files.disk.staged_file", "peernode.bridges.sql_sync.postgres_session"}
"""The modules that draw an id for each process, so that only the forks may import them."""


def main() -> None:
    gc.disable()
    for module in PRELOADED:
        importlib.import_module(module)
    assert not DRAWING_IDS & sys.modules.keys()
    # msgspec keeps what it learns about the message types, which is a quarter of the rest of a daemon's start.
    importlib.import_module("peernode.protocol.wiring").build_registry()
    generators = [it for it in gc.get_objects() if type(it) is random.Random]
    gc.freeze()
    channel = socket.socket(fileno=int(sys.argv[1]))
    while True:
        encoded, streams, _, _ = socket.recv_fds(channel, REQUEST_BYTES_MAX, 3)
        if not encoded:
            os._exit(0)
        request = json.loads(encoded)
        command = request.pop("command")
        if (pid := fork_orphan(partial(inherit, channel, streams, **request))) == 0:
            break
        for descriptor in streams:
            os.close(descriptor)
        channel.send(b"%d" % pid)
    for generator in generators:
        generator.seed()  # otherwise trio would order its tasks alike in all daemons
    run_command(command)


def fork_orphan(prepare: Callable[[], None]) -> int:
    """Like `os.fork`, but through an intermediate process that exits, so that the requester adopts the child.

    The child calls `prepare` before the parent returns.
    """
    reader, writer = os.pipe()
    if intermediate := os.fork():
        os.close(writer)
        os.waitpid(intermediate, 0)
        with os.fdopen(reader, "rb") as pipe:
            return int(pipe.read())
    if pid := os.fork():
        os.write(writer, b"%d" % pid)
        os._exit(0)
    os.close(reader)
    prepare()
    os.close(writer)
    return 0


def inherit(
    channel: socket.socket,
    streams: list[int],
    *,
    env: dict[str, str],
    cwd: str,
    umask: int,
    open_files: tuple[int, int],
    new_session: bool,
) -> None:
    """Give this process the state that it would have inherited from the requester."""
    channel.close()
    if new_session:
        os.setsid()
    for target, descriptor in enumerate(streams):
        os.dup2(descriptor, target)
        os.close(descriptor)
    sys.stdin, sys.stdout, sys.stderr = map(reopened, (sys.stdin, sys.stdout, sys.stderr))
    os.chdir(cwd)
    os.umask(umask)
    os.environ.clear()
    os.environ.update(env)
    time.tzset()
    resource.setrlimit(resource.RLIMIT_NOFILE, open_files)


def run_command(command: list[str]) -> None:
    sys.orig_argv = command
    _python, _safe_path, mode, program, *arguments = command
    if mode == "-c":
        # A patch may change a constant before other modules import it, so only the dependencies stay imported.
        for name in [it for it in sys.modules if it.partition(".")[0] == "peernode"]:
            del sys.modules[name]
        sys.argv = [mode, *arguments]
        exec(program, {"__name__": "__main__"})
    else:
        sys.argv = [program, *arguments]
        runpy.run_module(program, run_name="__main__", alter_sys=True)


def reopened(stream: io.TextIOWrapper) -> io.TextIOWrapper:
    """Open a standard stream as Python does at startup. The old object remembers properties of the old file."""
    is_input = stream is sys.stdin
    buffering = 0 if stream.write_through and not is_input else -1
    binary = os.fdopen(stream.fileno(), "rb" if is_input else "wb", buffering, closefd=False)
    by_line = not stream.write_through and (stream is sys.stderr or binary.isatty())
    return io.TextIOWrapper(binary, stream.encoding, stream.errors, "\n", by_line, stream.write_through)


if __name__ == "__main__":
    main()
