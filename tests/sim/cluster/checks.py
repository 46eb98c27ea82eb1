"""The invariants of the cluster simulation.

Some are checked after every turn on the node that took it, some on all nodes every thousand steps, and the rest at
the end of the quiet period that follows the faults. A failure message starts with the invariant's code, such as S1.
For each check, test_mutants.py or regressions/ has a deliberate bug (a mutant) that the check catches.
"""

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from peernode.protocol.membership.table import MemberState
from peernode.protocol.replica.entry import DIGEST_MODULUS, hashes_of
from peernode.protocol.replica.seq_ranges import NO_COVERAGE
from peernode.protocol.replica.store import Origin
from peernode.protocol.types import FullKey, Instant

if TYPE_CHECKING:
    from .hosts import Host

Dot = tuple[bytes, int, int]
VALUE_PURGE_MS = 3000
"""The time after an expiry by which every node must have purged the expired value."""


class Violation(AssertionError):
    """An invariant does not hold."""


class InvariantChecker:
    """Records the stored and acknowledged writes of a simulation, and checks the nodes against them."""

    def __init__(self, hosts: dict[str, Host]) -> None:
        self._hosts = hosts
        self._dots: dict[Dot, Entry] = {}
        self._acked_in_memory: dict[Dot, Entry] = {}
        self._acked: dict[Dot, Entry] = {}
        self._last_hlc: dict[tuple, tuple[int, int]] = {}
        """The last sequence number and timestamp of each origin, and of each origin and key."""
        self._had_wrong_clock: set[Origin] = set()
        """The origins whose node has held a timestamp from the future, or has seen its time step."""
        self._vectors: dict[tuple[str, int], dict[Origin, int]] = {}
        """The version vector of each process at its last check, by host name and boot count."""
        self._changed_disks: set[str] = set()
        """The names of the hosts whose disks have changed since their version vector was last checked."""
        self.reused: set[Origin] = set()
        """The origins (writer ids) under which a node reused sequence numbers after an undetected disk rollback."""
        self._altered: set[tuple[str, FullKey]] = set()
        """The rows that were silently lost or altered, as (host, key). They must be repaired before the run ends."""
        self.may_differ = False

    def stored(self, host: Host, entries: list[Entry], latest_ms: int) -> None:
        """Check entries that have just been written to a host's disk.

        A dot (origin and sequence number) always identifies the same entry (S1), and no value is purged before it
        expires (V1). A node's timestamps increase for each key, and across keys unless a clock has been wrong (H1).
        `latest_ms` is the latest time that a correct clock may show now.
        """
        self._changed_disks.add(host.name)
        for entry in entries:
            dot = (entry.node, entry.lineage, entry.seq)
            if entry.origin in self.reused or self._is_altered(entry):
                continue
            if has_purged_value(entry):
                early_ms = entry.expires_ms - latest_ms
                require(early_ms <= 0, f"V1: {host.name} drops a value {early_ms} ms before it expires")
            existing = self._dots.setdefault(dot, entry)
            require(
                is_same_write(existing, entry)
                and is_same_write(self._acked_in_memory.get(dot, entry), entry),
                f"S1: the dot {dot[1:]} of {host.name} names two entries",
            )
            writes_again = (
                host.node is not None and host.node.components.write_gate.seq_reuse.refetch_above > 0
            )
            is_voted = host.node is not None and host.node.queries.has_voters(
                entry.keyspace
            )  # The voters of a keyspace choose the timestamps of its entries, so H1 does not apply.
            drops_old = (
                entry.keyspace == SIBLINGS_KEYSPACE and entry.value is None
            )  # The tombstone of a sibling row has the timestamp of the row that it deletes.
            if entry.node == host.keys.node_id and not (
                writes_again or drops_old or is_voted or self._keeps_timestamp(entry)
            ):
                self._check_timestamp(host, entry)

    def _note_wrong_clock(self, host: Host, origin: Origin) -> None:
        clock = host.node and host.node.components.clock
        if clock and (clock.ahead or clock.time.steps.target_ms or clock.time.steps.frame_ms):
            self._had_wrong_clock.add(origin)

    def _check_timestamp(self, host: Host, entry: Entry) -> None:
        self._note_wrong_clock(host, entry.origin)
        scopes = [(entry.origin, entry.keyspace, entry.key), entry.origin]
        for scope in scopes[: 1 if entry.origin in self._had_wrong_clock else 2]:
            seq, hlc = self._last_hlc.get(scope, (0, 0))
            if entry.seq > seq and (entry.hlc > hlc or scope != entry.origin or not self._is_moved(entry)):
                require(entry.hlc > hlc, f"H1: {host.name} stamped {entry.hlc} after {hlc}")
                self._last_hlc[scope] = (entry.seq, entry.hlc)

    def _is_moved(self, entry: Entry) -> bool:
        """Return whether `entry` moves the TTL of a run with a wrong clock, and so follows that entry's timestamp."""
        moved = entry.keyspace, entry.key, entry.node, entry.hlc - 1
        earlier = (it for it in self._dots.values() if it.origin in self._had_wrong_clock)
        return bool(entry.refreshes) and moved in ((it.keyspace, it.key, it.node, it.hlc) for it in earlier)

    def acknowledged_in_memory(self, entry: Entry) -> None:
        """Record a write that was acknowledged without waiting for the disk.

        The client knows the write's version, so no other entry may ever get the same origin and sequence number
        (S1).
        """
        self._acked_in_memory[entry.node, entry.lineage, entry.seq] = entry

    def acknowledged(self, host: Host, entry: Entry) -> None:
        """Record a write acknowledged as durable. The host's disk must hold it or a newer entry (D1)."""
        self._acked[entry.node, entry.lineage, entry.seq] = entry
        held = host.disk.get(entry.keyspace, entry.key)
        require(
            self._equals_or_supersedes(held, entry) or (held is not None and self._is_retracted(entry)),
            f"D1: {host.name} acknowledged seq {entry.seq} before it was durable",
        )

    def restored(self, host: Host, *, reuses: bool = False) -> None:
        """Record that a host's disk was rolled back to an older copy.

        Writes that no other disk holds are legitimately lost, and their sequence numbers are free again. `reuses`
        means that the node will also reuse sequence numbers that peers still hold, and has to repair that.
        """
        if reuses:
            self.may_differ = True
            self.reused |= {origin for origin in host.disk.coverage() if origin[0] == host.keys.node_id}
            self._dots = {dot: entry for dot, entry in self._dots.items() if entry.origin not in self.reused}
        disks = [other.disk for other in self._hosts.values()]
        for dot, entry in list(self._acked.items()):
            if not any(
                self._equals_or_supersedes(disk.get(entry.keyspace, entry.key), entry) for disk in disks
            ):
                del self._acked[dot]
        self._acked_in_memory = {
            dot: e for dot, e in self._acked_in_memory.items() if e.node != host.keys.node_id
        }
        coverages = [disk.coverage() for disk in disks]
        for dot, entry in list(self._dots.items()):
            origin = entry.origin
            if not any(coverage.get(origin, NO_COVERAGE).covers(entry.seq) for coverage in coverages):
                del self._dots[dot]
        self._last_hlc = {
            origin: last for origin, last in self._last_hlc.items() if origin[0] != host.keys.node_id
        }

    def altered(self, host: Host, full_key: FullKey) -> None:
        """Record that a row on a host's disk was lost or altered without the node's knowledge."""
        self._altered.add((host.name, full_key))
        self.may_differ = host.disk.is_damaged = True

    def after_turn(self, host: Host, deadline_s: float, now: float, *, ticked: bool) -> None:
        """Check a node after it has handled a batch of inputs.

        Its version vector covers only durable entries (S2), never decreases (D2) and matches its compacted form
        (S6). A tick moves its deadline into the future (L1), and it reports no false divergence (C1).
        """
        # A step can be called off again before the TTLs that it has moved are on disk.
        self._note_wrong_clock(host, host.node.components.replica.origin)
        assert host.node is not None
        if ticked and deadline_s <= now:
            raise Violation(f"L1: {host.name} leaves its deadline in the past")
        if host.node.components.divergence.divergent_peers and not self.may_differ:
            raise Violation(f"C1: {host.name} finds a difference where there is none")
        vector, process = host.node.components.replica.versions.vector, (host.name, host.boot_count)
        before = self._vectors.get(process, {})
        if vector == before and host.name not in self._changed_disks:
            return
        self._changed_disks.discard(host.name)
        durable = host.disk.coverage()
        for origin, head in vector.items():
            if head > durable.get(origin, NO_COVERAGE).head:
                raise Violation(f"S2: {host.name} advertises a head that is not durable")
        checkpoints = host.node.components.replica.versions.checkpoints
        if checkpoints.covered and Counter(checkpoints.expand(checkpoints.heads)) != Counter(vector):
            raise Violation(f"S6: the folds and heads that {host.name} advertises differ from its coverage")
        if any(vector.get(origin, 0) < head for origin, head in before.items()):
            raise Violation(f"D2: a head of {host.name} went back")
        self._vectors[process] = dict(vector)

    def check_coverage(self) -> None:
        """Check that every disk holds or has superseded each entry that its version vector covers (S2).

        The check is skipped once a node has retracted entries after a clock error. A retracted entry may have
        superseded a write that is newer than the retracted entry's replacement.
        """
        if self._has_retractions():
            return
        for host in self._hosts.values():
            coverage, entries = host.disk.coverage(), host.disk.entries
            for (node, lineage, seq), entry in self._dots.items():
                held = entries.get((entry.keyspace, entry.key))
                if held == entry or not coverage.get((entry.node, lineage), NO_COVERAGE).covers(seq):
                    continue
                require(
                    self._equals_or_supersedes(held, entry)
                    or self._is_retracted(entry)
                    or self._is_altered(entry),
                    f"S2: {host.name} covers {node.hex()[:4]}:{seq} and does not hold it: {entry.key}",
                )

    def at_quiet(self, instant_of: Callable[[Host], Instant], earliest_ms: int) -> None:
        """Check the final state, after the faults have stopped and the cluster has had time to converge.

        No acknowledged write is missing, all replicas are equal, and all nodes consider each other alive. No disk
        holds a value that expired more than `VALUE_PURGE_MS` before `earliest_ms` (V2).
        """
        self._altered.clear()
        self.check_coverage()
        hosts = list(self._hosts.values())
        times = [
            host.node.components.time.time_ms(instant_of(host)) for host in hosts if host.node is not None
        ]
        require(max(times) - min(times) <= 250, f"H2: cluster time differs by {max(times) - min(times)} ms")
        first = self._comparable_entries(hosts[0], earliest_ms)
        for host in hosts:
            held = self._comparable_entries(host, earliest_ms)
            differing = held.keys() ^ first.keys() or [
                it for it in held if not is_same_write(held[it], first[it])
            ]
            require(not differing, f"S5: {host.name} differs from {hosts[0].name}: {sorted(differing)[:3]}")
            old = list(host.disk.purgeable_values(0, earliest_ms - VALUE_PURGE_MS))
            require(not old, f"V2: {host.name} keeps {len(old)} values that have expired long ago")
            for entry in self._acked.values():
                current = host.disk.get(entry.keyspace, entry.key)
                require(
                    self._equals_or_supersedes(current, entry)
                    or (current is not None and self._has_retractions()),
                    f"I2: {host.name} lost the acknowledged seq {entry.seq}",
                )
            self._check_digests(host)
            self._check_members(host)

    def _equals_or_supersedes(self, held: Entry | None, entry: Entry) -> bool:
        """Return whether the stored entry `held` is `entry` itself or supersedes it."""
        return held is not None and held.rank >= entry.rank

    def _comparable_entries(self, host: Host, time_ms: int) -> dict[FullKey, Entry]:
        """Return the entries on a host's disk that must be equal on all replicas."""
        return host.disk.entries

    def _keeps_timestamp(self, entry: Entry) -> bool:
        """Return whether `entry` is a rewrite with an old timestamp, which is exempt from invariant H1."""
        return False

    def _is_altered(self, entry: Entry) -> bool:
        return any(full_key == (entry.keyspace, entry.key) for _, full_key in self._altered)

    def _has_retractions(self) -> bool:
        return any(
            host.node is not None and host.node.components.replica.retractions.earliest_cutoff
            for host in self._hosts.values()
        )

    def _is_retracted(self, entry: Entry) -> bool:
        """Return whether the author has retracted and rewritten `entry`. Assume so while the author is down."""
        author = next(host for host in self._hosts.values() if host.keys.node_id == entry.node)
        return author.node is None or author.node.components.replica.retractions.is_retracted(entry)

    def _check_digests(self, host: Host) -> None:
        assert host.node is not None
        digests = host.node.components.replica.digests
        records = (entry for entry in host.disk.entries.values() if entry.keyspace not in INTERNAL_KEYSPACES)
        live = [entry for entry in records if entry.is_live_at(digests.swept_ms)]
        rows = [
            it
            for it in host.disk.entries.values()
            if it.keyspace == MEMBERS_KEYSPACE and it.is_live_at(digests.swept_ms)
        ]
        digest = sum(hashes_of(it)[0] for it in live + rows) % DIGEST_MODULUS
        require(
            digests.durable.keys == len(live),
            f"T1: {host.name} counts {digests.durable.keys} keys of {len(live)}",
        )
        require(digests.durable.content_digest == digest, f"T1: {host.name} has a wrong digest")
        if digests.key_counts is not None and not host.node.components.replica.in_flight:
            sizes = Counter((entry.keyspace, entry.has_expiry) for entry in live)
            require(digests.key_counts == sizes, f"T1: {host.name} has wrong sizes of its keyspaces")

    def _check_members(self, host: Host) -> None:
        assert host.node is not None
        members = host.node.components.membership.table.members.values()
        require(len(members) == len(self._hosts) - 1, f"{host.name} knows {len(members)} members")
        for member in members:
            require(
                member.state is MemberState.ALIVE,
                f"I9: {host.name} sees {member.record.name} as {member.state} when idle: {member.reason}",
            )


def has_purged_value(entry: Entry) -> bool:
    """Return whether `entry` has expired and its value has been purged."""
    return entry.value is None and entry.has_expiry


def is_same_write(one: Entry, other: Entry) -> bool:
    """Return whether two entries are equal, ignoring the value if one has had it purged after expiry."""
    if has_purged_value(one) or has_purged_value(other):
        return replace(one, value=None) == replace(other, value=None)
    return one == other


def require(holds: bool, message: str) -> None:
    if not holds:
        raise Violation(message)
