"""Tests that a write passes through the source files in the order that docs/internals/architecture.md lists."""

import re
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from select import POLLIN, poll
from types import FrameType
from typing import Any

import msgpack
import trio

from peernode.frontends.socket.connection import SocketConnection
from peernode.frontends.socket.server import SocketServer
from peernode.system.epoll import READ

from ...integration.frontends.raw_client import request
from ...root_api import root_api
from .simulation import Simulation, simulate

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/internals/architecture.md"
CLIENT_FILES = 2
"""How many listed files to skip. The first ones belong to the CLI and the client, which run in another process."""
QUIET_S = 0.05
"""How long no timer may be due during the write, because a heartbeat would visit some of the same files."""


def test_write_visits_files_in_the_documented_order(tmp_path: Path) -> None:
    """A write first enters each source file in the documented order, so a reader can follow it without going back."""
    section = (
        PAGE.read_text().partition("### On the node that accepts it")[2].partition("### On each peer")[0]
    )
    documented = [(PAGE.parent / link).resolve() for link in re.findall(r"\]\((.*?\.py)\)", section)][
        CLIENT_FILES:
    ]
    assert documented, "the page no longer has this section"
    visited: list[Path] = []

    async def set_a_key(simulation: Simulation) -> None:
        a, b = simulation.host("a"), simulation.host("b")
        await a.start()
        await b.start(await a.ticket(uses=1))
        await a.put(b"before", b"v")
        await simulation.until(lambda: a.digest == b.digest, "both to hold the same")
        await simulation.until(lambda: a.runtime.core.deadline_s - trio.current_time() > QUIET_S, "silence")
        ours, theirs = socket.socketpair()
        unused: Any = None
        clients = SocketServer(unused, root_api(a.runtime), unused, unused)
        a.runtime.after_turn.append(clients.flush)
        readable = poll()
        readable.register(ours, POLLIN)
        with ours, theirs, record_visited_files(visited):
            client = SocketConnection(theirs, clients.registry)
            ours.send(request("kv.put", {"key": b"k", "value": b"v"}))
            client.on_ready(READ)
            clients.end_iteration()
            await simulation.until(lambda: bool(readable.poll(0)), "the answer")
            client.close()
            assert "version" in msgpack.unpackb(ours.recv(1000))[3]

    simulate(1, tmp_path, set_a_key)

    assert [path for path in visited if path in documented] == documented


@contextmanager
def record_visited_files(visited: list[Path]) -> Iterator[None]:
    """Append to `visited` the source files of all functions called in the block, in order of first use."""
    seen: dict[str, None] = {}
    sys.setprofile(lambda frame, event, _: record_file(frame, seen) if event == "call" else None)
    try:
        yield
    finally:
        sys.setprofile(None)
        visited += [Path(name).resolve() for name in seen]


def record_file(frame: FrameType, seen: dict[str, None]) -> None:
    """Record the file of a call. Reading a property is an attribute access, not a step of the write."""
    attribute = getattr(type(frame.f_locals.get("self")), frame.f_code.co_name, None)
    if not isinstance(attribute, property):
        seen.setdefault(frame.f_code.co_filename)
