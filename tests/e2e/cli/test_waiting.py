"""A command that waits says what for, and says after Ctrl-C whether the operation continues."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..blob_api.content import store
from ..harness.daemons import Daemons, environment
from ..harness.patched_daemon import patched

STUCK_DISK = """
import threading, trio
from peernode.features.blobs.fetcher import Fetcher
from peernode.store.journal.pipeline import CommitPipeline
Fetcher._download_chunk = lambda *_: trio.sleep_forever()
CommitPipeline.finish = lambda self: threading.Event().wait()
"""


class Command:
    """A running command, whose output goes to files."""

    def __init__(self, process: subprocess.Popen[bytes], out: Path, errors: Path) -> None:
        self.process, self.out, self.errors = process, out, errors

    def await_notice(self, *parts: str) -> None:
        def is_said() -> bool:
            assert self.process.poll() is None, self.errors.read_text()
            lines = self.errors.read_text().splitlines()
            return any(all(part in line for part in ("waiting: ", *parts)) for line in lines)

        wait_until(is_said, what=f"a notice with {parts}")

    def interrupt(self) -> str:
        """Press Ctrl-C, and return the last message."""
        self.process.send_signal(signal.SIGINT)
        assert (self.process.wait(DEADLINE_S), self.out.read_text()) == (130, "")
        return self.errors.read_text().strip().splitlines()[-1]


@contextmanager
def started(daemons: Daemons, *lines: str) -> Iterator[list[Command]]:
    """Run commands side by side on the node a, with a timeout that they do not reach."""
    with ExitStack() as stack:
        commands = []
        for number, line in enumerate(lines):
            out, errors = (daemons.home / f"command-{number}.{it}" for it in ("out", "errors"))
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "peernode", "--node=a", "--timeout=10m", *line.split()],
                stdout=stack.enter_context(out.open("w")),
                stderr=stack.enter_context(errors.open("w")),
                env=environment(daemons.home),
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            commands.append(Command(process, out, errors))
        yield commands


def test_a_paused_daemon(daemons: Daemons) -> None:
    """Commands name a daemon that does not respond. With JSON or --quiet, they stay silent."""
    a = daemons("a").start()
    a.process.send_signal(signal.SIGSTOP)
    with started(daemons, "--json set j v", "-q set q v", "set k v --no-history", "get k") as (
        *silent,
        write,
        read,
    ):
        for command in (write, read):
            command.await_notice(f"the daemon at {a.directory}/sock does not respond")
        assert write.interrupt() == "interrupted: the daemon may still carry out the request"
        assert read.interrupt() == "interrupted: nothing continues in the background"
        a.process.send_signal(signal.SIGCONT)
        assert [it.process.wait(DEADLINE_S) for it in silent] == [0, 0]
        assert [it.errors.read_text() for it in silent] == ["", ""]


def test_a_paused_member(daemons: Daemons) -> None:
    """Commands name the member that they wait for, and so does a new node that waits to be admitted by it."""
    _, b = daemons.start("ab")
    with b.connect() as node:
        ticket = node.call("ticket.create")["ticket"]
    b.process.send_signal(signal.SIGSTOP)
    c = daemons("c")
    c.launch("--ticket", ticket, "--seed", b.address)
    with started(daemons, "set k v --acks 1", "request topic") as (write, request):
        write.await_notice("the members that must confirm", "b is ")
        request.await_notice("replies from the members", "b is ")
        assert write.interrupt() == "interrupted: the daemon may still carry out the request"
        ended = "interrupted: the request has ended, but responders that have started it continue"
        assert request.interrupt() == ended
    wait_until(
        lambda: f"waiting: no member has admitted this node yet (asking {b.address})" in c.log.read_text()
    )


@pytest.mark.long
def test_a_stuck_disk(daemons: Daemons) -> None:
    """A transfer to a member with a stuck disk says what it waits for, and so does that member when it stops."""
    a, large = daemons("a").start(), daemons.home / "large.jsonl"
    b = daemons("b").start("--seed", a.address, prefix=patched(STUCK_DISK))
    with a.connect() as node:
        store(node, "default", "large", [bytes(100_000)])
    assert daemons.command("kv", "export", str(large), "--node", "a").returncode == 0
    with started(daemons, f"kv import {large} --acks 1") as (upload,):
        upload.await_notice("other members to copy the large value")
        assert upload.interrupt() == "interrupted: the transfer is abandoned"
    b.process.send_signal(signal.SIGTERM)
    wait_until(lambda: "waiting: the disk has yet to store the last commits" in b.log.read_text())
