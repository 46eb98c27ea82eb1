"""Simulated clients of hashes, sets and sorted sets. They record their commands for collection_history.py.

In addition to the checks of that oracle:

- M1: a command has the same effect on its own node as it would in Redis, and the index agrees with the rows
- M6: in the end all nodes return the same data, and each key's header has the type and the deadline of its rows
- M7: in the end no node stores a value that no client can read any more
"""

from collections.abc import Callable
from functools import partial

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import (
    CollectionKind,
    CollectionMember,
    header_kind,
    owner_of,
    prefix_of,
    written_of,
)
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import ExpireCollection, Input, WriteKeys, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, MEMBERS_KEYSPACE
from peernode.protocol.replica.seq_ranges import NO_COVERAGE
from peernode.protocol.replica.store import Origin

from ..checks import require
from ..collection_history import CollectionHistory, Command, KeyView, Members
from ..hosts import Host
from ..scripted import KEYSPACE
from ..simulation import Swarm

PAGE = 5
SEALED_MS = 5000
"""The time allowed for making a collection's expiry final and deleting its rows, once that is permitted."""


class CollectionClients:
    """Issues collection commands on simulated nodes, and records when each command reaches each disk."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self.history = CollectionHistory(swarm.hosts, int(swarm.plan.tombstone_age_s * 1000))
        self._awaited: dict[str, list[tuple[Command, Origin, int]]] = {name: [] for name in swarm.hosts}

    def time_ms(self, host: Host) -> int:
        return host.node.components.time.time_ms(self._swarm.instant(host))

    def read(self, host: Host, key: bytes) -> KeyView:
        """Return the collection or string that a node has under `key`, without using the node's member index."""
        collections, full_key, time_ms = (
            host.node.queries.root_store.collections,
            (KEYSPACE, key),
            self.time_ms(host),
        )
        state = collections.state(full_key, time_ms)
        if state is None:
            entry = host.node.components.replica.newest(full_key)
            is_string = entry is not None and entry.is_live_at(time_ms) and _kind_of(entry.value) is None
            return KeyView(string=entry.value if is_string else None)
        members: Members = {}
        page = collections.page(full_key, None, PAGE, time_ms)
        while True:
            members |= {it.name: (it.value, it.expires_ms) for it in page.members}
            if page.next is None:
                return KeyView(state.kind, members, state.deadline_ms)
            page = collections.page(full_key, page.next, PAGE, time_ms)

    def run(self, host: Host, command: Command) -> None:
        """Issue a command. If the node queues it, the oracle treats its outcome as unknown."""
        components, before = host.node.components, self.read(host, command.key)
        command.node, command.time_ms, command.saw = host.name, self._swarm._true_ms, before
        command.low = max(components.clock.last, (self.time_ms(host) << COUNTER_BITS) - 1)
        self.history.commands[command.key].append(command)
        is_unrepaired = self._is_unrepaired(host, command.key)
        on_response, first_seq = (
            partial(self._on_response, host, command),
            components.replica.versions.next_seq,
        )
        if command.is_packed:
            self._store_packed(host, command, on_response)
        else:
            self._swarm.handle(host, _request(command, on_response))
        if components.replica.versions.next_seq > first_seq:
            command.high = components.clock.last + command.is_packed  # a conversion adds one to the timestamp
            self._await(host, command)
            if command.clears or not is_unrepaired:
                self._check_effect(host, command)

    def note_arrivals(self, host: Host) -> None:
        """Record which commands have reached the host's disk. Must be called after every change of the disk."""
        coverage, waiting = host.disk.coverage(), []
        for command, origin, seq in self._awaited[host.name]:
            if coverage.get(origin, NO_COVERAGE).covers(seq):
                command.arrived_ms[host.name] = self._swarm._true_ms
            else:
                waiting.append((command, origin, seq))
        self._awaited[host.name] = waiting

    def check_outcome(self) -> None:
        """Check the outcome. All nodes must be connected, and must have finished their background work."""
        hosts = list(self._swarm.hosts.values())
        for key in self.history.commands:
            self.history.check_reads(key)
            views = [self.read(host, key) for host in hosts]
            require(all(it == views[0] for it in views), f"M6: the nodes differ under {key}: {views}")
            self.history.check_outcome(key, views[0], self.time_ms(hosts[0]))
        for host in hosts:
            for key in self.history.commands:
                self._check_header(host, key)
                self._check_index(host, key, self.read(host, key))
            self._check_garbage(host)

    def _is_unrepaired(self, host: Host, key: bytes) -> bool:
        """Return whether a packed (single-value) collection hides rows from other nodes until the next write."""
        entry = host.node.components.replica.newest(full_key := (KEYSPACE, key))
        rows = [
            *host.disk.scan(MEMBERS_KEYSPACE, prefix_of(full_key), None),
            *host.node.components.replica.staged_in(MEMBERS_KEYSPACE),
        ]
        return entry is not None and packed.packed_kind(entry.value) is not None and bool(rows)

    def _store_packed(self, host: Host, command: Command, on_response: Callable[[object], None]) -> None:
        """Write a collection as one value, as versions before 0.3 did.

        If the key has no TTL of its own and every field has one, the key expires with its last field.
        """
        turn = host.node.begin(self._swarm.instant(host))
        if host.node.components.write_gate.try_open(turn):
            value = packed.pack(
                command.kind, [CollectionMember(name, *it) for name, it in command.changes.items()]
            )
            deadlines = [expires_ms for _, expires_ms in command.changes.values()]
            expires_ms = command.deadline_ms or (max(deadlines) if all(deadlines) else 0)
            entry = host.node.components.replica.put(turn, (KEYSPACE, command.key), value, expires_ms)
            turn.reply_after_commit(on_response, entry)
        else:
            command.is_refused = True
        for effect in host.node.finish(turn):
            self._swarm._perform(host, effect)

    def _on_response(self, host: Host, command: Command, outcome: object) -> None:
        command.is_refused = isinstance(outcome, RequestError)
        command.is_acknowledged = not command.is_refused and command.high < float("inf")
        self._swarm.stats["refused" if command.is_refused else "acked"] += 1
        if not command.is_acknowledged and not command.is_refused:
            self._await(host, command)

    def _await(self, host: Host, command: Command) -> None:
        replica = host.node.components.replica
        for awaited in self._awaited.values():
            awaited.append((command, replica.origin, replica.versions.next_seq - 1))

    def _check_effect(self, host: Host, command: Command) -> None:
        expected, view = _applied(command), self.read(host, command.key)
        was_hidden = expected.kind is None and command.kind is not None and (view.kind or 0) > command.kind
        is_right = view == expected or (was_hidden and not command.clears)
        require(is_right, f"M1: {host.name} shows {view} instead of {expected} after {command}")
        self._check_index(host, command.key, view)

    def _check_index(self, host: Host, key: bytes, view: KeyView) -> None:
        if view.kind is not None:
            index = host.node.queries.root_store.collections.index((KEYSPACE, key), self.time_ms(host))
            members = {name: (it.value, it.expires_ms) for name, it in index.members.items()}
            require(
                members == view.members, f"M1: the index of {key} on {host.name} has {members}, not {view}"
            )

    def _check_header(self, host: Host, key: bytes) -> None:
        view, entry = self.read(host, key), host.disk.get(KEYSPACE, key)
        value = entry.value if entry is not None and entry.is_live_at(self.time_ms(host)) else None
        kind = _kind_of(value)
        header = (kind, entry.expires_ms if kind else 0)
        require(header == (view.kind, view.deadline_ms), f"M6: {host.name} has {entry} for {view}")

    def _check_garbage(self, host: Host) -> None:
        """Check that the host stores no member rows of a deleted or long-expired collection (M7)."""
        old_ms = self.time_ms(host) - int(self._swarm.plan.tombstone_age_s * 1000) - SEALED_MS
        for row in (it for it in host.disk.scan(MEMBERS_KEYSPACE, b"", None) if it.is_live_at(old_ms)):
            full_key = owner_of(row)
            is_string = self.read(host, full_key[1]).string is not None
            bounds = host.node.components.collection_reader.bounds(full_key, old_ms)
            floor = bounds.floor if is_string else bounds.effective_floor
            require(written_of(row) > floor, f"M7: {host.name} keeps a dead row of {full_key[1]}")


def _kind_of(value: bytes | None) -> CollectionKind | None:
    return header_kind(value) or packed.packed_kind(value)


def _request(command: Command, ref: object) -> Input:
    if command.kind is not None:
        changes = tuple((name, *change) for name, change in command.changes.items())
        target = ref, DEFAULT_KEYSPACE, command.key, command.kind
        return WriteMembers(*target, changes, command.clears, command.deadline_ms or 0, command.renews)
    if command.clears:
        return WriteKeys.single(ref, DEFAULT_KEYSPACE, command.key, command.string)
    return ExpireCollection(ref, DEFAULT_KEYSPACE, command.key, command.deadline_ms)


def _applied(command: Command) -> KeyView:
    """Return what Redis would show after a command."""
    view = KeyView(string=command.string) if command.clears else command.saw
    members = {name: it for name, it in (view.members | command.changes).items() if it[0] is not None}
    if not members:
        return KeyView(string=view.string)
    deadline_ms = view.deadline_ms if command.deadline_ms is None else command.deadline_ms
    return KeyView(command.kind or view.kind, members, deadline_ms)
