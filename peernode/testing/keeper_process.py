"""The process that forks temporary daemons, and removes them when its parent has ended, even by SIGKILL.

It imports the daemon once, which is most of a daemon's start. Its arguments are the parent's process id and the home
directory. It prints an empty line when it is ready. It then reads one request on each line, and answers with the
process id and the start time of a new daemon.
"""

import gc
import json
import os
import random
import select
import signal
import ssl
import sys
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from peernode.protocol.wiring import build_registry

from ..cli import main
from ..sandbox.process import DetachedProcess
from ..system.daemon_registry import process_started
from ..system.memory import cgroup_limit_bytes
from .keeper import remove

PRELOADED = (
    "encodings.idna",
    "peernode.cli.commands.run_and_init",
    "peernode.daemon.main",
    "peernode.frontends.http.server",
    "peernode.frontends.redis.server",
)
"""The modules that a daemon would import after the fork."""

PARENT_POLL_S = 0.2
"""How often to check for the parent. The end of the pipe does not show while a fork of the parent holds it open."""


def keep(parent: int, home: Path) -> None:
    """Serve requests until the parent ends or SIGTERM arrives. Then kill the daemons, and delete `home`."""
    generators = preload()
    daemons: list[DetachedProcess] = []
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        os.write(1, b"\n")
        while request := read_request(parent):
            if (pid := os.fork()) == 0:
                run_daemon(generators, *json.loads(request))
            daemons = [daemon for daemon in daemons if daemon.is_alive]
            daemons.append(DetachedProcess(pid, process_started(pid) or "ended"))
            os.write(1, f"{pid} {daemons[-1].started}\n".encode())
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        remove(home, home, daemons)
        os.killpg(os.getpid(), signal.SIGKILL)  # the daemons' children, and this process


def preload() -> list[random.Random]:
    """Do the work that all daemons share. Return the random generators, which each must seed again."""
    gc.disable()
    for name in PRELOADED:
        import_module(name)
    build_registry()  # msgspec keeps what it learns about the message types
    Ed25519PrivateKey.from_private_bytes(bytes(32)).sign(
        b""
    )  # each of the two OpenSSLs starts at its first use
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    cgroup_limit_bytes()  # compiles its patterns
    generators = [found for found in gc.get_objects() if type(found) is random.Random]
    gc.freeze()  # a collection in a daemon would copy every page
    return generators


def read_request(parent: int) -> str:
    """Return the next line of the standard input, or an empty string once the parent has ended."""
    while os.getppid() == parent:
        if select.select([sys.stdin], [], [], PARENT_POLL_S)[0]:
            return sys.stdin.readline()
    return ""


def run_daemon(
    generators: list[random.Random], arguments: list[str], environment: dict[str, str], log: str
) -> NoReturn:
    """Become `peernode` with these arguments. This never returns, because the caller would clean up."""
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        output = os.open(log, os.O_WRONLY | os.O_APPEND)
        for source, target in ((os.open(os.devnull, os.O_RDONLY), 0), (output, 1), (output, 2)):
            os.dup2(source, target)
        for generator in generators:
            generator.seed()
        os.environ.clear()
        os.environ.update(environment)
        sys.argv[1:] = arguments
        main()
    finally:
        if (error := sys.exception()) is not None:
            sys.excepthook(type(error), error, error.__traceback__)
        os._exit(1)


if __name__ == "__main__":
    keep(int(sys.argv[1]), Path(sys.argv[2]))
