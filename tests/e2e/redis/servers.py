"""Runs a real Redis server for tests, as a child process with a free local port and its own directory."""

import os
import shutil
import subprocess
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from peernode.sandbox import launcher

from ...waiting import DEADLINE_S, wait_until
from .resp import RespClient

_reserved_ports: deque[int] = deque(maxlen=100)


def free_port() -> int:
    """Return an unused port. Each pytest worker has its own share, because a server binds the port only later."""
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    while True:
        port = launcher.free_port(_reserved_ports)
        if port % workers == worker % workers:
            _reserved_ports.append(port)
            return port


def require_program(program: str, package: str = "redis") -> str:
    """Return the path of a program from a Debian package. If it is missing, skip the test, or fail in CI."""
    path = shutil.which(program)
    if path is None and not os.environ.get("CI"):
        pytest.skip(f"{program} is not installed: apt-get install {package}")
    assert path is not None, f"{program} is missing"
    return path


@contextmanager
def real_redis(directory: Path, *options: str, program: str = "redis-server") -> Iterator[int]:
    """Run a Redis server and yield its port. Persistence is disabled unless `options` are given."""
    port = free_port()
    command = [
        require_program(program),
        "--port",
        str(port),
        "--bind",
        "127.0.0.1",
        "--dir",
        str(directory),
    ]
    with (directory / "redis.log").open("w") as log:
        process = subprocess.Popen(
            [*command, *(options or ("--save", "", "--appendonly", "no"))], stdout=log, stderr=log
        )
    try:
        wait_until(lambda: responds_to_ping(port), what="Redis to answer")
        yield port
    finally:
        process.terminate()
        process.wait(DEADLINE_S)


def responds_to_ping(port: int) -> bool:
    try:
        with RespClient(port) as redis:
            return redis("PING") == b"+PONG\r\n"
    except OSError:
        return False
