"""A fleet with clients, and the invariants. Apart from the first two, they judge only what clients were told.

- reads:       a leaf is sent, and keeps, only rows within its grants.
- writes:      a member stores nothing that a leaf may not write, and no future timestamp.
- converges:   after the faults, all members read the same, and each leaf reads exactly that within its ranges.
- last write:  the latest acknowledged write of a key wins, and each increment and addition counts once.
- once:        a value does not return after a write or delete that had seen it.
- no rollback: a leaf never replaces a value with an older one, or drops it without a delete.
- one time:    after the faults, each leaf has the time of its member.
- quiet:       after convergence, a new link transfers no rows.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from itertools import count

from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.clock import timestamp_ms
from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE
from peernode.protocol.features.leaves.messages import decode_update
from peernode.protocol.features.leaves.rows import owner_of
from peernode.protocol.inputs import Delete, Increment, Put, Touch, WriteMembers
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.outcomes import KeyAbsent, Written

from ..cluster.checks import require
from ..cluster.hosts import Host
from .fleet import KEYSPACES, Fleet, Link

NAMES = {define(name, policy).id: name for name, policy in KEYSPACES.items()}
LONG_MS = 100_000_000
"""A TTL that outlasts a run, even by a clock that is an hour ahead."""
CLOCK_SLACK_MS = 500
FORBIDDEN = b"forbidden"
"""The value that the lying leaf writes outside its grants."""
Key = tuple[str, bytes]


@dataclass(eq=False)
class Write:
    """A client's request. `seen` are the values that it had read. It `is_excused` if it may be lost or misplaced."""

    host: Host
    value: bytes | int | None
    seen: frozenset[bytes]
    timestamp: int = 0
    is_acked: bool = False
    is_excused: bool = False
    field: bytes = b""

    @property
    def counts(self) -> bool:
        return self.is_acked and not self.is_excused


