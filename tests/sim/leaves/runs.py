"""Random schedules of clients and faults, and a leaf that sends arbitrary rows."""

from collections.abc import Callable
from functools import partial
from math import inf

from msgspec.structs import replace

from peernode.protocol.access.rights import Level
from peernode.protocol.clock import timestamp_ms
from peernode.protocol.core.completeness import Completeness
from peernode.protocol.features.leaves import messages
from peernode.protocol.features.leaves.link import LeafPayloadReceived
from peernode.protocol.features.leaves.messages import START, Open, Pull, Push, Row, Upload
from peernode.protocol.features.leaves.rows import owner_of
from peernode.protocol.inputs import WaitUntilWritable
from peernode.protocol.wiring import Components

from ..cluster.checks import Violation
from ..cluster.hosts import Host
from . import hub_faults
from .fleet import GC_AGE_S, usual_grants
from .history import Key, Values, is_plain
from .world import FORBIDDEN, NAMES, World

PREFIXES = (b"prices/", b"shared/", b"shared/", b"a/", b"b/")
KINDS = (
    ("data", b"1"),
    ("data", b"2"),
    ("data", b"c"),
    ("data", b"s"),
    ("data", b"h"),
    ("data", b"w"),
    ("first", b"1"),
    ("both", b"1"),
)
MEMBER_LEAD_MS = 600_000
"""Less than the lead of a wrong leaf, so that no member may take that leaf's timestamps."""
ACTIONS = {
    "write": 30, "connect": 5, "disconnect": 3, "hold": 2, "partition": 1, "restart_member": 0.5, "restart_leaf": 1,
    "copy_leaf": 1, "restore_leaf": 0.5, "wrong_clock": 0.7, "fill_disk": 0.3, "change_grants": 0.6, "lie": 2,
    "wait_long": 0.3, "back_up_member": 0.8, "restore_member": 0.6, "members_ahead": 0.25, "correct_members": 0.4,
    "lack_grant": 0.3, "lack_version": 0.3, "lack_room": 0.3, "change_cluster": 0.1, "change_user": 0.1,
    "give_up": 0.3, "damage": 0.3,
}  # fmt: skip


