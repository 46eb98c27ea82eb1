"""A simulated cluster that a test drives step by step. It has no random faults, and purges all old tombstones."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from pytest import MonkeyPatch

from peernode.protocol.antientropy.pull_session import PullSession
from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.core.rows import Entry
from peernode.protocol.core.turn import Turn
from peernode.protocol.inputs import Delete, Increment, LinkDown, Put, Touch
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, define
from peernode.protocol.recovery import write_gate
from peernode.protocol.replica.entry import to_rows
from peernode.protocol.replica.messages import Batch
from peernode.protocol.replica.uncovered_writes import UncoveredWrites

from ..mutation import wrap
from .checks import require
from .fakes import Disk, FakeKeys
from .hosts import Host
from .key_history import Operation
from .scenarios.membership import start_cluster
from .tombstone_runs import GC_AGE_S, GcSwarm, gc_plan, ignore, without_faults
from .workloads.sessions import value_on

KEYSPACE = define(DEFAULT_KEYSPACE).id
KEY = b"session"
LONG_MS = 1_000_000
CALM_S = 3.0
"""Long enough for all connected nodes to sync, but too short for a digest comparison to repair anything."""


class ScriptedCluster(GcSwarm):
    """A running, fully linked cluster with helpers for scripting writes and faults. `nodes` lists its hosts."""

    def __init__(self, nodes: int = 3, **changes: Any) -> None:
        plan = replace(without_faults(gc_plan(1)), nodes=nodes, tombstones_kept=0, faults_s=0)
        super().__init__(1, replace(plan, **changes))
        self.nodes = list(self.hosts.values())
        self._filler_keys = 0
        start_cluster(self)

    # Clients

    def put(self, host: Host, key: bytes = KEY, value: bytes = b"v", ttl_ms: int | None = LONG_MS) -> None:
        self.handle(host, Put(ignore, DEFAULT_KEYSPACE, key, value, ttl_ms))

    def touch(self, host: Host, key: bytes = KEY, ttl_ms: int = LONG_MS) -> None:
        self.handle(host, Touch(ignore, DEFAULT_KEYSPACE, key, ttl_ms))

    def delete(self, host: Host, key: bytes = KEY) -> None:
        self.handle(host, Delete(ignore, DEFAULT_KEYSPACE, key))

    def increment(self, host: Host, by: int, ttl_ms: int | None = None) -> None:
        self.handle(host, Increment(ignore, DEFAULT_KEYSPACE, KEY, by, ttl_ms))

    def record(self, host: Host, kind: str, value: bytes | None = None, ttl_ms: int = LONG_MS) -> None:
        """Send a set, delete or touch of `KEY`, and add it to the history that `check_outcome` judges by."""
        operation = Operation(kind, host.name, self.now, value, ttl_ms / 1000, seen=self.value(host))
        self.handle(host, operation.request(self.sessions.history.begin(KEY, operation), KEY))

    def fill(self, host: Host, keys: int) -> None:
        """Write `keys` unrelated keys, so that a sync session needs several chunks."""
        for _ in range(keys):
            self._filler_keys += 1
            self.put(host, b"other/%d" % self._filler_keys)

    def write_everywhere(self) -> None:
        """Write once on each node. A node that is isolated before its first write would delay that write."""
        for host in self.nodes:
            self.fill(host, 1)
        self.advance(1)

    def value(self, host: Host, key: bytes = KEY) -> bytes | None:
        return value_on(self, host, key)

    def visible_values(self, key: bytes = KEY) -> set[bytes | None]:
        """Return the set of values that the running nodes have for `key`. None stands for an absent key."""
        return {self.value(host, key) for host in self.nodes if host.node is not None}

    def check_outcome(self) -> None:
        """Make the checks that end a random run. All nodes must be running and connected."""
        self.checks.at_quiet(self.instant, self._true_ms - self.plan.max_clock_error_ms)
        self.watchers.at_quiet()
        if KEY in self.sessions.history.by_key:
            self.sessions.history.check(KEY, self.value(self.nodes[0]))

    # Tombstones

    def keep_tombstones(self, host: Host, *, keeps: bool = True) -> None:
        host.node.components.readiness.may_collect = lambda turn: not keeps

    def hold_pulls(self, host: Host, for_s: float) -> None:
        """Prevent `host` from starting sync sessions for `for_s` seconds, as if it were busy."""
        sync = host.node.components.sync_receiver
        sync._scheduler.start_next = lambda turn: None
        self.at(for_s, lambda: delattr(sync._scheduler, "start_next"))

    def lose_batches(self, host: Host) -> None:
        """Make `host` ignore gossiped batches, so that it receives entries only through sync sessions."""
        host.node.components.replica.merge_batch = lambda *_: False

    def delete_and_purge(self, host: Host, key: bytes = b"passing") -> None:
        """Delete `key` on `host`, creating it first if necessary, and wait until the tombstone is purged.

        All linked nodes purge it, except those on which `keep_tombstones` was called.
        """
        if self.value(host, key) is None:
            self.put(host, key)
        self.delete(host, key)
        self.advance(GC_AGE_S + 1.5)
        require(host.disk.get(KEYSPACE, key) is None, f"{host.name} keeps a tombstone")

    def deliver_after_gap(self, host: Host, author: Host, *, closes_gap: bool = False) -> None:
        """Deliver a write of `KEY` by `author` whose preceding sequence numbers will never arrive.

        With `closes_gap`, the host's version vector covers those sequence numbers, so no gap remains.
        """
        entry = Entry(KEYSPACE, KEY, self.timestamp(-100), author.keys.node_id, 7, 5, b"v")
        self.deliver_entry(host, entry, covers=closes_gap)

    def deliver_entry(self, host: Host, entry: Entry, *, covers: bool = False) -> None:
        """Deliver one entry, like an interrupted sync session. With `covers`, the session completes."""
        with self.turn(host) as turn:
            host.node.components.replica.merge(turn, entry.origin, [entry])
            if covers:
                host.node.components.replica.versions.advance(turn, entry.origin, entry.seq)

    def gossip(self, host: Host, entry: Entry) -> None:
        """Deliver a gossip batch with one entry, like a peer that retransmits an old message."""
        batch = Batch(entry.lineage, entry.seq, entry.seq, to_rows([entry]))
        with self.turn(host) as turn:
            host.node.components.replica.merge_batch(turn, entry.node, batch)

    @contextmanager
    def turn(self, host: Host) -> Iterator[Turn]:
        """Yield a turn in which to call the node's components directly, and perform its effects afterwards."""
        turn = host.node.begin(self.instant(host))
        yield turn
        for effect in host.node.finish(turn):
            self._perform(host, effect)

    def timestamp(self, from_now_ms: int) -> int:
        return self._true_ms + from_now_ms << COUNTER_BITS

    # Machines

    def join(self, donor: Host, skew_ms: int = 0) -> Host:
        """Add a node that reaches the same nodes as `donor`, and wait for its first sync."""
        name = f"n{len(self.nodes) + 1}"
        host = Host(name, FakeKeys(self.authority, name), skew_ms)
        for other in self.nodes:
            if not self.reaches(donor.name, other.name):
                self.block((name, other.name), (other.name, name))
        self.hosts[name] = self.by_id[host.keys.node_id] = host
        self.nodes.append(host)
        self.watchers.add(name)
        self.boot(host, donor.address)
        self.advance(1)
        return host

    def crash_after_commit(self, host: Host) -> None:
        """Store all staged commits, and kill the node before it learns of that."""
        while host.staged:
            self.store(host, host.staged.popleft())
        self.crash(host)

    def restore(self, host: Host, backup: Disk, *, is_noticed: bool = True) -> None:
        """Restart a node from an older or empty disk. `is_noticed` lets the node recognize the disk as a copy."""
        self.crash(host)
        host.disk = backup.copy()
        if is_noticed:
            host.data_dir_id = b"%d." % host.boot_count
        self.checks.restored(host)
        self.watchers.on_disk_rollback(host)
        self.boot(host)

    # Network

    def isolate(self, *group: Host) -> None:
        """Partition the hosts in `group` from all others, and discard the frames in flight between the sides."""
        others = [host for host in self.nodes if host not in group]
        for pipe in [pipe for host in group for pipe in host.pipes.values()]:
            if any(self.hosts[name] in others for name, _ in pipe.ends):
                pipe.up = False
                for name, link in pipe.ends:
                    self._notify_link_down(pipe, name, LinkDown(link, "cut"))
        self.block(*(path for a in group for b in others for path in ((a.name, b.name), (b.name, a.name))))

    def link(self, one: Host, other: Host) -> None:
        self.unblock((one.name, other.name), (other.name, one.name))

    def heal(self) -> None:
        self.blocked.clear()
        up = [host for host in self.nodes if host.node is not None]
        self.until(
            lambda: all(host.node.components.sync_receiver.replica_peer_count == len(up) - 1 for host in up),
            30,
            "no links",
        )
        self.advance(CALM_S)

    def step_until(self, condition: Callable[[], object]) -> None:
        """Advance the simulation event by event, and stop as soon as `condition` holds. Fail after 30 seconds."""
        until_s = self.now + 30
        while not condition():
            require(self.now < until_s, "it never happens")
            self._run_until(self._heap[0][0])


def keep_lineages(patch: MonkeyPatch) -> None:
    """Let a node continue the lineage of its last run."""
    wrap(
        patch, write_gate, "fresh_lineage", lambda original, run, rng, last: last or original(run, rng, last)
    )


def resume_snapshot(swarm, host) -> None:
    """Start a node under the lineage that its disk has, as when a snapshot includes the running process."""
    with MonkeyPatch.context() as patch:
        keep_lineages(patch)
        swarm.boot(host)


def pull_session(host: Host) -> PullSession | None:
    """Return the oldest of the sessions that `host` is running."""
    return next(iter(host.node.components.sync_receiver._running.values()), None)


def is_receiving_manifest(host: Host) -> bool:
    """Return whether `host` is pulling in a sync session that will end with the sender's manifest."""
    return pull_session(host) is not None and pull_session(host).manifest is not None


def forget_uncovered_writes(patch: MonkeyPatch) -> None:
    """Let a write count as seen only if the version vector covers it, which disables a redundant safeguard."""
    patch.setattr(UncoveredWrites, "includes", lambda *_: False)
