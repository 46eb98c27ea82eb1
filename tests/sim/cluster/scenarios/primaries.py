"""Scenarios for keyspaces with a primary: clients write and read through all nodes during failovers.

They raise a `Violation` in these cases:

- P1: two processes serve under the same fencing token, or one writes under a superseded token
- P2: an acknowledged write is lost
- P3: a read is staler than its response claims
- P4: writes do not succeed again in time
"""

from dataclasses import replace
from random import Random

from peernode.protocol.commit.request_types import BoundedSnapshot, TxnCommitted
from peernode.protocol.errors import Outcome
from peernode.protocol.inputs import ACKS_WAIT_MS, CreateKeyspace, Put, ReadFresh, SetPrimary
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.policies import PRIMARY
from peernode.protocol.outcomes import KeyspaceCreated

from ...slow_disks import choose_disks
from .. import faults
from ..checks import require
from ..hosts import Host
from ..simulation import Swarm
from .membership import Scenario, all_alive, partition, start_cluster

STOCK = "stock"
KEYS = (b"a", b"b", b"c")
FAULTS_S = 15.0
CALM_S = 12.0
"""The time allowed for the cluster to recover from any combination of faults."""
FAILOVER_S = 3.0
"""The time within which writes must succeed again after the primary is killed."""
REQUEST_TIMEOUT_S = 4.2
"""How long a client waits for a response before it retries, possibly on another node."""
POLL_S = 0.01


