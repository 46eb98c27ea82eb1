"""Saves the other members' addresses in the data directory, outside the database.

A node that has lost its database uses them to find its peers, even if it created the cluster and never had seeds.
The addresses also show it that it had peers, from which it must learn which keyspaces exist.
"""

from functools import partial

import trio

from peernode.protocol.core.effects import MemberChanged

from .data_dir import DataDir
from .runtime import Runtime
from .time_and_random import next_multiple_s

POLL_INTERVAL_S = 2.0
"""How often to check for changed addresses and forgotten members. A new member is saved without delay."""


async def persist_known_peers(runtime: Runtime, data_dir: DataDir) -> None:
    """Write the peers' addresses to the file `others` whenever they change, until cancelled."""
    saved = data_dir.known_peers()
    may_have_changed, current = trio.Event(), saved
    runtime.subscribe(MemberChanged, lambda _: may_have_changed.set())
    runtime.disk.on_durable.append(lambda _: may_have_changed.set() if current is None else None)
    while True:
        may_have_changed = trio.Event()
        current = runtime.node.known_peers
        if current is not None and current != saved:
            try:
                await runtime.environment.run_blocking(partial(data_dir.save_known_peers, current))
                saved = current
            except OSError as error:  # a full disk: the next poll retries
                runtime.log.debug("others.not_kept", why=str(error))
        with trio.move_on_at(next_multiple_s(POLL_INTERVAL_S)):
            await may_have_changed.wait()
