"""A fleet with clients, and the invariants. Apart from the first two, they judge only what clients were told.

- reads:       a leaf is sent, and keeps, only rows within its grants.
- writes:      a member stores nothing that a leaf may not write, no future timestamp, and no row without its blob.
- converges:   after the faults, all members read the same, and each leaf reads exactly that within its ranges.
               Only stranded entries stay beyond a gap in a version vector.
- last write:  the latest acknowledged write of a key wins, and each increment and addition counts once.
- once:        a value does not return after a write or delete that had seen it.
- no rollback: a leaf never replaces a value with an older one, or drops it without a delete.
- only copy:   a write that a leaf may not upload is in `local/refused`, counts as unsent, and arrives once when its
               grant returns. After a restore or damage, the members get back what a leaf has and may write.
- moved:       after a change of cluster or user, a leaf uploads nothing old, and keeps the keys that differ.
- passes:      one key's trouble delays no other key, and a leaf with a waiting key does not count as current.
- ahead:       a leaf that has more than its member counts as current, and does not say that the member has it all.
- one time:    after the faults, each leaf has the time of its member.
- quiet:       after convergence, a new link transfers no rows.
"""

import re
from collections import defaultdict
from itertools import count

from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.clock import COUNTER_BITS, floor_at, timestamp_ms
from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.core.blob_format import REF_MAGIC, BlobRef, reference_in
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE
from peernode.protocol.features.leaves.member.intake import COUNTER_FULL
from peernode.protocol.features.leaves.messages import decode_update
from peernode.protocol.features.leaves.rows import owner_of
from peernode.protocol.inputs import Delete, Increment, Input, Put, PutMany, Touch, WriteMembers
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE, define
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.outcomes import KeyAbsent, Written

from ..cluster.checks import require
from ..cluster.hosts import Host
from .fleet import KEYSPACES, Fleet, Link, usual_grants
from .history import Key, Values, Write, check_key, check_shown, is_plain, may_replace

NAMES = {define(name, policy).id: name for name, policy in KEYSPACES.items()}
LONG_MS = 100_000_000
"""A TTL that outlasts a run, even by a clock that is an hour ahead."""
CLOCK_SLACK_MS = 500
FORBIDDEN = b"forbidden"
"""The value that the lying leaf writes outside its grants."""
FAR_AHEAD_MS = 5000
"""The lead beyond which a timestamp may be repaired."""


