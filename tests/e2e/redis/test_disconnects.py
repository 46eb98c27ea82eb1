"""Tests that all frontends treat a client alike if it disconnects before its requests are read."""

import os
import signal
import socket
import time

import msgpack

from peernode.limits import PAUSE_THRESHOLD_S

from ...waiting import wait_until
from ..harness.daemons import Daemons
from .servers import free_port


def test_requests_abandoned_during_a_stall_are_not_executed(daemons: Daemons) -> None:
    """A request is dropped if its client disconnected while the node was stalled.

    The client has given up and may have retried on another node. A client that only half-closes its connection to a
    running node still gets a reply.
    """
    port = free_port()
    node = daemons("n1").start("--redis", f"127.0.0.1:{port}", "--redis-db", "0=default")

    def count() -> bytes:
        with socket.create_connection(("127.0.0.1", port)) as piped:
            piped.sendall(b"INCR n\r\n")
            piped.shutdown(socket.SHUT_WR)
            return piped.recv(100)

    assert count() == b":1\r\n"
    os.kill(node.pid, signal.SIGSTOP)
    os.waitpid(node.pid, os.WUNTRACED)
    with socket.create_connection(("127.0.0.1", port)) as redis, socket.socket(socket.AF_UNIX) as local:
        redis.sendall(b"INCR n\r\n")
        local.connect(str(node.directory / "sock"))
        local.sendall(msgpack.packb([0, 1, "kv.incr", [{"key": b"n"}]]))
    until_s = time.monotonic() + 2 * PAUSE_THRESHOLD_S
    wait_until(lambda: time.monotonic() > until_s)
    os.kill(node.pid, signal.SIGCONT)
    assert count() == b":2\r\n"
