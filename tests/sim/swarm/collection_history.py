"""The oracle for hashes, sets and sorted sets: judges what nodes show by what clients did and were told.

It never reads a stored entry, so a wrong repair, sweep or lift cannot justify itself. Apart from the commands and
their answers it knows only the range of timestamps that each command was given, and when the command reached each
node. A command without an answer may or may not have happened.

- M2: an acknowledged member is shown, unless a later command or a deadline may have removed it
- M3: a member that is shown was added, and no acknowledged command has removed or replaced it since
- M4: no member outlives the TTL of its key, and a key shows the TTL that was set last
- M5: an acknowledged string is shown unless a later command may have replaced it, and no other string is

The documented limits are excused, and only where the history shows their cause:

- A write may return if it reaches a node only after that node could purge the tombstone of a later removal.
- An expiry may become final on a node that has not yet received the command that extends the TTL.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.collections.layout import Kind

from .checks import require

MARGIN_MS = 150
"""Cluster time differs by less than this between nodes."""

Members = dict[bytes, tuple[bytes, int]]
"""The value and the field deadline of each member, by name."""


@dataclass(frozen=True)
class View:
    """What a client reads under one key on one node."""

    kind: Kind | None = None
    members: Members = field(default_factory=dict)
    deadline_ms: int = 0
    string: bytes | None = None


@dataclass(eq=False)
class Command:
    """One write of a client. A command that clears the key does so before it changes members."""

    key: bytes
    clears: bool = False
    string: bytes | None = None
    kind: Kind | None = None
    changes: dict[bytes, tuple[bytes | None, int]] = field(default_factory=dict)
    deadline_ms: int | None = None
    """The TTL that it sets; 0 removes the TTL, and None leaves it."""
    is_packed: bool = False

    node: str = ""
    time_ms: int = 0
    saw: View = View()
    low: float = 0
    high: float = inf
    """Its timestamps are above `low`, and at most `high`."""
    is_acknowledged: bool = False
    is_refused: bool = False
    arrived_ms: dict[str, int] = field(default_factory=dict)

    def precedes(self, other: Command) -> bool:
        return self.high <= other.low

    def may_follow(self, other: Command) -> bool:
        return self is not other and not self.precedes(other)

    def arrival_ms(self, node: str) -> float:
        return self.arrived_ms.get(node, inf)

    @property
    def adds(self) -> bool:
        return any(value is not None for value, _ in self.changes.values())

    @property
    def ttl_ms(self) -> int | None:
        """The TTL that it may write. An add restates the TTL if its timestamp is already beyond that deadline."""
        if self.deadline_ms is not None or self.clears or not self.adds:
            return self.deadline_ms
        return self.saw.deadline_ms if 0 < self.saw.deadline_ms << COUNTER_BITS < self.high else None

    @property
    def expiry_stamp(self) -> float:
        """Its TTL removes no member with a later timestamp than this."""
        return max((self.ttl_ms or 0) << COUNTER_BITS, self.high)


class History:
    """All commands of a run. No tombstone is purged, and no expiry is sealed in the background, within `age_ms`."""

    def __init__(self, nodes: Iterable[str], age_ms: int) -> None:
        self._nodes, self._age_ms = list(nodes), age_ms
        self.commands: defaultdict[bytes, list[Command]] = defaultdict(list)

    def check_reads(self, key: bytes) -> None:
        """M3 for what each command read, given the commands that its node had by then."""
        commands = self._possible(key)
        for read in self.commands[key]:
            known = [it for it in commands if it.arrival_ms(read.node) < read.time_ms]
            for name in read.saw.members:
                adds = list(self._adds_of(read.saw, name, self.commands[key]))
                is_kept = any(not self._is_removed(add, name, _readable(known, add, read)) for add in adds)
                require(is_kept, f"M3: {read.node} showed {name} of {key} again at {read.time_ms}")

    def check_outcome(self, key: bytes, view: View, time_ms: int) -> None:
        """Judge what all nodes show once they have every command."""
        commands = self._possible(key)
        for name in view.members:
            adds = [
                it for it in self._adds_of(view, name, commands) if not self._is_removed(it, name, commands)
            ]
            require(bool(adds), f"M3: {key} has {name} = {view.members[name]}, which was removed or refused")
            is_in_time = any(not self._has_expired(add, time_ms) for add in adds)
            require(is_in_time, f"M4: {name} outlives the TTL of {key}")
        for add in (it for it in commands if it.is_acknowledged and it.kind is not None):
            is_hidden = view.kind is not None and view.kind < add.kind
            for name in () if is_hidden else add.changes:
                is_shown = view.kind == add.kind and name in view.members
                require(is_shown or self._may_be_gone(add, name, time_ms), f"M2: {key} has lost {name}")
        self._check_deadline(key, view, time_ms)
        self._check_string(key, view)

    def _possible(self, key: bytes) -> list[Command]:
        return [it for it in self.commands[key] if not it.is_refused]

    def _adds_of(self, view: View, name: bytes, commands: list[Command]) -> Iterator[Command]:
        return (it for it in commands if it.kind == view.kind and it.changes.get(name) == view.members[name])

    # Members

    def _may_be_gone(self, add: Command, name: bytes, time_ms: int) -> bool:
        return any(self._removal_ms(it, add, name) <= time_ms + MARGIN_MS for it in self._possible(add.key))

    def _removal_ms(self, command: Command, add: Command, name: bytes) -> float:
        """The earliest time at which a command may remove a member that `add` wrote; infinite if it cannot."""
        times = [inf]
        if command.clears and command.may_follow(add):
            times.append(command.time_ms)
        if command.kind == add.kind and name in command.changes and not command.precedes(add):
            value, expires_ms = command.changes[name]
            times.append(command.time_ms if value is None else expires_ms or inf)
        if command.ttl_ms and add.low < command.expiry_stamp and not self._is_cancelled(command):
            times.append(command.ttl_ms)
        return min(times)

    def _is_removed(self, add: Command, name: bytes, known: list[Command]) -> bool:
        later = (it for it in known if it.is_acknowledged and add.precedes(it))
        is_replaced = any(it.clears or (it.kind == add.kind and name in it.changes) for it in later)
        return is_replaced and not self._may_return(add, name)

    def _may_return(self, add: Command, name: bytes) -> bool:
        commands = self._possible(add.key)
        return any(self._is_too_late(add, it, self._removal_ms(it, add, name)) for it in commands)

    def _is_too_late(self, write: Command, removal: Command, removed_ms: float) -> bool:
        """Whether a node may have purged the tombstone of a removal before an earlier write reached it."""
        purged_ms = removed_ms + self._age_ms - MARGIN_MS
        return any(max(removal.arrival_ms(it), purged_ms) < write.arrival_ms(it) for it in self._nodes)

    # TTLs

    def _is_cancelled(self, expire: Command) -> bool:
        """Whether a later command replaced this TTL on every node before any could make the expiry final."""
        commands, deadline_ms = self._possible(expire.key), (expire.ttl_ms or 0) - MARGIN_MS
        if any(it.may_follow(expire) and self._is_too_late(expire, it, it.time_ms) for it in commands):
            return False
        for later in commands:
            if (
                later.is_acknowledged
                and expire.precedes(later)
                and (later.clears or later.deadline_ms is not None)
            ):
                unaware = (it for it in commands if it.time_ms <= later.arrival_ms(it.node))
                is_sealed = any(it.time_ms >= deadline_ms or it.high == inf for it in unaware)
                if not is_sealed and max(map(later.arrival_ms, self._nodes)) < deadline_ms + self._age_ms:
                    return True
        return False

    def _is_undisputed(self, expire: Command) -> bool:
        """Whether no command can have replaced this TTL in time, and no other expiry can have hidden it."""
        assert expire.deadline_ms
        for other in self._possible(expire.key):
            if other is expire:
                continue
            is_informed = expire.arrival_ms(other.node) < other.time_ms
            is_afterwards = is_informed and other.time_ms > expire.deadline_ms + MARGIN_MS
            refills = other.adds and (other.saw.kind is None or other.high == inf)
            if other.deadline_ms is None and other.ttl_ms == expire.deadline_ms and not refills:
                continue  # it only restates this TTL
            sets_ttl = other.clears or refills or other.ttl_ms is not None
            if sets_ttl and other.may_follow(expire) and not is_afterwards:
                return False
            hides = other.ttl_ms and not is_afterwards and other.expiry_stamp > expire.low
            if hides and not self._is_cancelled(other):
                return False
        return not any(
            it.may_follow(expire) and self._is_too_late(expire, it, it.time_ms)
            for it in self._possible(expire.key)
        )

    def _undisputed(self, key: bytes) -> Iterator[Command]:
        return (
            it
            for it in self.commands[key]
            if it.is_acknowledged and it.deadline_ms and self._is_undisputed(it)
        )

    def _has_expired(self, add: Command, time_ms: int) -> bool:
        for expire in self._undisputed(add.key):
            deadline_ms = expire.deadline_ms or 0
            was_told = add is expire or (
                add.is_acknowledged and not add.clears and add.saw.deadline_ms == deadline_ms
            )
            is_under_it = was_told or add.high <= max(deadline_ms << COUNTER_BITS, expire.low)
            if (
                is_under_it
                and deadline_ms + MARGIN_MS < time_ms
                and not self._is_too_late(add, expire, deadline_ms)
            ):
                return True
        return False

    def _check_deadline(self, key: bytes, view: View, time_ms: int) -> None:
        if view.kind is None:
            return
        allowed = {0, *(it.deadline_ms for it in self._possible(key))}
        for expire in self._undisputed(key):
            if (expire.deadline_ms or 0) > time_ms + MARGIN_MS:
                allowed = {expire.deadline_ms}
        require(view.deadline_ms in allowed, f"M4: {key} ends at {view.deadline_ms}, not at one of {allowed}")

    # Strings

    def _check_string(self, key: bytes, view: View) -> None:
        commands = self._possible(key)
        for command in (it for it in commands if it.string is not None and it.is_acknowledged):
            is_last = not any(
                it.may_follow(command) and (it.clears or it.adds or it.ttl_ms) for it in commands
            )
            require(view.string == command.string or not is_last, f"M5: {key} has lost its string")
        if view.string is not None:
            is_set = any(it.string == view.string for it in commands)
            require(is_set, f"M5: {key} is {view.string}, which no client has set")


def _readable(known: list[Command], add: Command, read: Command) -> list[Command]:
    """A packed value hides the rows of concurrent commands until it is converted."""
    if not add.is_packed:
        return known
    return [
        it for it in known if it.clears or (it.node == read.node and add.arrival_ms(it.node) < it.time_ms)
    ]
