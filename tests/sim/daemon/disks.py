"""Disk faults for simulated daemons: a failed fsync, a restore from an older copy, and a lost database.

A voter that has lost state is reinstated by the other voters. Only one node loses state at a time, and the next one
not until all voters are active again, because the protocol may lose data that two of three voters have lost.
"""

import shutil
from collections.abc import Awaitable, Callable
from random import Random

import trio

from .clients import KEYSPACE
from .simulation import Host

COPY_AGE_S = (0.0, 3.0)
DOWNTIME_S = (0.05, 2.5)
EXIT_TIMEOUT_S = 10.0
"""How long to wait for a daemon to attempt a write, hit the failing fsync and exit."""

Fault = Callable[[Host], Awaitable[None]]


class DiskFaults:
    """Injects disk faults, each of which ends with the daemon running again. `hosts` is the whole cluster."""

    def __init__(self, hosts: list[Host], random: Random) -> None:
        self._hosts, self._random = hosts, random
        self.faults: list[Fault] = [self._fail_sync, self._restore, self._lose_database]
        self._is_losing_state = False

    def can_inject(self, fault: Fault) -> bool:
        return fault == self._fail_sync or (
            not self._is_losing_state and all(map(is_ready_to_vote, self._hosts))
        )

    async def _fail_sync(self, host: Host) -> None:
        host.fails_sync = True
        with trio.move_on_after(EXIT_TIMEOUT_S) as waiting:
            await host.wait_for_exit()
        if waiting.cancelled_caught:
            assert host.fails_sync, f"{host.name} went on after its store had failed"
            host.fails_sync = False  # the daemon had nothing to write
            return
        await trio.sleep(self._random.uniform(*DOWNTIME_S))
        await host.start()

    async def _restore(self, host: Host) -> None:
        """Copy the data directory of a running daemon, later kill the daemon, and restart it from the copy."""
        self._is_losing_state = True
        copy = host.directory.with_name(f"{host.name}.copy")
        shutil.copytree(host.directory, copy)
        await trio.sleep(self._random.uniform(*COPY_AGE_S))
        await host.kill()
        shutil.copytree(copy, host.directory, dirs_exist_ok=True)
        shutil.rmtree(copy)
        await self._start(host)

    async def _lose_database(self, host: Host) -> None:
        self._is_losing_state = True
        await host.kill()
        for file in host.directory.glob("store.sqlite*"):
            file.unlink()
        await self._start(host)

    async def _start(self, host: Host) -> None:
        await trio.sleep(self._random.uniform(*DOWNTIME_S))
        await host.start()
        self._is_losing_state = False


def is_ready_to_vote(host: Host) -> bool:
    """Return whether the daemon is running and, if it is a voter of the test keyspace, is able to vote."""
    if not (host.is_up and host.is_ready):
        return False
    node = host.runtime.core
    (keyspace,) = node.components.keyspaces.by_name(KEYSPACE) or (None,)
    if keyspace is None:
        return False
    voter_sets = node.components.transactions.voter_sets
    voter_group = keyspace.id, voter_sets.epoch(keyspace.id)
    return voter_sets.is_active_voter(voter_group) or all(
        voter.node != node.queries.node_id for voter in voter_sets.configured_voters(voter_group)
    )