class FenceHistory:
    """Records which process has served as primary under each fencing token, and since when."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._served: dict[int, tuple[str, int, float]] = {}

    def poll(self, keyspace: int) -> None:
        for host in self._swarm.hosts.values():
            fence = self._fence_of(host, keyspace)
            if fence is not None:
                name, run, _ = self._served.setdefault(fence, (host.name, host.run, self._swarm.now))
                require(
                    (name, run) == (host.name, host.run), f"P1: {name} and {host.name} share a fencing token"
                )

    def check_write(self, host: Host, keyspace: int, requested_s: float) -> None:
        """Check that a primary that acknowledged a write had not been superseded before the request (P1)."""
        fence = self._fence_of(host, keyspace)
        later = [
            name
            for other, (name, _, since_s) in self._served.items()
            if fence is not None and other > fence and since_s < requested_s
        ]
        require(not later, f"P1: {host.name} has written though {later} took over before")

    def primary(self) -> Host:
        """Return the current primary: the host whose latest process has served under the highest fencing token."""
        hosts = {(host.name, host.run): host for host in self._swarm.hosts.values()}
        return hosts[max((fence, it[:2]) for fence, it in self._served.items() if it[:2] in hosts)[1]]

    def _fence_of(self, host: Host, keyspace: int) -> int | None:
        is_awake = host.node is not None and not host.is_paused
        return (
            host.node.components.primaries.failover.fence(keyspace)
            if host.node is not None and is_awake
            else None
        )


class Writer:
    """A client that writes increasing numbers under one key.

    It retries each write with the same request id until the write is committed. It sends requests only to `node`,
    or to any responsive node if `node` is None.
    """

    def __init__(self, clients: PrimaryClients, key: bytes, node: Host | None = None) -> None:
        self._clients, self.key, self._node = clients, key, node
        self._swarm, self._random = clients.swarm, clients.random
        self.acked: list[tuple[float, int]] = [(0.0, 0)]
        """The acknowledged writes, as (time of the acknowledgement, number written)."""
        self.errors: list[Outcome] = []
        self.is_stopped = False
        self._attempt = self._begun = 0
        self._pending: tuple[Host, int, Put] | None = None
        """The request in flight, as (host, the host's boot count, request), or None."""
        self.send_write()

    def send_write(self) -> None:
        """Write the next number, or retry the current one if it has not been acknowledged."""
        if self.is_stopped:
            return
        hosts = [self._node] if self._node is not None else list(self._swarm.hosts.values())
        up = [it for it in hosts if it.node is not None and (it is self._node or not it.is_paused)]
        if not up:
            self._swarm.at(0.1, self.send_write)
            return
        host, number = self._random.choice(up), self.acked[-1][1] + 1
        self._attempt += 1
        attempt, requested_s = self._attempt, self._swarm.now
        is_new, self._begun = number > self._begun, number

        def on_response(outcome: Outcome) -> None:
            if attempt != self._attempt:
                return
            if isinstance(outcome, TxnCommitted):
                self.acked.append((self._swarm.now, number))
                if is_new:  # a retried write may have been committed by another node
                    self._clients.fences.check_write(host, self._clients.keyspace.id, requested_s)
            else:
                self.errors.append(outcome)
            self._pending = None
            self._swarm.at(self._random.uniform(0.0, 0.05), self.send_write)

        text, request = str(number).encode(), b"%s %d" % (self.key, number)
        put = Put(on_response, STOCK, self.key, text, request_id=request.rjust(16))
        self._pending = (host, host.boot_count, put)
        self._swarm.at(REQUEST_TIMEOUT_S, lambda: self._give_up(attempt))
        self._swarm.handle(host, put)

    def check_connection(self) -> None:
        """Retry the pending request if its node has crashed or restarted."""
        if self._pending is not None and (
            self._pending[0].boot_count != self._pending[1] or self._pending[0].node is None
        ):
            self._give_up(self._attempt)

    def _give_up(self, attempt: int) -> None:
        """Abandon an attempt and retry. The request is dropped if unread, as for any disconnected client."""
        if attempt == self._attempt and self._pending is not None:
            host, _, put = self._pending
            host.inbox = [event for event in host.inbox if event is not put]
            self._pending = None
            self.send_write()


class PrimaryClients:
    """The workload for a keyspace with a primary: one writer for each key, and readers that check staleness."""

    def __init__(self, swarm: Swarm) -> None:
        self.swarm, self.random = swarm, Random(f"primaries {swarm.seed}")
        self.fences = FenceHistory(swarm)
        self.is_stopped = False
        self.keyspace = self._create()
        self.writers = {key: Writer(self, key) for key in KEYS}
        self._poll()

    def _create(self) -> KeyspaceDefinition:
        responses: list[Outcome] = []
        creator = next(iter(self.swarm.hosts.values()))

        def is_created() -> bool:
            if not responses or not isinstance(responses[-1], KeyspaceCreated):
                self.swarm.handle(creator, CreateKeyspace(responses.append, STOCK, PRIMARY))
            return bool(responses) and isinstance(responses[-1], KeyspaceCreated)

        self.swarm.until(is_created, 8.0, "P4: not created")
        assert isinstance(responses[-1], KeyspaceCreated)
        return responses[-1].definition

    def random_host(self) -> Host:
        return self.random.choice(list(self.swarm.hosts.values()))

    def _poll(self) -> None:
        """Record the current primary, and check that reads on each node are as fresh as the node claims."""
        for writer in self.writers.values():
            writer.check_connection()
        self.fences.poll(self.keyspace.id)
        for host in self.swarm.hosts.values():
            if host.node is None or host.is_paused:
                continue
            lag_ms = host.node.queries.staleness_ms(self.keyspace.id, self.swarm.instant(host))
            if lag_ms is not None:
                key = self.random.choice(sorted(self.writers))
                entry = host.node.queries.root_store.newest(self.keyspace.id, key)
                value = entry.value if entry is not None else None
                self._check_age(host, key, value, self.swarm.now - lag_ms / 1000, f"a copy of {lag_ms} ms")
        if self.random.random() < 0.5:
            self._read_fresh()
        if not self.is_stopped:
            self.swarm.at(POLL_S, self._poll)

    def _read_fresh(self) -> None:
        host, key, requested_s = self.random_host(), self.random.choice(sorted(self.writers)), self.swarm.now

        def on_response(outcome: Outcome) -> None:
            if isinstance(outcome, BoundedSnapshot):
                (actual,) = outcome.values.values()
                self._check_age(host, key, actual.value, requested_s - outcome.lag_ms / 1000, "a fresh read")

        self.swarm.handle(
            host, ReadFresh(on_response, STOCK, key, self.random.choice((0, 0, 300)), ACKS_WAIT_MS)
        )

    def _check_age(self, host: Host, key: bytes, value: bytes | None, at_s: float, description: str) -> None:
        """Check that a value read is at least as new as every write acknowledged by `at_s` (P3)."""
        number = max(number for when_s, number in self.writers[key].acked if when_s <= max(at_s, 0.0))
        actual = int(value or b"0")
        require(
            actual >= number, f"P3: {description} on {host.name} has {actual} under {key!r}, not {number}"
        )

    def add_pinned_writers(self, host: Host) -> None:
        """Add five writers that send their requests only to `host`."""
        for key in (b"%d" % number for number in range(5)):
            self.writers[key] = Writer(self, key, host)

    # Expected outcomes

    def wait_for_writes(self, within_s: float) -> None:
        """Wait until the writer of each key in `KEYS` has had another write acknowledged."""
        since_s = self.swarm.now
        self.swarm.until(
            lambda: all(self.writers[key].acked[-1][0] > since_s for key in KEYS), within_s, "P4: no writes"
        )

    def finish(self) -> None:
        """Stop the clients, and check that every node has every acknowledged write (P2)."""
        self.wait_for_writes(CALM_S)
        self.is_stopped = True
        for writer in self.writers.values():
            writer.is_stopped = True
        self.swarm.advance(CALM_S)
        for host in self.swarm.hosts.values():
            for key, writer in self.writers.items():
                entry = host.disk.get(self.keyspace.id, key)
                actual, number = int((entry and entry.value) or b"0"), writer.acked[-1][1]
                require(actual >= number, f"P2: {host.name} has {actual} under {key!r}, not {number}")


def start_clients(swarm: Swarm) -> PrimaryClients:
    swarm.plan = replace(swarm.plan, steps_max=2_000_000)
    choose_disks(swarm.seed, swarm.hosts.values())
    start_cluster(swarm)
    return PrimaryClients(swarm)


def random_faults(swarm: Swarm) -> None:
    """Clients write and read during random, overlapping crashes, pauses, partitions, full disks and clock jumps."""
    clients = start_clients(swarm)
    swarm.plan = replace(swarm.plan, faults_s=swarm.now + FAULTS_S, jump_ms=60_000)
    for every_s, fault in (
        (4.0, faults.crash_node),
        (5.0, faults.pause_node),
        (5.0, faults.partition_pair),
        (4.0, faults.lose_link),
        (9.0, faults.fill_disk),
        (3.0, faults.jump_clock),
        (3.0, hand_over),
    ):
        faults.repeat(swarm, every_s, lambda swarm, fault=fault: fault(swarm))  # type: ignore[misc]
    hand_over.clients = clients  # type: ignore[attr-defined]
    swarm.advance(FAULTS_S)
    swarm.clear_faults()
    clients.finish()


def hand_over(swarm: Swarm) -> None:
    """Request that a random node becomes the primary."""
    clients = hand_over.clients  # type: ignore[attr-defined]
    swarm.handle(
        clients.random_host(), SetPrimary(lambda _: None, STOCK, clients.random_host().name, ACKS_WAIT_MS)
    )


def primary_killed(swarm: Swarm) -> None:
    """The primary is killed repeatedly under load. Writes succeed again in time, and none is lost."""
    clients = start_clients(swarm)
    for _ in range(4):
        clients.wait_for_writes(FAILOVER_S)
        swarm.advance(clients.random.uniform(0.0, 0.5))
        victim = clients.fences.primary()
        swarm.crash(victim)
        clients.wait_for_writes(FAILOVER_S)
        swarm.boot(victim)
        swarm.advance(2.0)
    clients.finish()


def old_primary_awakes(swarm: Swarm) -> None:
    """The primary is paused until another node takes over. It then resumes with client writes waiting for it."""
    clients = start_clients(swarm)
    clients.wait_for_writes(FAILOVER_S)
    old = clients.fences.primary()
    swarm.pause(old)
    swarm.until(lambda: clients.fences.primary() is not old, 5.0, "P4: no node takes over")
    clients.wait_for_writes(FAILOVER_S + REQUEST_TIMEOUT_S)
    clients.add_pinned_writers(old)
    swarm.resume(old)
    clients.finish()


def old_primary_returns(swarm: Swarm) -> None:
    """The primary is isolated with some clients until another node takes over, and then reconnects.

    It receives the voters' control messages before their replicated entries. For odd seeds, the voters are
    restarted during the partition.
    """
    clients = start_clients(swarm)
    clients.wait_for_writes(FAILOVER_S)
    old = clients.fences.primary()
    others = [host for host in swarm.hosts.values() if host is not old]
    clients.add_pinned_writers(old)
    partition(swarm, [old.name], [host.name for host in others])
    swarm.until(lambda: clients.fences.primary() is not old, 5.0, "P4: no node takes over")
    swarm.advance(clients.random.uniform(1.0, 5.0))
    for host in others if swarm.seed % 2 else []:
        swarm.crash(host)
        swarm.boot(host)
    return_clogged(swarm, old)
    swarm.advance(1.0)
    old.is_clogged = False
    clients.finish()


def handed_over(swarm: Swarm) -> None:
    """The primary role is handed from node to node under load. No client gets an error."""
    clients = start_clients(swarm)
    clients.wait_for_writes(FAILOVER_S)
    for writer in clients.writers.values():
        writer.errors.clear()
    for host in [*swarm.hosts.values()] * 2:
        swarm.handle(clients.random_host(), SetPrimary(lambda _: None, STOCK, host.name, ACKS_WAIT_MS))
        swarm.until(
            lambda host=host: clients.fences.primary() is host, 2.0, f"P4: {host.name} does not serve"
        )  # type: ignore[misc]
        clients.wait_for_writes(1.0)
    refused = [outcome for writer in clients.writers.values() for outcome in writer.errors]
    require(not refused, f"P4: clients got errors: {refused[:3]}")
    clients.finish()


def lagging_node_takes_over(swarm: Swarm) -> None:
    """The next node in line lags far behind when the primary dies. It must catch up before it serves."""
    clients = start_clients(swarm)
    clients.wait_for_writes(FAILOVER_S)
    others = [host for host in swarm.hosts.values() if host is not clients.fences.primary()]
    away = min(others, key=lambda host: host.keys.node_id)
    clients.add_pinned_writers(clients.fences.primary())
    partition(swarm, [away.name], [name for name in swarm.hosts if name != away.name])
    swarm.advance(clients.random.uniform(2.0, 4.0))
    return_clogged(swarm, away)
    swarm.crash(clients.fences.primary())
    swarm.advance(2.0)
    away.is_clogged = False
    clients.wait_for_writes(CALM_S)
    swarm.clear_faults()
    clients.finish()


def return_clogged(swarm: Swarm, host: Host) -> None:
    """Heal the partition, but let `host` exchange only control messages, so that its replica stays stale."""
    host.is_clogged = True
    swarm.unblock(*swarm.blocked)
    swarm.until(lambda: all_alive(swarm), 10.0, "V3: not all members are alive")


PRIMARY_SCENARIOS: dict[Scenario, tuple[int, ...]] = {
    random_faults: (3, 5),
    primary_killed: (3,),
    old_primary_awakes: (3,),
    old_primary_returns: (3,),
    lagging_node_takes_over: (3,),
    handed_over: (4,),
}
"""The primary failover scenarios, each with the cluster sizes that it applies to."""
