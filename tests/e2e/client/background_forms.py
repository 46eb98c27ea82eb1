"""Runs a case against each form of the client: blocking, async, `Cluster`, and with a ticket."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from anyio.from_thread import start_blocking_portal

import peernode

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemon, Daemons, environment

FORMS = ("blocking", "async", "cluster", "async cluster", "ticket")


@contextmanager
def opened(form: str, daemon: Daemon, method: str, *arguments: object, **options: object) -> Iterator[Any]:
    """Call a method that returns a context manager on a new client, and enter it. Needs PEERNODE_HOME."""
    with ExitStack() as stack:
        enter = stack.enter_context
        if "cluster" in form:
            client = peernode.Cluster([daemon.name], timeout_s=DEADLINE_S)
        elif form == "ticket":
            ticket = enter(daemon.connect()).call("ticket.create", client=True)["ticket"]
            client = peernode.connect_sync(ticket=ticket, timeout_s=DEADLINE_S)
        else:
            connect = peernode.connect if form == "async" else peernode.connect_sync
            client = connect(node=daemon.name, timeout_s=DEADLINE_S)
        if "async" in form:
            portal = enter(start_blocking_portal())

            def enter(manager: Any) -> Any:
                return stack.enter_context(portal.wrap_async_context_manager(manager))

        yield enter(getattr(enter(client), method)(*arguments, **options))


def output_of(daemons: Daemons, form: str, program: str, prelude: str = "") -> str:
    """Start a daemon, and run a program that has a blocking client of that form as `node`. It must print no error.

    `prelude` runs before peernode is imported.
    """
    with daemons("a").start().connect() as owner:
        ticket = owner.call("ticket.create", client=True)["ticket"]
    connect = {
        "blocking": "connect_sync(",
        "cluster": "Cluster(['a'], ",
        "ticket": f"connect_sync(ticket={ticket!r}, ",
    }[form]
    start = f"import os, sys, time, peernode\nnode = peernode.{connect}timeout_s={DEADLINE_S})\n"
    done = subprocess.run(
        [sys.executable, "-c", prelude + start + program],
        env=environment(daemons.home),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return done.stdout
