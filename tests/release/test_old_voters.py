"""Voters of a release and of today's code commit together, on disks that make them announce early."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import pytest

from peernode.client import PeernodeError

from ..e2e.harness.daemons import Daemon, Daemons, cut
from ..e2e.harness.system_calls import SLOW_DISK
from ..waiting import wait_until
from . import OLDEST_PEER
from .released import release_cases, released, released_code

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed"),
]

KEYSPACE, KEY = "bank", "count"
INCREMENTS = 30
"""The acknowledged increments that must follow each fault and each recovery."""


def increment(daemon: Daemon, acknowledged: list[int], stop: threading.Event) -> None:
    """Increment the key by compare-and-swap through one daemon, and record each value that was acknowledged."""
    while not stop.is_set():
        try:
            with daemon.connect(timeout_s=2) as client:
                item = client.get(KEY, keyspace=KEYSPACE, level="quorum")
                value, version = int(item.value), item.version
                while not stop.is_set():
                    version = client.put(KEY, str(value + 1), keyspace=KEYSPACE, if_version=version)
                    acknowledged.append(value := value + 1)
        except PeernodeError:
            stop.wait(0.01)


def stored_value(daemon: Daemon, level: str) -> int | None:
    with suppress(PeernodeError), daemon.connect() as client:
        return int(client.get(KEY, keyspace=KEYSPACE, level=level).value)
    return None


@pytest.mark.parametrize("commit", release_cases(since=OLDEST_PEER))
@pytest.mark.parametrize("old", [{"a"}, {"a", "b"}], ids=["one old voter", "two old voters"])
def test_no_acknowledged_increment_is_lost(
    daemons: Daemons, tmp_path_factory, old: set[str], commit: str
) -> None:
    """An old and a new voter are each killed and cut off, while clients increment one key through all three."""
    code, voters = released_code(commit, tmp_path_factory), [daemons(name) for name in "abc"]
    acknowledged: list[int] = []

    def start(daemon: Daemon, *options: str) -> None:
        with released(code) if daemon.name in old else nullcontext():
            daemon.start(*options, listen=daemon.address if daemon.ready else "127.0.0.1:0", prefix=SLOW_DISK)

    def await_progress(what: str) -> None:
        count = len(acknowledged) + INCREMENTS
        wait_until(lambda: len(acknowledged) >= count, what=f"increments {what}")

    for daemon in voters:
        daemon.faults.write_text("{}")
        start(daemon, *(() if daemon is voters[0] else ("--seed", voters[0].address)))
    daemons.await_links()
    with voters[0].connect() as client:
        client.create_keyspace(KEYSPACE, "coordinated", voters=["a", "b", "c"])
        client.put(KEY, "0", keyspace=KEYSPACE)

    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(increment, daemon, acknowledged, stop) for daemon in voters]
        try:
            await_progress("before the faults")
            for victim in (voters[2], voters[0]):
                others = [daemon for daemon in voters if daemon is not victim]
                victim.kill()
                await_progress(f"without {victim.name}")
                start(victim)
                daemons.await_links()
                await_progress(f"after the return of {victim.name}")
                for daemon in voters:
                    cut(daemon, *(others if daemon is victim else [victim]))
                await_progress(f"while {victim.name} is cut off")
                for daemon in voters:
                    cut(daemon)
                daemons.await_links()
                await_progress("after the partition")
        finally:
            stop.set()
        for client in clients:
            client.result()

    assert len(set(acknowledged)) == len(acknowledged), "two increments were based on the same value"
    assert wait_until(lambda: stored_value(voters[1], "quorum")) >= max(acknowledged)
    wait_until(
        lambda: {stored_value(daemon, "local") for daemon in voters} == {stored_value(voters[1], "quorum")},
        what="equal replicas",
    )
