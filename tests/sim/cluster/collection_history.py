"""The test oracle for hashes, sets and sorted sets: checks what nodes return against the clients' history.

It never reads a stored entry, so a wrong background rewrite (repair, sweep or lift) cannot justify itself. Apart
from the commands and their responses, it knows only the range of timestamps that each command was given, and when
the command reached each node. A command without a response may or may not have taken effect.

- M2: an acknowledged member is visible, unless a later command or a deadline may have removed it
- M3: a visible member was added, and no acknowledged command has removed or replaced it since
- M4: no member outlives the TTL of its key, a key has the TTL that was set last, and no TTL applies to a collection
  that was created after all members that the TTL command saw
- M5: an acknowledged string is visible unless a later command may have replaced it, and no other string is
- M9: a hash field has the deadline that its value was given last. A *renewal* (HEXPIRE, HPERSIST) is not a write.

The documented limitations are tolerated, but only where the history shows their cause:

- A write may be resurrected if it reaches a node only after that node could purge the tombstone of a later removal.
- An expiry may become final on a node that has not yet received the command that extends the TTL.
- A TTL may be dropped by a node that has purged tombstones, and has removed all members that the TTL was set for.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.collections.layout import CollectionKind

from .checks import require

MARGIN_MS = 150
"""An upper bound on the difference in cluster time between two nodes."""

Members = dict[bytes, tuple[bytes, int]]
"""The value and the field deadline of each member, by name."""


@dataclass(frozen=True)
class KeyView:
    """The collection or string that a client reads under one key on one node."""

    kind: CollectionKind | None = None
    members: Members = field(default_factory=dict)
    deadline_ms: int = 0
    string: bytes | None = None


@dataclass(eq=False)
class Command:
    """One write of a client. A command that clears the key does so before it changes members."""

    key: bytes
    clears: bool = False
    string: bytes | None = None
    kind: CollectionKind | None = None
    changes: dict[bytes, tuple[bytes | None, int]] = field(default_factory=dict)
    deadline_ms: int | None = None
    """The expiry time that the command sets on the key. 0 removes the TTL, and None leaves it unchanged."""
    is_packed: bool = False
    renews: bool = False
    """Whether the command only changes the deadlines of hash fields. If so, `changes` has the values that it saw."""

    node: str = ""
    time_ms: int = 0
    saw: KeyView = KeyView()
    low: float = 0
    high: float = inf
    """The timestamps of the command's writes are greater than `low` and at most `high`."""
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
        return not self.renews and any(value is not None for value, _ in self.changes.values())

    @property
    def may_refill(self) -> bool:
        return self.adds and not self.clears and (self.saw.kind is None or self.high == inf)

    def had(self, other: Command) -> bool:
        """Return whether this command's node had certainly received `other` when this command was issued."""
        return other.arrival_ms(self.node) < self.time_ms or (
            other.node == self.node and other.is_acknowledged and other.precedes(self)
        )

    def writes(self, kind: CollectionKind | None, name: bytes) -> bool:
        return self.kind == kind and name in self.changes and not self.renews

    def may_renew(self, add: Command, name: bytes) -> bool:
        """Return whether this command may have changed the deadline of the field value that `add` wrote.

        A command that the node queued applies to whichever value is current when it finally runs.
        """
        is_named = self.renews and self.kind == add.kind and name in self.changes
        return is_named and (self.changes[name][0] == add.changes[name][0] or self.high == inf)

    @property
    def ttl_ms(self) -> int | None:
        """The key expiry time that this command may write, or None.

        An add rewrites the existing TTL if the add's timestamp is already beyond that deadline.
        """
        if self.deadline_ms is not None or self.clears or not self.adds:
            return self.deadline_ms
        return self.saw.deadline_ms if 0 < self.saw.deadline_ms << COUNTER_BITS < self.high else None

    @property
    def expiry_timestamp(self) -> float:
        """The latest timestamp that a member can have and still be removed by this command's TTL."""
        return max((self.ttl_ms or 0) << COUNTER_BITS, self.high)


@dataclass(frozen=True)
class LatestMember:
    """The latest member that a TTL command saw: the commands that may have written it, and its timestamp range."""

    adds: frozenset[Command]
    low: float
    high: float


