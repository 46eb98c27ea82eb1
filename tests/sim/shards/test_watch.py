"""A watch misses no change under the simulator's faults, and the check detects watches that do.

For more seeds, run: .venv/bin/python -m tests.sim.shards.test_watch FIRST END
"""

import sys
from collections import Counter

import pytest
from msgspec.structs import replace

from peernode.protocol.features.sharding.watch.server import WatchServer
from peernode.protocol.kv.watcher import Watcher

from ..cluster.checks import Violation
from ..mutation import caught_by, mutants_of, wrap
from .runs import RandomRun
from .scenarios import delete_and_purge, fill, founded, hand_off, put
from .watch_client import WatchClient


def play_watched(seed):
    run = RandomRun(seed)
    client = WatchClient(run.cluster, seed, fault_rate=0.1)
    run.play()
    client.check()
    return run.cluster.checks.counts


def paused_watch():
    """Return a cluster in which `a` holds the shard, a key, and a client that has read it and stopped reading."""
    cluster, a, b = founded("ab", 1)
    client, fact = WatchClient(cluster), put(cluster, a)
    client.check()
    client.is_paused = True
    put(cluster, a)  # ends the long poll
    fill(cluster, b)
    return cluster, a, b, client, fact


def delete_during_move():
    """The watch finds the delete on the new replica, without a resync."""
    cluster, a, b, client, fact = paused_watch()
    hand_off(cluster, a, b)
    cluster.delete(b, fact)
    cluster.advance()
    client.check()
    assert not cluster.checks.counts["resyncs"]


def purge_during_move():
    """The tombstone is gone when the watch reaches the new replica."""
    cluster, a, b, client, fact = paused_watch()
    hand_off(cluster, a, b)
    delete_and_purge(cluster, b, fact)
    client.check()


def death_with_the_only_copy():
    """The client has received a key that no surviving replica has."""
    cluster, a, b, client, _ = paused_watch()
    cluster.cut(a, b)
    put(cluster, a)
    client.check()
    cluster.crash(a)
    client.check()


@caught_by(delete_during_move, "watch")
def watch_reopens_at_the_present(patch):
    """A watch that moves to another replica forgets its position."""

    def reopen(original, self, replica, poll, respond):
        original(self, replica, replace(poll, position=None), respond)

    wrap(patch, WatchServer, "_open", reopen)


@caught_by(purge_during_move, "watch")
def watch_ignores_horizon(patch):
    """A watch that has missed a purged delete continues without a resync."""
    patch.setattr(Watcher, "has_gap", False)


@caught_by(death_with_the_only_copy, "watch")
def watch_resumes_on_lagging_replica(patch):
    """A watch resumes on a replica that lacks changes which the client has received."""
    patch.setattr(
        WatchServer, "_resume", lambda self, replica, poll, respond, _: self._open(replica, poll, respond)
    )


@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_only_the_mutant_misses_a_change(mutant):
    """The product passes each scenario, and fails it without the safeguard that the scenario is about."""
    mutant.scenario()
    mutant.assert_caught()


@pytest.mark.parametrize("seed", range(4))
def test_a_watch_converges_under_random_faults(seed):
    """The client's mirror ends up equal to the replicas."""
    play_watched(seed)


if __name__ == "__main__":
    totals = Counter()
    for number in range(*map(int, sys.argv[1:])):
        try:
            totals += play_watched(number)
        except Violation as violation:
            totals["violations"] += 1
            print(f"seed {number}: {violation}")
    print(dict(totals))
    sys.exit(bool(totals["violations"]))
