"""Starts daemons on small disks, and fills those."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count

import pytest

from peernode.client import Client, PeernodeError
from peernode.protocol.kv.write_validation import DISK_FULL

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.full_disk import fill_up, small_disk
from ..harness.shard_deadlines import TOLERATES_STALLS

DISK_MIB = 32


@pytest.fixture
def start(daemons: Daemons) -> Iterator[Callable[..., Daemon]]:
    """Return a function that starts a member of one cluster, on a small disk if that is requested."""
    started: list[Daemon] = []

    def start(name: str, *options: str, is_small: bool = False) -> Daemon:
        daemon = daemons(name)
        if is_small:
            stack.enter_context(small_disk(daemon.directory, DISK_MIB))
            stack.callback(daemon.kill)
        seed = ("--seed", started[0].address) if started else ()
        started.append(daemon.start(*seed, *options, prefix=TOLERATES_STALLS))
        daemons.await_links()
        return daemon

    with ExitStack() as stack:
        yield start


def fill_with_keys(node: Client, size: int, keyspace: str = "default") -> list[str]:
    """Write values of `size` bytes until not even one more fits, and return their keys."""
    keys, numbers = [], count()
    for batch in (400_000 // size, 1):
        with pytest.raises(PeernodeError) as refused:
            while True:
                items = {f"k{next(numbers):06}": os.urandom(size) for _ in range(batch)}
                node.call(
                    "kv.mput", keyspace=keyspace, items=[{"key": k, "value": v} for k, v in items.items()]
                )
                keys += items
        assert refused.value.code == "storage_full"
    return keys


def fill_with_file(daemon: Daemon) -> None:
    """Take all free space as another program would, and wait until the node has noticed."""
    fill_up(daemon.directory / "ballast")
    with daemon.connect() as node:
        wait_until(lambda: "disk is full" in str(node.health()["reasons"]))


def exhaust(daemon: Daemon) -> None:
    """Fill the disk until the node refuses writes at once. The journal and the WAL first give their space back."""
    numbers = count()

    def is_refused() -> bool:
        fill_with_file(daemon)
        try:
            node.put(f"large{next(numbers)}", bytes(200_000))
        except PeernodeError as error:
            return str(error).startswith(DISK_FULL.message)
        return False

    with daemon.connect() as node:
        wait_until(is_refused)