class CollectionHistory:
    """All collection commands of a simulation, by key.

    `age_ms` is the minimum age at which nodes purge a tombstone, or make an expiry final in the background.
    """

    def __init__(self, nodes: Iterable[str], age_ms: int) -> None:
        self._nodes, self._age_ms = list(nodes), age_ms
        self.commands: defaultdict[bytes, list[Command]] = defaultdict(list)
        self._latest: dict[Command, LatestMember] = {}
        self._cancelled: dict[Command, bool] = {}

    def check_reads(self, key: bytes) -> None:
        """Check that no command read a member whose removal had already reached the command's node (M3)."""
        self._latest.clear()
        self._cancelled.clear()
        commands = self._possible(key)
        for read in self.commands[key]:
            known = [it for it in commands if it.arrival_ms(read.node) < read.time_ms]
            for name in read.saw.members:
                adds = list(self._adds_of(read.saw, name, self.commands[key]))
                is_kept = any(not self._is_removed(add, name, _readable(known, add, read)) for add in adds)
                require(is_kept, f"M3: {read.node} showed {name} of {key} again at {read.time_ms}")

    def check_outcome(self, key: bytes, view: KeyView, time_ms: int) -> None:
        """Check the final state of a key, which all nodes return once they have received every command."""
        commands = self._possible(key)
        for name in view.members:
            adds = [
                it for it in self._adds_of(view, name, commands) if not self._is_removed(it, name, commands)
            ]
            require(bool(adds), f"M3: {key} has {name} = {view.members[name]}, which was removed or refused")
            is_in_time = any(not self._has_expired(add, time_ms) for add in adds)
            require(is_in_time, f"M4: {name} outlives the TTL of {key}")
            allowed = {it.changes[name][1] for add in adds for it in self._field_deadlines(add, name)}
            require(
                view.members[name][1] in allowed,
                f"M9: {name} of {key} is {view.members[name]}, not {allowed}",
            )
        for add in (it for it in commands if it.is_acknowledged and it.kind is not None and not it.renews):
            is_hidden = view.kind is not None and view.kind < add.kind
            for name in () if is_hidden else add.changes:
                is_shown = view.kind == add.kind and name in view.members
                require(is_shown or self._may_be_gone(add, name, time_ms), f"M2: {key} has lost {name}")
        self._check_deadline(key, view, time_ms)
        self._check_string(key, view)

    def _possible(self, key: bytes) -> list[Command]:
        return [it for it in self.commands[key] if not it.is_refused]

    def _adds_of(self, view: KeyView, name: bytes, commands: list[Command]) -> Iterator[Command]:
        return (
            it
            for it in commands
            if it.writes(view.kind, name) and it.changes[name][0] == view.members[name][0]
        )

    # Members

    def _may_be_gone(self, add: Command, name: bytes, time_ms: int) -> bool:
        return any(self._removal_ms(it, add, name) <= time_ms + MARGIN_MS for it in self._possible(add.key))

    def _removal_ms(self, command: Command, add: Command, name: bytes) -> float:
        """Return the earliest time at which `command` may remove a member that `add` wrote, or infinity."""
        times = [inf]
        if command.clears and command.may_follow(add):
            times.append(command.time_ms)
        if command.writes(add.kind, name) and not command.precedes(add):
            if command.changes[name][0] is None:
                times.append(command.time_ms)
            else:
                times += [it.changes[name][1] or inf for it in self._field_deadlines(command, name)]
        if command.ttl_ms and add.low < command.expiry_timestamp and not self._is_cancelled(command):
            times.append(command.ttl_ms)
        return min(times)

    def _field_deadlines(self, add: Command, name: bytes) -> list[Command]:
        """Return the commands that may determine the deadline of the hash field value that `add` wrote.

        These are the add and its TTL refreshes, except those that a later refresh has certainly replaced.
        """
        renewals = [it for it in self._possible(add.key) if it.may_renew(add, name)]

        def is_replaced(command: Command, later: Command) -> bool:
            is_later = later.is_acknowledged and (command is add or command.precedes(later))
            expires_ms = command.changes[name][1] or inf
            is_lifted = bool(renewals) and max(map(add.arrival_ms, self._nodes)) > self._purged_ms(
                add.time_ms
            )
            is_in_time = max(map(later.arrival_ms, self._nodes)) <= self._purged_ms(expires_ms)
            return is_later and is_in_time and not is_lifted

        return [it for it in (add, *renewals) if not any(is_replaced(it, later) for later in renewals)]

    def _purged_ms(self, removed_ms: float) -> float:
        return removed_ms + self._age_ms - MARGIN_MS

    def _is_removed(self, add: Command, name: bytes, known: list[Command]) -> bool:
        later = (it for it in known if it.is_acknowledged and add.precedes(it))
        is_replaced = any(it.clears or it.writes(add.kind, name) for it in later)
        return is_replaced and not self._may_return(add, name)

    def _may_return(self, add: Command, name: bytes) -> bool:
        commands = self._possible(add.key)
        return any(self._is_too_late(add, it, self._removal_ms(it, add, name)) for it in commands)

    def _is_too_late(self, write: Command, removal: Command, removed_ms: float) -> bool:
        """Return whether a node may have purged a removal's tombstone before an earlier write reached it."""
        purged_ms = self._purged_ms(removed_ms)
        return any(max(removal.arrival_ms(it), purged_ms) < write.arrival_ms(it) for it in self._nodes)

    # TTLs

    def _latest_seen(self, expire: Command) -> LatestMember:
        if expire not in self._latest:
            self._latest[expire] = self._find_latest(expire)
        return self._latest[expire]

    def _find_latest(self, expire: Command) -> LatestMember:
        commands = self._possible(expire.key)
        # The command is an add that rewrites the existing TTL, or the node queued it.
        if expire.deadline_ms is None or expire.high == inf:
            return LatestMember(frozenset(commands), 0, expire.high)
        if expire.adds:
            return LatestMember(frozenset([expire]), expire.low, expire.high)
        low, adds = 0.0, set()
        for name in expire.saw.members:
            known = [
                it
                for it in self._adds_of(expire.saw, name, self.commands[expire.key])
                if it.time_ms <= expire.time_ms
            ]
            had = [it for it in known if it.is_acknowledged and expire.had(it)]
            is_ordered = not any(self._may_be_lifted(it) for it in known)
            low = max(low, min(it.low for it in known), *(it.low for it in had if is_ordered))
            adds.update(known)
        latest = frozenset(it for it in adds if it.high > low)
        return LatestMember(latest, low, min(expire.high, max(it.high for it in latest)))

    def _may_be_lifted(self, command: Command) -> bool:
        return max(map(command.arrival_ms, self._nodes)) > self._purged_ms(command.time_ms)

    def _horizon_at(self, time_ms: float) -> float:
        """Return an upper bound on the timestamps of the tombstones that any node has purged by `time_ms`."""
        return (time_ms - self._age_ms + MARGIN_MS) * (1 << COUNTER_BITS)

    def _outranks(self, winner: Command, loser: Command) -> bool:
        """Return whether the TTL set by `winner` certainly replaces the TTL set by `loser`.

        It does if `winner` saw a newer member, or saw the same member and was issued later. A TTL also ranks at
        least as high as the TTLs that its node had received, and as the tombstones that its node may have purged.
        """
        if winner.had(loser):
            return True
        ours = self._latest_seen(winner)
        for it in self._possible(winner.key):
            if it is winner or it.time_ms > loser.time_ms or winner.had(it):
                continue
            if it.may_refill and it.high > ours.low and ours.adds != {it}:
                return False
            if it.ttl_ms is not None:
                theirs = self._latest_seen(it)
                is_same = len(ours.adds) == 1 and theirs.adds == ours.adds and loser.precedes(winner)
                if self._horizon_at(max(map(it.arrival_ms, self._nodes))) > ours.low or not (
                    is_same or theirs.high <= ours.low
                ):
                    return False
        return True

    def _ends(self, command: Command, expire: Command) -> bool:
        """Return whether `command` certainly cancels or replaces the TTL that `expire` set.

        This is possible even if `expire` ran later on another node.
        """
        if command is expire or not command.is_acknowledged:
            return False
        latest = self._latest_seen(expire)
        if command.clears and latest.high <= command.low:
            return True
        if command.may_refill and not expire.had(command):
            is_emptied = all(command.had(it) and it.precedes(command) for it in latest.adds)
            return (
                is_emptied
                and self._horizon_at(expire.time_ms) < latest.low
                and not any(
                    it.may_refill
                    and not command.had(it)
                    and it.time_ms <= expire.time_ms
                    and it is not command
                    for it in self._possible(expire.key)
                )
            )
        return command.deadline_ms is not None and not expire.had(command) and self._outranks(command, expire)

    def _ends_for_good(self, command: Command, expire: Command) -> bool:
        """Return whether `command` cancels the TTL of `expire` permanently.

        Permanently means that a tombstone purge can resurrect neither the TTL nor the newest member that `expire`
        saw.
        """
        writes = [expire] if expire.precedes(command) else [*self._latest_seen(expire).adds, expire]
        return self._ends(command, expire) and not any(
            self._is_too_late(it, command, command.time_ms) for it in writes
        )

    def _may_be_dropped(self, expire: Command) -> bool:
        """Return whether a node may have legitimately discarded the TTL that `expire` set.

        That happens if the TTL is older than the node's GC horizon on arrival, and none of the members that it was
        set for are left there.
        """
        arrived_ms = max(map(expire.arrival_ms, self._nodes))
        if self._horizon_at(arrived_ms) <= self._latest_seen(expire).low:
            return False
        view = expire.saw
        members = expire.changes if expire.adds else view.members
        others = [it for it in self._possible(expire.key) if it.time_ms <= arrived_ms and not expire.had(it)]
        return all(
            0 < expires_ms <= arrived_ms + MARGIN_MS
            or any(name in it.changes and it is not expire for it in others)
            for name, (_, expires_ms) in members.items()
        )

    def _is_cancelled(self, expire: Command) -> bool:
        if expire not in self._cancelled:
            self._cancelled[expire] = self._is_ended_in_time(expire)
        return self._cancelled[expire]

    def _is_ended_in_time(self, expire: Command) -> bool:
        """Return whether a later command replaced this TTL on all nodes before any could finalize the expiry."""
        commands, deadline_ms = self._possible(expire.key), (expire.ttl_ms or 0) - MARGIN_MS
        if any(it.may_follow(expire) and self._is_too_late(expire, it, it.time_ms) for it in commands):
            return False
        for later in commands:
            if self._ends_for_good(later, expire):
                unaware = (it for it in commands if it.time_ms <= later.arrival_ms(it.node))
                is_sealed = any(it.time_ms >= deadline_ms or it.high == inf for it in unaware)
                if not is_sealed and max(map(later.arrival_ms, self._nodes)) < deadline_ms + self._age_ms:
                    return True
        return False

    def _is_undisputed(self, expire: Command) -> bool:
        """Return whether the TTL of `expire` must apply: no command or other expiry can have overridden it."""
        assert expire.deadline_ms
        latest = self._latest_seen(expire)
        for other in self._possible(expire.key):
            if other is expire:
                continue
            is_informed = expire.arrival_ms(other.node) < other.time_ms
            is_afterwards = is_informed and other.time_ms > expire.deadline_ms + MARGIN_MS
            refills = other.may_refill
            if other.deadline_ms is None and other.ttl_ms == expire.deadline_ms and not refills:
                continue  # `other` is an add that only rewrites the same TTL
            is_earlier = expire.had(other) or other.high <= latest.low or latest.adds == {other}
            if (other.clears or refills) and not is_earlier and not is_afterwards:
                return False
            if other.ttl_ms is not None and not self._outranks(expire, other) and not is_afterwards:
                return False
            hides = other.ttl_ms and not is_afterwards and other.expiry_timestamp > latest.low
            if hides and not self._is_cancelled(other):
                return False
        return not self._may_be_dropped(expire) and not any(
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
            saw_deadline = add is expire or (
                add.is_acknowledged and not add.clears and add.saw.deadline_ms == deadline_ms
            )
            is_under_it = saw_deadline or add.high <= max(deadline_ms << COUNTER_BITS, expire.low)
            if (
                is_under_it
                and deadline_ms + MARGIN_MS < time_ms
                and not self._is_too_late(add, expire, deadline_ms)
            ):
                return True
        return False

    def _is_stale(self, expire: Command) -> bool:
        """Return whether the TTL of `expire` is obsolete: the members it saw were deleted or got another TTL."""
        commands = self._possible(expire.key)
        if any(
            it is not expire and it.deadline_ms is None and it.ttl_ms == expire.deadline_ms for it in commands
        ):
            return False
        return any(self._ends_for_good(it, expire) for it in commands)

    def _check_deadline(self, key: bytes, view: KeyView, time_ms: int) -> None:
        if view.kind is None:
            return
        allowed = {
            0,
            *(it.deadline_ms for it in self._possible(key) if it.deadline_ms and not self._is_stale(it)),
        }
        for expire in self._undisputed(key):
            if (expire.deadline_ms or 0) > time_ms + MARGIN_MS:
                allowed = {expire.deadline_ms}
        require(view.deadline_ms in allowed, f"M4: {key} ends at {view.deadline_ms}, not at one of {allowed}")

    # Strings

    def _check_string(self, key: bytes, view: KeyView) -> None:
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
    """Return the commands in `known` whose effects `read` must have seen.

    If `add` stored the collection as one packed value, that value hides the member rows of concurrent commands
    until it is converted to rows.
    """
    if not add.is_packed:
        return known
    return [
        it for it in known if it.clears or (it.node == read.node and add.arrival_ms(it.node) < it.time_ms)
    ]