class World(Fleet):
    """The last letter of a key says how it is judged: `c` counter, `s` set, `h` hash, and `w` need only converge."""

    def __init__(self, seed: int = 0, members: int = 3, tombstones_kept: int = 0) -> None:
        super().__init__(seed, members, tombstones_kept)
        self.history: defaultdict[Key, list[Write]] = defaultdict(list)
        self.unordered: set[Key] = set()
        """The keys to which a stated limit applies: their writes may be reordered, or take effect again."""
        self.rows_down = 0
        self.lead_ms = 0
        """The most that the clock of a member has been ahead."""
        self._shown: dict[tuple[Host, Key], Write] = {}
        self._serial = count(1)
        self.enroll()

    # Clients

    def read(self, host: Host, key: Key) -> frozenset[bytes]:
        """Return the value of a key, its siblings, the members of its set, or the values of its hash."""
        entry = host.node.queries.root_store.get(*key, self.instant(host))
        require(not isinstance(entry, RequestError), f"converges: {host.name} cannot read {key}: {entry}")
        if isinstance(entry, MergedEntry):
            return frozenset(sibling.value for sibling in entry.siblings)
        if entry is not None and packed.packed_kind(entry.value):
            return frozenset(it.value or name for name, it in packed.decode(entry.value).items())
        return frozenset() if entry is None else frozenset([entry.value])

    def put(self, host: Host, key: Key, ttl_ms: int | None = None) -> bytes:
        value = b"v%d" % next(self._serial)
        self.handle(host, Put(self._begin(host, key, value, self.read(host, key)), *key, value, ttl_ms))
        return value

    def delete(self, host: Host, key: Key) -> None:
        self.handle(host, Delete(self._begin(host, key, None, self.read(host, key)), *key))

    def touch(self, host: Host, key: Key, ttl_ms: int = LONG_MS) -> None:
        self.handle(host, Touch(lambda _: None, *key, ttl_ms))

    def increment(self, host: Host, key: Key, ttl_ms: int | None = None) -> None:
        self.handle(host, Increment(self._begin(host, key, 1, frozenset()), *key, 1, ttl_ms))

    def add(self, host: Host, key: Key) -> None:
        name = b"m%d" % next(self._serial)
        reply = self._begin(host, key, name, frozenset())
        self.handle(host, WriteMembers(reply, *key, CollectionKind.SET, ((name, b"", 0),)))

    def remove(self, host: Host, key: Key) -> None:
        for name in sorted(self.read(host, key))[:1]:
            reply = self._begin(host, key, None, frozenset([name]))
            self.handle(host, WriteMembers(reply, *key, CollectionKind.SET, ((name, None, 0),)))

    def write_field(self, host: Host, key: Key, *, deletes: bool = False, expires_ms: int = 0) -> None:
        """Set or delete one of two fields of a hash. A value begins with the name of its field."""
        field = self.rng.choice((b"f", b"g"))
        value = None if deletes else b"%b%d" % (field, next(self._serial))
        seen = frozenset(it for it in self.read(host, key) if it.startswith(field))
        if value or seen:
            reply, write = self._begin(host, key, value, seen), self.history[key][-1]
            self.handle(host, WriteMembers(reply, *key, CollectionKind.HASH, ((field, value, expires_ms),)))
            write.field, write.timestamp = field, host.node.components.clock.last

    def _begin(self, host: Host, key: Key, value: bytes | int | None, seen: frozenset[bytes]):
        self.history[key].append(write := Write(host, value, seen))
        clock = host.node.components.clock
        if timestamp_ms(max(clock.last, clock.time.time_ms(self.instant(host)) << 16)) > self._true_ms + 5000:
            self.unordered.add(key)  # clock repair gives the write another timestamp

        def on_reply(outcome: object) -> None:
            if isinstance(outcome, RequestError | KeyAbsent):
                self.history[key].remove(write)
            write.is_acked = True
            if isinstance(outcome, Written) and outcome.entries:
                write.timestamp = outcome.entry.hlc

        return on_reply

    def writes_of(self, host: Host) -> list[Write]:
        return [write for writes in self.history.values() for write in writes if write.host is host]

    def may(self, leaf: Host, level: Level, key: Key) -> bool:
        """Return whether a leaf lets its clients use a key."""
        ranges = (it for it in leaf.node.components.uplink.ranges if it.is_filled and it.level >= level)
        return any(it.keyspace == key[0] and key[1].startswith(it.prefix) for it in ranges)

    # Checks along the way

    def on_sent(self, link: Link, payload: bytes) -> None:
        update, user = (
            decode_update(payload),
            link.member.node.components.keyspaces.users.user(link.leaf.name[0]),
        )
        for row in (*update.rows, *(update.page.rows if update.page else ())):
            need = Permission(Level.READ, Scope.KEYS, NAMES[row.keyspace], row.key)
            is_allowed = (
                user is not None and user.rights.allows(need) and owner_of(row.entry) in (None, row.owner)
            )
            require(is_allowed, f"reads: {link.leaf.name} is sent {row}")
            self.rows_down += 1

    def on_stored(self, host: Host, entries: list[Entry]) -> None:
        if host.name in self.hosts:
            for entry in entries:
                require(FORBIDDEN not in (entry.value or b""), f"writes: {host.name} stores {entry}")
                lead_ms = timestamp_ms(max(entry.hlc, entry.refreshed_hlc)) - self._true_ms
                require(
                    lead_ms <= self.lead_ms + CLOCK_SLACK_MS, f"writes: {host.name} stores the future {entry}"
                )
        else:
            for entry in (it for it in entries if it.keyspace == define(REFUSED_KEYSPACE).id):
                keyspace, _, key = entry.key.partition(b"/")
                for write in self.history.get((keyspace.decode(), key), ()):
                    write.is_excused |= write.host is host
            self.at(0, lambda: host.node is not None and self._check_rollback(host))

    def _check_rollback(self, leaf: Host) -> None:
        for key, writes in self.history.items():
            if key[0] != "data" or key[1][-1:].isalpha():
                continue
            before, values = self._shown.pop((leaf, key), None), self.read(leaf, key)
            shown = next((it for it in writes if it.value in values), None)
            if shown is not None:
                self._shown[leaf, key] = shown
            if (
                before is None
                or not before.counts
                or key in self.unordered
                or not self.may(leaf, Level.READ, key)
            ):
                continue
            later = [
                it
                for it in writes
                if it is not before and (it.timestamp or before.timestamp) >= before.timestamp
            ]
            is_explained = shown is before or any(
                it is shown or it.value is None or it.is_excused for it in later
            )
            require(
                is_explained,
                f"no rollback: {leaf.name} replaces {before.value} under {key} with {set(values)}",
            )

    def restart(self, host: Host, disk=None) -> None:
        if disk is not None:
            self._shown = {place: write for place, write in self._shown.items() if place[0] is not host}
        super().restart(host, disk)

    # Checks at the end

    def finish(self) -> None:
        """End all faults, and check the outcome. Open links stay, so that updates alone must keep them current."""
        self.clear_faults()
        self.redials = True
        for leaf in self.leaves:
            leaf.full = False
            self.redial(leaf)
        for link in list(self.links.values()):
            self.release(link)
        deadline_s = self.now + 40
        while (difference := self._difference()) or (self.advance(1), difference := self._difference())[1]:
            require(self.now < deadline_s, f"converges: {difference}")
            self.advance(0.5)
        self.check_times()
        for key in sorted(self.history):
            self._check_key(key, self.read(self.members[0], key))
        for leaf in self.leaves:
            owners = filter(None, map(owner_of, leaf.disk.entries.values()))
            for key in ((NAMES[keyspace], key) for keyspace, key in owners if keyspace in NAMES):
                require(self._is_granted(leaf, key), f"reads: {leaf.name} keeps {key}")
        require(any(self._reconnects_quietly() for _ in range(4)), "quiet: every new link transfers rows")

    def check_times(self) -> None:
        for leaf in self.leaves:
            own_ms, member_ms = (
                host.node.components.time.time_ms(self.instant(host))
                for host in (leaf, self.uplinks[leaf].member)
            )
            # A response that a script has held back has a time that is as old as the delay.
            require(abs(own_ms - member_ms) < 5000, f"one time: {leaf.name} is {own_ms - member_ms} ms ahead")

    def _is_granted(self, leaf: Host, key: Key) -> bool:
        return key[1].startswith(tuple(self.grants[leaf.name[0]]))

    def _difference(self) -> str:
        if unsettled := [leaf for leaf in self.leaves if not self.is_settled(leaf)]:
            status = unsettled[0].node.components.uplink.status()
            return f"{unsettled[0].name} says {replace(status, member=None, ranges=())}"
        if any(member.node.queries.root_store.filling_error for member in self.members):
            return "a member is filling"
        for keyspace in KEYSPACES:
            expected = self.listing(self.members[0], keyspace)
            for host in (*self.members[1:], *self.leaves):
                is_held = (
                    (lambda _: True) if host in self.members else lambda it, at=host: self._is_granted(at, it)
                )
                wanted = {key: values for key, values in expected.items() if is_held(key)}
                actual = {key: values for key, values in self.listing(host, keyspace).items() if is_held(key)}
                if differing := actual.items() ^ wanted.items():
                    key = min(differing)[0]
                    return f"{host.name} reads {actual.get(key)} under {key}, and a member {wanted.get(key)}"
        return ""

    def listing(self, host: Host, keyspace: str) -> dict[Key, frozenset[bytes]]:
        """Return what a scan finds, and what reads of all keys that clients have written find."""
        page = host.node.queries.root_store.scan(keyspace, b"", None, 10_000, self.instant(host))
        keys = {(keyspace, entry.key) for entry in page.items}
        keys.update(key for key in self.history if key[0] == keyspace and self.read(host, key))
        return {key: self.read(host, key) for key in keys}

    def _check_key(self, key: Key, values: frozenset[bytes]) -> None:
        writes = self.history[key]
        if key[1].endswith(b"w") or key[1].startswith(b"x/"):
            return
        if key[1].endswith(b"c"):
            total, least = int(min(values, default=b"0")), sum(it.counts for it in writes)
            require(
                least <= total <= len(writes), f"last write: {key} counts {total}, not {least}..{len(writes)}"
            )
            return
        if key in self.unordered:
            return
        replaced = {value for it in writes if it.counts for value in it.seen}
        require(not values & replaced, f"once: {set(values & replaced)} has returned under {key}")
        if key[1].endswith(b"h"):
            for field in sorted({it.field for it in writes}):
                self._check_last_write(key, values, [it for it in writes if it.field == field])
        elif key[0] == "data" and not key[1].endswith(b"s"):
            self._check_last_write(key, values, writes)
        else:
            unseen = {it.value for it in writes if it.counts and it.value}.difference(
                *(it.seen for it in writes)
            )
            require(unseen <= values, f"last write: {unseen - values} is missing under {key}")

    def _check_last_write(self, key: Key, values: frozenset[bytes], writes: list[Write]) -> None:
        """As between members, a write that a delete had not seen can return once the tombstone is purged."""
        latest = max((it.timestamp for it in writes if it.counts), default=0)
        allowed = [it.value for it in writes if it.timestamp >= latest or not it.is_acked]
        is_right = not latest or None in allowed or values.intersection(allowed)
        require(bool(is_right), f"last write: {key} ends as {set(values)}, not as one of {allowed}")

    def _reconnects_quietly(self) -> bool:
        before = self.rows_down
        self.disconnect(self.x)
        for leaf in self.leaves:
            self.connect(leaf, self.uplinks[leaf].member if leaf in self.uplinks else self.members[0])
        self.until(lambda: all(map(self.is_settled, self.leaves)), 20, "quiet: a new link is not compared")
        return self.rows_down == before
