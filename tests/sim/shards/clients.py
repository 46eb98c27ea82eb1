"""Clients whose requests pass through the real router, session tokens and scan merge.

In a daemon, the API layer executes a routed request and calls the token and scan functions. This module stands in
for that layer, so only their sans-IO parts are simulated.
"""

from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.core.turn import Turn
from peernode.protocol.features.sharding.forwarding import scan
from peernode.protocol.features.sharding.forwarding.inputs import (
    RequestServed,
    Routed,
    RouteRequest,
    ServeRequest,
)
from peernode.protocol.inputs import Put, ShardInput, WaitForHeads
from peernode.protocol.outcomes import Done, Written
from peernode.protocol.tokens import session as tokens

from ..cluster.checks import require
from .checks import VALUE, Fact
from .network import Machine
from .simulation import NAME, ShardCluster

FOUND, MISSING = b"found", b"missing"


class RoutedClients:
    """Sends reads and writes to any machine. The body of a request is a key, followed by the value for a write."""

    def __init__(self, cluster: ShardCluster) -> None:
        self._cluster, self._checks, self._keyspace = cluster, cluster.checks, cluster.definition.id
        self._executed: set[bytes] = set()
        self._token: list[tokens.ScopedHead] = []
        self.written: dict[Fact, tuple[Machine, object]] = {}
        """For each acknowledged write, the machine that routed it, and that machine's `_connectivity` then."""
        cluster.observers.append(self)

    def put(self, machine: Machine, shard: int = 0) -> Fact:
        fact, connectivity = self._cluster.new_fact(shard), self._connectivity(machine)
        acknowledge = self._cluster.promise(fact, "copies", 0)

        def on_response(outcome: object) -> None:
            if isinstance(outcome, Routed) and outcome.body == FOUND:
                acknowledge(Done())
                self.written[fact] = (machine, connectivity)
                served = tokens.scope_heads((self._keyspace, shard), outcome.heads, lambda _: True)
                self._token = tokens.advance_heads(self._token, served)

        self._cluster.handle(
            machine, RouteRequest(on_response, (self._keyspace, shard), fact.key + VALUE, True)
        )
        return fact

    def read_back(self, fact: Fact) -> None:
        """Read a fact through the machine that routed its write, which must find it unless it has lost a peer."""
        machine, connectivity = self.written[fact]

        def on_response(outcome: object) -> None:
            if (
                isinstance(outcome, Routed)
                and fact.delete_copies is None
                and connectivity == self._connectivity(machine)
            ):
                self._checks.counts["routed reads"] += 1
                require(
                    outcome.body == FOUND, f"session: a client of {machine} does not read its write {fact}"
                )

        if machine.node:
            self._cluster.handle(
                machine, RouteRequest(on_response, (self._keyspace, fact.shard), fact.key, False)
            )

    def read_with_token(self, machine: Machine, fact: Fact) -> None:
        """Read a fact with the token of all routed writes, from a replica that is able to catch up in time."""

        def on_response(outcome: object) -> None:
            require(outcome == Done(), f"progress: {machine} never catches up with a token")
            require(
                fact.is_on(self._checks.disks(fact.shard)[machine]),
                f"session: {machine} accepts a token but lacks {fact}",
            )

        scoped = tokens.heads_of_shard((self._keyspace, fact.shard), self._token)
        heads = tokens.unscope_heads(scoped, [it.id for it in self._cluster.machines])
        self._cluster.submit(machine, fact.shard, WaitForHeads(on_response, tuple(heads)))

    def check_scan(self) -> None:
        """Check that a scan of a settled cluster in small pages returns every key once, in order."""

        def pages(after: bytes | None, limit: int) -> list[tuple[list[bytes], bytes | None]]:
            found = (it.components.key_reader.scan(NAME, b"k", after, limit, time_ms) for it in replicas)
            return [([entry.key for entry in page.items], page.next) for page in found]

        cluster, time_ms = self._cluster, self._cluster.instant(self._cluster.machines[0]).wall_ms
        replicas = [
            cluster.ready(next(iter(self._checks.disks(it))), it) for it in range(cluster.placement.shards)
        ]
        keys, cursor = [], b""
        while cursor is not None:
            page, cursor = scan.merge_pages(pages(cursor, 1), 2, bytes, len)
            keys += page
        require(
            keys == sorted(key for page, _ in pages(None, 1000) for key in page),
            f"scan: the pages contain only {keys}",
        )

    def _connectivity(self, machine: Machine) -> object:
        """Return a value that changes when a node restarts, or may discard a watermark because it lost a peer."""
        return machine.node, machine.lost_links, machine.node.queries.shards.map.reachable

    # The server side

    def on_turn(self, machine: Machine, effects: list[Effect]) -> None:
        machine.inbox += [
            lambda turn, it=it: self._serve(machine, turn, it)
            for it in effects
            if isinstance(it, ServeRequest)
        ]

    def on_stored(self, machine: Machine, stage: Stage) -> None:
        """Ignore commits, which `ShardChecks` judges."""

    def _serve(self, machine: Machine, turn: Turn, request: ServeRequest) -> None:
        def respond(is_found: bool) -> None:
            machine.inbox.append(RequestServed(request.ticket, FOUND if is_found else MISSING))

        key = request.body.removesuffix(VALUE)
        if (replica := machine.node.queries.shards.ready(request.shard)) is None:
            machine.inbox.append(RequestServed(request.ticket, None))
        elif key == request.body:
            respond(self._checks.facts[self._keyspace, key].is_on(replica.components.store))
        else:
            require(
                key not in self._executed, f"uniqueness: {machine} executes the write of {key} a second time"
            )
            self._executed.add(key)
            put = Put(lambda outcome: respond(isinstance(outcome, Written)), NAME, key, VALUE)
            machine.node.handle_input(turn, ShardInput(request.shard, put))