class World(Fleet):
    """Records what the clients of a fleet are told. history.py judges each key by that."""

    def __init__(self, seed: int = 0, members: int = 3, tombstones_kept: int = 0) -> None:
        super().__init__(seed, members, tombstones_kept)
        self.history: defaultdict[Key, list[Write]] = defaultdict(list)
        self.rows_down = 0
        self.lead_ms = 0
        """The most that the clock of a member has been ahead."""
        self._shown: dict[tuple[Host, Key], Write] = {}
        self._refused: dict[Host, dict[Key, Entry]] = {}
        self._serial = count(1)
        self.enroll()

    # Clients

    def read(self, host: Host, key: Key) -> Values:
        """Return the value of a key, its siblings, the members of its set, or the values of its hash."""
        entry = host.node.queries.root_store.get(*key, self.instant(host))
        require(not isinstance(entry, RequestError), f"converges: {host.name} cannot read {key}: {entry}")
        if isinstance(entry, MergedEntry):
            return frozenset(sibling.value for sibling in entry.siblings)
        if entry is not None and packed.packed_kind(entry.value):
            return frozenset(it.value or name for name, it in packed.decode(entry.value).items())
        return frozenset() if entry is None else frozenset([entry.value])

    def shown(self, host: Host, key: Key) -> Values | None:
        """Return what `read` does, or None if the read fails."""
        entry = host.node.queries.root_store.get(*key, self.instant(host))
        return None if isinstance(entry, RequestError) else self.read(host, key)

    def put(
        self,
        host: Host,
        key: Key,
        ttl_ms: int | None = None,
        *,
        value: bytes = b"",
        seen: Values = frozenset(),
    ) -> bytes:
        value = value or self.new_value()
        self.handle(
            host, Put(self._begin(host, key, value, seen or self.read(host, key)), *key, value, ttl_ms)
        )
        return value

    def put_blob(self, host: Host, key: Key) -> None:
        blob = self.new_blob()
        if host in self.members:
            self.supplied_blobs.add(blob)
        self.put(host, key, value=blob.packed)

    def new_value(self) -> bytes:
        return b"v%d" % next(self._serial)

    def new_blob(self) -> BlobRef:
        return BlobRef(b"%032d" % next(self._serial), 1 << 20)

    def put_many(self, host: Host, values: dict[Key, bytes]) -> None:
        """Write keys of one keyspace in one commit."""
        replies = [self._begin(host, key, value, self.read(host, key)) for key, value in values.items()]
        items = tuple((key, value, None) for (_, key), value in values.items())
        self.handle(host, PutMany(lambda it: [reply(it) for reply in replies], min(values)[0], items))

    def delete(self, host: Host, key: Key) -> None:
        self.handle(host, Delete(self._begin(host, key, None, self.read(host, key)), *key))

    def touch(self, host: Host, key: Key, ttl_ms: int = LONG_MS) -> None:
        """Refresh a TTL. If the value's timestamp is far ahead, the repair of the refresh writes the value again."""
        entry = host.node.queries.root_store.get(*key, self.instant(host))
        self.handle(host, Touch(lambda _: None, *key, ttl_ms))
        if isinstance(entry, Entry) and self._is_far_ahead(entry.value_hlc):
            for write in (it for it in self.history[key] if it.value == entry.value):
                write.is_rewritten, write.is_spread = True, False
                write.latest = max(write.latest, host.node.components.clock.last)

    def increment(self, host: Host, key: Key, ttl_ms: int | None = None) -> None:
        self._send_write(host, key, Increment(self._begin(host, key, 1, frozenset()), *key, 1, ttl_ms))

    def add(self, host: Host, key: Key, name: bytes = b"") -> None:
        name = name or b"m%d" % next(self._serial)
        reply = self._begin(host, key, name, frozenset())
        self._send_write(host, key, WriteMembers(reply, *key, CollectionKind.SET, ((name, b"", 0),)))

    def remove(self, host: Host, key: Key) -> None:
        for name in sorted(self.read(host, key))[:1]:
            reply = self._begin(host, key, None, frozenset([name]))
            self._send_write(host, key, WriteMembers(reply, *key, CollectionKind.SET, ((name, None, 0),)))

    def write_field(
        self, host: Host, key: Key, field: bytes = b"", *, deletes: bool = False, expires_ms: int = 0
    ) -> None:
        """Set or delete one of two fields of a hash. A value begins with the name of its field."""
        field = field or self.rng.choice((b"f", b"g"))
        value = None if deletes else b"%b%d" % (field, next(self._serial))
        seen = frozenset(it for it in self.read(host, key) if it.startswith(field))
        if value or seen:
            reply, self.history[key][-1].field = self._begin(host, key, value, seen), field
            fields = ((field, value, expires_ms),)
            self._send_write(host, key, WriteMembers(reply, *key, CollectionKind.HASH, fields))

    def give_up(self, leaf: Host, key: Key) -> None:
        self._excuse_refused(leaf, key)
        self.handle(leaf, Delete(lambda _: None, REFUSED_KEYSPACE, key[0].encode() + b"/" + key[1]))

    def _excuse_refused(self, leaf: Host, key: Key) -> None:
        for write in self.history[key]:
            write.is_excused |= write.is_set_aside and leaf in (write.host, *write.keepers)

    def _send_write(self, host: Host, key: Key, request: Input) -> None:
        """Send the last write of a key, whose answer has no timestamp."""
        write, replica = self.history[key][-1], host.node.components.replica
        first_seq = replica.versions.next_seq
        self.handle(host, request)
        staged = (
            it for it in replica.staging.entries() if it.origin == replica.origin and it.seq >= first_seq
        )
        self._set_timestamp(write, max([replica.clock.last, *(it.hlc for it in staged)]), self._true_ms)

    def _begin(self, host: Host, key: Key, value: bytes | int | None, seen: Values):
        self.history[key].append(write := Write(host, value, seen))
        made_ms = self._true_ms
        if key[0] != "data" or is_plain(key):
            self._excuse_refused(host, key)  # to write a whole key again gives its refused write up

        def on_reply(outcome: object) -> None:
            if isinstance(outcome, RequestError | KeyAbsent):
                self.history[key].remove(write)
            write.is_acked = True
            if isinstance(outcome, Written) and outcome.entries:
                self._set_timestamp(write, outcome.entry.hlc, made_ms)

        return on_reply

    def _set_timestamp(self, write: Write, timestamp: int, made_ms: int) -> None:
        is_ahead = timestamp_ms(timestamp) > made_ms + FAR_AHEAD_MS
        write.earliest = made_ms - CLOCK_SLACK_MS << COUNTER_BITS if is_ahead else timestamp
        write.latest = timestamp + (self.lead_ms + FAR_AHEAD_MS << COUNTER_BITS if is_ahead else 0)
        if write.host in self.members:
            write.earliest, write.earliest_if_kept = timestamp, write.earliest

    def _is_far_ahead(self, timestamp: int) -> bool:
        return timestamp_ms(timestamp) > self._true_ms + FAR_AHEAD_MS

    def refused(self, leaf: Host) -> dict[Key, Entry]:
        """Return what `local/refused` shows, by the keys of the writes."""
        page = leaf.node.queries.root_store.scan(REFUSED_KEYSPACE, b"", None, 10_000, self.instant(leaf))
        names = (entry.key.partition(b"/") for entry in page.items)
        return {(name.decode(), key): entry for (name, _, key), entry in zip(names, page.items, strict=True)}

    @property
    def writes(self) -> list[Write]:
        return [write for writes in self.history.values() for write in writes]

    def writes_of(self, host: Host) -> list[Write]:
        return [write for write in self.writes if write.host is host]

    def may(self, leaf: Host, level: Level, key: Key) -> bool:
        """Return whether a leaf lets its clients use a key."""
        ranges = (it for it in leaf.node.components.uplink.ranges if it.is_filled and it.level >= level)
        return any(it.keyspace == key[0] and key[1].startswith(it.prefix) for it in ranges)

    def is_uploaded(self, leaf: Host, key: Key) -> bool:
        return leaf.node.components.uplink.is_uploaded(key[0], [key[1]])

    def are_members_equal(self) -> bool:
        first, *_ = replicas = [member.node.components.replica for member in self.members]
        return all(it.versions.vector == first.versions.vector and not it.has_staged for it in replicas)

    def is_calm(self) -> bool:
        """Return whether all nodes say that they have exchanged all writes. If so, record what follows from that."""
        is_staged = any(leaf.node.components.replica.has_staged for leaf in self.leaves)
        if is_staged or not (self.are_members_equal() and all(map(self.is_settled, self.leaves))):
            return False
        last = max(host.node.components.clock.highest for host in (*self.members, *self.leaves))
        for write in self.writes:
            if write.is_acked and not write.is_set_aside:
                write.is_spread, write.latest = True, min(write.latest, max(last, write.earliest))
        return True

    # Checks along the way

    def on_sent(self, link: Link, payload: bytes) -> None:
        update, user = decode_update(payload), link.member.node.components.keyspaces.users.user(link.user)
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
                if REF_MAGIC in (value := entry.value or b"") and not owner_of(entry)[1].startswith(b"x/"):
                    ref = reference_in(value[value.index(REF_MAGIC) :])
                    require(ref in self.supplied_blobs, f"writes: {host.name} lacks the blob of {entry}")
        else:
            self.at(0, lambda: host.node is not None and self._look_at(host))

    def _look_at(self, leaf: Host) -> None:
        """Record which of a leaf's writes are set aside or erased, and check that it takes no key back."""
        earlier = self._refused.get(leaf, {})
        refused = self._refused[leaf] = self.refused(leaf)
        for key, writes in self.history.items():
            is_readable, old, new = self.may(leaf, Level.READ, key), earlier.get(key), refused.get(key)
            # The repair of the clock only lowers the timestamp of what is shown.
            has_changed = new.value != old.value or new.hlc > old.hlc if old and new else old is not new
            for write in writes if has_changed or not is_readable else ():
                if leaf in (write.host, *write.keepers):
                    write.is_erased |= not is_readable
                    write.is_set_aside = key in refused and (
                        write.is_set_aside or (has_changed and not write.is_spread)
                    )
        self._check_rollback(leaf)

    def _check_rollback(self, leaf: Host) -> None:
        for key in filter(is_plain, self.history):
            before, writes = self._shown.pop((leaf, key), None), self.history[key]
            if not self.may(leaf, Level.READ, key):
                continue
            values = self.read(leaf, key)
            if (shown := next((it for it in writes if it.value in values), None)) is not None:
                self._shown[leaf, key] = shown
            if before is not None and before is not shown and before.counts:
                text = f"no rollback: {leaf.name} replaces {before.value} under {key} with {set(values)}"
                require(may_replace(before, shown, writes), text)

    def restart(self, host: Host, disk=None) -> None:
        if disk is not None:
            self.forget_shown(host)
        super().restart(host, disk)

    def forget_shown(self, leaf: Host) -> None:
        self._shown = {place: write for place, write in self._shown.items() if place[0] is not leaf}

    # Checks at the end

    def finish(self) -> None:
        """End all faults, and check the outcome. Open links stay, so that updates alone must keep them current."""
        self.clear_faults()
        self.stuck_blobs.clear()
        self.redials = True
        for leaf in self.leaves:
            leaf.full = False
            self.redial(leaf)
        for link in list(self.links.values()):
            self.release(link)
        self._check_outcome()
        if any(map(self.refused, self.leaves)):
            for leaf in self.leaves:
                self._check_refused(leaf)
                self.set_grants(leaf.name, self.grants[leaf.name] | usual_grants(leaf.name))
            self._check_outcome()
            self._check_all_retried()
        require(any(self._reconnects_quietly() for _ in range(4)), "quiet: every new link transfers rows")

    def _check_outcome(self) -> None:
        deadline_s = self.now + 40
        while (difference := self._difference()) or (self.advance(1), difference := self._difference())[1]:
            require(self.now < deadline_s, f"converges: {difference}")
            self.advance(0.5)
        self.check_times()
        for key in sorted(self.history):
            check_key(key, self.read(self.members[0], key), self.history[key])
        for leaf in self.leaves:
            owners = filter(None, map(owner_of, leaf.disk.entries.values()))
            for key in ((NAMES[keyspace], key) for keyspace, key in owners if keyspace in NAMES):
                require(self._is_granted(leaf, key), f"reads: {leaf.name} keeps {key}")

    def _check_refused(self, leaf: Host) -> None:
        """A refused write is shown as what it was, and counts as unsent."""
        refused, status = self.refused(leaf), leaf.node.components.uplink.status()
        require(status.refused_keys == len(refused), f"only copy: {leaf.name} counts no refused write")
        for key, entry in refused.items():
            writes = [it for it in self.history.get(key, ()) if leaf in (it.host, *it.keepers)]
            if any(it.is_set_aside and not it.is_excused for it in writes):
                require(not self.is_uploaded(leaf, key), f"only copy: {key} counts as uploaded")
                check_shown(key, entry.value, writes, self.history[key])
                if key[1].endswith(b"c"):
                    self._check_amounts(key)

    def _check_amounts(self, key: Key) -> None:
        """Each increment is in the members' total, or in the amount that a leaf shows as refused."""
        shown = [it.value for leaf in self.leaves if (it := self.refused(leaf).get(key))]
        total = sum(map(int, re.findall(rb"\d+", b" ".join((*shown, *self.read(self.members[0], key))))))
        least = sum(it.is_acked and not it.is_excused for it in self.history[key])
        require(total >= least, f"only copy: {total} of {least} increments of {key} are counted or shown")

    def _check_all_retried(self) -> None:
        """With its grant back, a write stays refused only if it precedes a purged delete, or its counter is full."""
        horizons = [
            it for host in self.members for it in host.node.components.replica.horizons.by_keyspace.values()
        ]
        reasons = [leaf.node.components.uplink.status().refusal for leaf in self.leaves]
        purged_entries = [it.timestamp for it in horizons]
        purged_versions = [floor_at(it.dead_since_ms) for it in horizons if it.keyspace == SIBLINGS_KEYSPACE]
        for key, writes in self.history.items():
            is_full = key[1].endswith(b"c") and COUNTER_FULL in reasons
            # The key can still show what the leaf has kept from an earlier cluster, although the write has arrived.
            arrived = () if key[1].endswith(b"c") else self.read(self.members[0], key)
            if (
                any(it.is_set_aside and not it.is_excused and it.value not in arrived for it in writes)
                and not is_full
            ):
                oldest = min(it.earliest for it in writes if it.is_set_aside)
                purged = max(purged_entries if key[0] == "data" else purged_versions, default=0)
                require(oldest <= purged, f"only copy: {key} stays refused although it has a grant")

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
        for member in self.members:
            head_of = member.node.components.replica.versions.staged_head
            for entry in member.disk.entries.values():
                if entry.seq > head_of(entry.origin) and not self._stays_stranded(entry):
                    return f"{member.name} holds an entry beyond a gap: {entry}"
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

    def _stays_stranded(self, entry: Entry) -> bool:
        """Return whether an entry may stay beyond a gap in its origin's sequence numbers.

        No member can close the gap, all hold the entry, and it is not to be rewritten as an orphan: its keyspace
        purges no tombstones, or it is a version row, whose copy could outlive its delete.
        """
        is_version = entry.keyspace == SIBLINGS_KEYSPACE and entry.value is not None
        replicas = [it.node.components.replica for it in self.members]
        has_gc = any(entry.keyspace in it.horizons.gc_keyspaces for it in replicas)
        heads = {it.versions.staged_head(entry.origin) for it in replicas}
        is_spread = all(it.disk.entries.get((entry.keyspace, entry.key)) == entry for it in self.members)
        return (is_version or not has_gc) and len(heads) == 1 and is_spread

    def listing(self, host: Host, keyspace: str) -> dict[Key, Values]:
        """Return what a scan finds, and what reads of all keys that clients have written find."""
        page = host.node.queries.root_store.scan(keyspace, b"", None, 10_000, self.instant(host))
        keys = {(keyspace, entry.key) for entry in page.items}
        keys.update(key for key in self.history if key[0] == keyspace and self.read(host, key))
        return {key: self.read(host, key) for key in keys}

    def _reconnects_quietly(self) -> bool:
        before = self.rows_down
        self.disconnect(self.x)
        for leaf in self.leaves:
            self.connect(leaf, self.uplinks[leaf].member if leaf in self.uplinks else self.members[0])
        self.until(lambda: all(map(self.is_settled, self.leaves)), 20, "quiet: a new link is not compared")
        return self.rows_down == before
