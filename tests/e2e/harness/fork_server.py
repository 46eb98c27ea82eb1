"""A program that imports the daemon once, and forks a `peernode` process for each request. See forking.py.

Its argument is the descriptor of a socket. A request is a JSON object with two attached descriptors, for standard
output and standard error. The reply is the process id. The server exits when the socket is closed.
"""

import gc
import importlib
import json
import os
import random
import resource
import runpy
import socket
import sys

REQUEST_BYTES_MAX = 1 << 20
PRELOADED = ("peernode.cli", "peernode.daemon.main")
"""Only modules that every daemon imports, so that the others are still imported on demand."""


def main() -> None:
    gc.disable()
    for module in PRELOADED:
        importlib.import_module(module)
    generators = [it for it in gc.get_objects() if type(it) is random.Random]
    gc.freeze()
    with socket.socket(fileno=int(sys.argv[1])) as channel:
        while True:
            request, outputs, _, _ = socket.recv_fds(channel, REQUEST_BYTES_MAX, 2)
            if not request:
                os._exit(0)
            if (pid := fork_orphan()) == 0:
                break
            for descriptor in outputs:
                os.close(descriptor)
            channel.send(b"%d" % pid)
    for generator in generators:
        generator.seed()  # otherwise trio would order its tasks alike in all daemons
    run_command(outputs, **json.loads(request))


def fork_orphan() -> int:
    """Like `os.fork`, but through an intermediate process that exits, so that the requester adopts the child."""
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
    os.close(writer)
    return 0


def run_command(
    outputs: list[int],
    *,
    command: list[str],
    env: dict[str, str],
    cwd: str,
    open_files: tuple[int, int],
    new_session: bool,
) -> None:
    """Give this process the state that it would have inherited from the requester, and run `command` in it."""
    if new_session:
        os.setsid()
    for target, descriptor in enumerate(outputs, 1):
        os.dup2(descriptor, target)
        os.close(descriptor)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    resource.setrlimit(resource.RLIMIT_NOFILE, open_files)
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


if __name__ == "__main__":
    main()