class RandomRun(World):
    """Each run has its own mix of actions, so that rare ones are sometimes frequent or absent."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, members=(1, 2, 3, 2)[seed % 4], tombstones_kept=(0, 0, 2)[seed % 3])
        keys = [(keyspace, prefix + name) for prefix in PREFIXES for keyspace, name in KINDS]
        self._keys = self.rng.sample(keys, self.rng.choice((3, 6, 20)))
        self._weights = [
            weight * self.rng.choice((name == "write", 1, 1, 3)) for name, weight in ACTIONS.items()
        ]
        self._copies: dict[Host, tuple] = {}
        self._backup: hub_faults.Backup | None = None
        self._exported: dict[Key, Values] = {}
        self._faults_end_s = 0.0

    def play(self, steps: int = 100) -> None:
        for name in self.rng.choices(list(ACTIONS), self._weights, k=steps):
            getattr(self, f"do_{name}")()
            self.advance(self.rng.choice((0.001, 0.02, 0.12)))
            self.is_calm()
        self.do_correct_members()
        if any(leaf.skew_ms > MEMBER_LEAD_MS for leaf in self.leaves) and self.lead_ms:
            # Only a time service can convince a leaf whose own clock agrees with the members' wrong timestamps.
            hub_faults.run_ahead(self, self.members, 0, is_synchronized=True)
        self.finish()

    def _difference(self) -> str:
        """The members must repair what damage has changed."""
        if not all(all(it.node.components.divergence.divergent_peers.values()) for it in self.members):
            return "the members hold different rows"
        return super()._difference()

    def do_write(self) -> None:
        self._write_on(self.rng.choice((*self.leaves, self.rng.choice(self.members))))

    def _write_on(self, host: Host) -> None:
        key = self.rng.choice(self._keys)
        if host in self.leaves and not self.may(host, Level.WRITE, key):
            return
        components = host.node.components
        if not components.startup_queue.is_open:
            self.handle(host, WaitUntilWritable(lambda _: None))
        is_queued = (
            not components.startup_queue.is_open or self.now < components.first_sync.wait_until_s < inf
        )
        if components.replica.has_staged or is_queued:
            return  # what the client has read must be what its write replaces
        actions = {
            b"c": [self.increment],
            b"s": [self.add, self.add, self.remove],
            b"h": [self.write_field, self.write_field, partial(self.write_field, deletes=True)],
            b"w": [
                self.put,
                self.delete,
                self.increment,
                self.add,
                self.remove,
                self._expire,
                self._count_briefly,
                partial(self.write_field, expires_ms=self._true_ms + 1000),
            ],
        }
        plain = [self.put, self.put, self.put_blob, self.delete, *([self.touch] if key[0] == "data" else [])]
        self.rng.choice(actions.get(key[1][-1:], plain))(host, key)

    def _expire(self, host: Host, key: Key) -> None:
        self.touch(host, key, self.rng.choice((200, 2000)))

    def _count_briefly(self, host: Host, key: Key) -> None:
        self.increment(host, key, self.rng.choice((200, 2000)))

    def do_connect(self) -> None:
        self.connect(self.rng.choice(self.leaves), self.rng.choice(self.members))

    def do_disconnect(self) -> None:
        self.disconnect(self.rng.choice(self.leaves))

    def do_hold(self) -> None:
        if (link := self.uplinks.get(self.rng.choice(self.leaves))) is not None:
            setattr(link, self.rng.choice(("holds_up", "holds_down")), True)
            self._end_soon(lambda: self.release(link))

    def _end_soon(self, end_fault: Callable[[], None]) -> None:
        self.at(delay_s := self.rng.uniform(0.1, 1), end_fault)
        self._faults_end_s = max(self._faults_end_s, self.now + delay_s)

    def _let_faults_end(self) -> None:
        self.advance(max(0, self._faults_end_s - self.now) + 0.05)

    def do_partition(self) -> None:
        """It ends before any tombstone can be purged, as the rules for members assume elsewhere."""
        self._end_soon(self.cut_off(self.rng.choice(self.members)))

    def do_restart_member(self) -> None:
        self.restart(self.rng.choice(self.members))

    def do_restart_leaf(self) -> None:
        self.restart(self.rng.choice(self.leaves))

    def do_copy_leaf(self) -> None:
        leaf = self.rng.choice(self.leaves)
        self._copies[leaf] = leaf.disk.copy(), {it for it in self.writes_of(leaf) if it.is_acked}

    def do_restore_leaf(self) -> None:
        if (leaf := self.rng.choice(self.leaves)) in self._copies:
            disk, kept = self._copies[leaf]
            for write in self.writes:
                is_only_here = write.host is leaf or (leaf in write.keepers and not write.is_spread)
                write.is_excused |= is_only_here and write not in kept
            self.restart(leaf, disk)

    def do_back_up_member(self) -> None:
        self._backup = hub_faults.back_up(self, member := self.rng.choice(self.members))
        if member.node.components.completeness.state is Completeness.CURRENT:
            self._exported = hub_faults.contents(self, member)

    def do_restore_member(self) -> None:
        """The other members have all grants, and are not being restored themselves."""
        parts = [member.node.components for member in self.members]
        users = [[_grants_of(it, user) for user, _ in self.logins.values()] for it in parts]
        is_filling = any(it.completeness.state.awaits_first_sync for it in parts)
        if self._backup is not None and not is_filling and all(it == users[0] for it in users):
            hub_faults.restore(self, self._backup)

    def do_members_ahead(self) -> None:
        members = self.rng.sample(self.members, self.rng.choice((1, len(self.members), len(self.members))))
        hub_faults.run_ahead(self, members, MEMBER_LEAD_MS)

    def do_correct_members(self) -> None:
        if members := [it for it in self.members if it.skew_ms == MEMBER_LEAD_MS]:
            hub_faults.run_ahead(self, members, 0, is_synchronized=self.rng.random() < 0.5)

    def do_lack_grant(self) -> None:
        def write() -> None:
            for _ in range(8):
                self._write_on(leaf)
                self.advance(0.03)

        if len(self.members) > 1 and (leaf := self._untroubled_leaf()):
            hub_faults.lack_grant(self, leaf, self.rng.choice(self.members[1:]), write)

    def do_lack_version(self) -> None:
        if len(self.members) > 1 and (leaf := self._untroubled_leaf()):
            key = "both", leaf.name.encode() + b"/1"
            hub_faults.lack_version(self, leaf, key, *self.rng.sample(self.members, 2))

    def do_lack_room(self) -> None:
        if leaf := self._untroubled_leaf():
            keyspace, own = self.rng.choice(("data", "both")), leaf.name.encode()
            hub_faults.lack_room(self, leaf, (keyspace, own + b"/1"), (keyspace, own + b"/2"))

    def do_damage(self) -> None:
        """An operator can write only a plain key again, so any other must have a leaf that may."""
        if leaf := self._untroubled_leaf():
            member = self.rng.choice(self.members)
            keys = [
                key
                for key in sorted(hub_faults.contents(self, member).keys() & set(self._keys))
                if is_plain(key) or any(self.may(it, Level.WRITE, key) for it in self.leaves)
            ]
            if keys:
                hub_faults.damage(self, leaf, member, self.rng.choice(keys))

    def _untroubled_leaf(self) -> Host | None:
        """Let the short faults end, and return a leaf that nothing should delay, if all nodes calm down."""
        self._let_faults_end()
        for leaf in (it for it in self.leaves if it not in self.uplinks):
            self.connect(leaf, self.rng.choice(self.members))
        leaf = self.rng.choice(self.leaves)
        is_ready = self.soon(self.is_calm, 1) and self.may(
            leaf, Level.WRITE, ("data", leaf.name.encode() + b"/")
        )
        parts = [host.node.components for host in (leaf, *self.members)]
        is_early = timestamp_ms(parts[0].clock.last) > parts[0].time.time_ms(self.instant(leaf)) + 100
        is_full = any(it.disk.state.unwritable_reason for it in parts)
        is_current = all(it.completeness.state is Completeness.CURRENT for it in parts)
        own = (("both", leaf.name.encode() + name) for name in (b"/1", b"/2"))
        is_ready = is_ready and all(len(self.read(leaf, key)) < 2 for key in own)  # a conflict refuses writes
        return leaf if is_ready and is_current and not (is_early or is_full) else None

    def do_change_cluster(self) -> None:
        self._let_faults_end()
        self._copies, self._backup = {}, None
        hub_faults.change_cluster(self, self._exported)

    def do_change_user(self) -> None:
        self._let_faults_end()
        self._copies, self._backup = {}, None
        hub_faults.change_user(self, self.rng.choice(self.leaves))

    def do_give_up(self) -> None:
        if keys := sorted(self.refused(leaf := self.rng.choice(self.leaves))):
            self.give_up(leaf, self.rng.choice(keys))

    def do_wrong_clock(self) -> None:
        leaf = self.rng.choice(self.leaves)
        leaf.skew_ms = self.rng.choice((-self._true_ms, -50_000, 2_000, 3_600_000))
        self.restart(leaf)

    def do_fill_disk(self) -> None:
        host = self.rng.choice((*self.leaves, *self.members[1:]))
        host.full = True
        self._end_soon(lambda: setattr(host, "full", False))

    def do_change_grants(self) -> None:
        name = self.rng.choice("ab")
        levels = {
            it: self.rng.choice((0, Level.READ, usual, usual, usual))
            for it, usual in usual_grants(name).items()
        }
        self.set_grants(name, {prefix: level for prefix, level in levels.items() if level})

    def do_wait_long(self) -> None:
        self.advance(GC_AGE_S + 1)

    def do_lie(self) -> None:
        """Upload distorted copies of real rows as the user `x`, and check that they change nothing of others."""
        member = self.rng.choice(self.members)
        stored = [
            (owner, it)
            for it in member.disk.entries.values()
            if (owner := owner_of(it)) and owner[0] in NAMES
        ]
        link = self.connect(self.x, member)
        requests: list[object] = [Open(1, [], (0, 0))]
        for owner, entry in self.rng.sample(stored, min(2, len(stored))):
            requests.append(Push([Upload(1, 1, [self._distorted(Row.of(owner, entry))])], 1, 1, True))
        requests.append(Pull(self.rng.choice(list(NAMES)), self.rng.choice((b"x/", *PREFIXES)), START, True))
        for request in requests:
            self.handle(member, LeafPayloadReceived(link.id, messages.encode(request)))

    def _distorted(self, row: Row) -> Row:
        now = self._true_ms << 16
        own_key = b"x/" + row.key[-1:]
        is_foreign = not row.key.startswith(b"x/")
        choices = [
            {"key": own_key},
            {"key": own_key, "hlc": now + (10**9 << 16)},
            {"key": own_key, "refreshes": self.rng.choice((1, now + (10**9 << 16), 1 << 61, now))},
            {"key": own_key, "expires_ms": self.rng.choice((1, 1 << 60, 1 << 61, 1 << 62, (1 << 63) - 1))},
            {"key": own_key, "value": self.rng.randbytes(self.rng.randrange(40))},
            {"key": own_key, "value": None},
            {"key": own_key, "hidden_keyspace": row.keyspace, "hidden_key": row.key, "value": FORBIDDEN},
            {"value": FORBIDDEN if is_foreign else b""},
            {"keyspace": 0, "key": own_key, "value": FORBIDDEN},
        ]
        return replace(row, **{"hlc": now - (100 << 16), **self.rng.choice(choices)})


def _grants_of(member: Components, name: str) -> object:
    user = member.keyspaces.users.user(name)
    return user and user.rights.grants


def play(seed: int) -> None:
    try:
        RandomRun(seed).play()
    except AssertionError as error:
        raise Violation(f"{error}\nreplay: python -m tests.sim.leaves --first {seed} --seeds 1") from error
