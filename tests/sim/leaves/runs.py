"""Random schedules of clients and faults, and a leaf that sends arbitrary rows."""

from __future__ import annotations

from functools import partial
from math import inf

from msgspec.structs import replace

from peernode.protocol.access.rights import Level
from peernode.protocol.features.leaves import messages
from peernode.protocol.features.leaves.link import LeafPayloadReceived
from peernode.protocol.features.leaves.messages import START, Open, Pull, Push, Row, Upload
from peernode.protocol.features.leaves.rows import owner_of
from peernode.protocol.inputs import WaitUntilWritable

from ..cluster.checks import Violation
from ..cluster.hosts import Host
from .fleet import GC_AGE_S, usual_grants
from .world import FORBIDDEN, NAMES, Key, World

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
ACTIONS = {
    "write": 30, "connect": 5, "disconnect": 3, "hold": 2, "partition": 1, "restart_member": 0.5, "restart_leaf": 1,
    "copy_leaf": 1, "restore_leaf": 0.5, "wrong_clock": 0.7, "fill_disk": 0.3, "change_grants": 0.6, "lie": 2,
    "wait_long": 0.4,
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

    def play(self, steps: int = 120) -> None:
        for name in self.rng.choices(list(ACTIONS), self._weights, k=steps):
            getattr(self, f"do_{name}")()
            self.advance(self.rng.choice((0.001, 0.02, 0.12)))
        self.finish()

    def _difference(self) -> str:
        """These runs lose no member, so every gap in a version vector must close."""
        vectors = [member.node.components.replica.versions for member in self.members]
        has_gap = any(it.max_seq_of(at) > it.staged_head(at) for it in vectors for at in it.origins_ahead)
        return "a member holds entries beyond a gap" if has_gap else super()._difference()

    def do_write(self) -> None:
        host, key = (
            self.rng.choice((*self.leaves, self.rng.choice(self.members))),
            self.rng.choice(self._keys),
        )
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
        plain = [self.put, self.put, self.delete, *([self.touch] if key[0] == "data" else [])]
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
            self.at(self.rng.uniform(0.1, 1), lambda: self.release(link))

    def do_partition(self) -> None:
        """It ends before any tombstone can be purged, as the rules for members assume elsewhere."""
        one = self.rng.choice(self.members).name
        paths = [path for other in self.hosts if other != one for path in ((one, other), (other, one))]
        self.block(*paths)
        self.at(self.rng.uniform(0.1, 1), lambda: self.unblock(*paths))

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
            for write in self.writes_of(leaf):
                write.is_excused |= write not in kept
            self.restart(leaf, disk)

    def do_wrong_clock(self) -> None:
        leaf = self.rng.choice(self.leaves)
        leaf.skew_ms = self.rng.choice((-self._true_ms, -50_000, 2_000, 3_600_000))
        self.restart(leaf)

    def do_fill_disk(self) -> None:
        host = self.rng.choice((*self.leaves, *self.members[1:]))
        host.full = True
        self.at(self.rng.uniform(0.1, 1), lambda: setattr(host, "full", False))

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
        requests: list[object] = [Open(1, [])]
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


def play(seed: int) -> None:
    try:
        RandomRun(seed).play()
    except AssertionError as error:
        raise Violation(f"{error}\nreplay: python -m tests.sim.leaves --first {seed} --seeds 1") from error
