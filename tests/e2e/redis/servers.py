"""A real Redis for tests: on a free port of this machine, in a folder of its own, and ended by its process."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ...waiting import wait_until
from .resp import Raw


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def need(program: str, package: str = "redis") -> str:
    """The path of a program from a package of Debian. CI has them."""
    found = shutil.which(program)
    if found is None and not os.environ.get("CI"):
        pytest.skip(f"{program} is not installed: apt-get install {package}")
    assert found is not None, f"{program} is missing"
    return found


@contextmanager
def real_redis(folder: Path, *options: str) -> Iterator[int]:
    """Run one, and tell its port. It keeps nothing, unless the options say so."""
    port = free_port()
    command = [need("redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
    with (folder / "redis.log").open("w") as log:
        process = subprocess.Popen(
            [*command, *(options or ("--save", "", "--appendonly", "no"))], stdout=log, stderr=log
        )
    try:
        wait_until(lambda: answers(port), what="Redis to answer")
        yield port
    finally:
        process.terminate()
        process.wait(10)


def answers(port: int) -> bool:
    try:
        with Raw(port) as redis:
            return redis("PING") == b"+PONG\r\n"
    except OSError:
        return False
