"""Builds the rows of every data type, and random ones whose fields disagree or lie at their limits."""

from random import Random

from msgspec.structs import replace

from peernode.protocol import expiry_encoding as expiry
from peernode.protocol.collections import layout as collections
from peernode.protocol.collections.layout import CollectionKind, CollectionMember
from peernode.protocol.core.rows import Entry
from peernode.protocol.features.leaves.messages import Row
from peernode.protocol.keyspaces.definitions import (
    CONFLICT_LOG_KEYSPACE,
    COUNTERS_KEYSPACE,
    MEMBERS_KEYSPACE,
    SIBLINGS_KEYSPACE,
)
from peernode.protocol.keyspaces.policies import POLICIES
from peernode.protocol.kv.conflicts import siblings
from peernode.protocol.kv.counters import layout as counters
from peernode.protocol.types import FullKey

HIDDEN = (MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE, COUNTERS_KEYSPACE, CONFLICT_LOG_KEYSPACE)
TEXTS = (b"", b"7", b"-1 1", b"0 1 2", b"1\r\n", b"1_0", b"nan", b"inf", b"9" * 19, b"9" * 5000, b"\xff")


def version_row(
    owner: FullKey, policy: str, hlc: int, name: int, value: bytes | None, seen: tuple[int, ...] = ()
) -> Row:
    context = {it.to_bytes(11): 1 for it in seen}
    body = siblings.encode(POLICIES[policy].sibling_tag, owner[1], value, 1, context)
    key = siblings.version_prefix(owner) + name.to_bytes(11)
    return Row(*owner, hlc=hlc, value=body, hidden_keyspace=SIBLINGS_KEYSPACE, hidden_key=key)


def increment_row(owner: FullKey, hlc: int, name: int, amount: int) -> Row:
    counter = Entry(*owner, hlc, b"", 0, 0, b"0", counters.FIRST_GENERATION)
    key = counters.counter_prefix(counter) + name.to_bytes(16)
    value = b"%d %b" % (amount, counters.counter_id(counter))
    return Row(*owner, 0, hlc, value, hidden_keyspace=COUNTERS_KEYSPACE, hidden_key=key)


def member_row(owner: FullKey, hlc: int, kind: CollectionKind, value: bytes = b"") -> Row:
    member = CollectionMember(b"name", value, order=collections.order_of(hlc, 0))
    key = collections.member_key(collections.prefix_of(owner), kind, member.name)
    body = collections.encode_member(hlc, owner[1], member)
    return Row(*owner, 0, hlc, body, hidden_keyspace=MEMBERS_KEYSPACE, hidden_key=key)


class Forger:
    """Makes uploads for a key, whose hidden rows may belong to another one."""

    def __init__(self, seed: int) -> None:
        self.rng, self.now = Random(seed), 0

    def upload(self, owner: FullKey, victim: FullKey, policy: str) -> list[Row]:
        rng = self.rng
        kinds = (self._plain, self._counter, self._collection, self._versions)
        make = rng.choice(kinds) if policy == "lww" or rng.random() < 0.2 else self._versions
        own, foreign = (make(it, "manual" if policy == "lww" else policy) for it in (owner, victim))
        rows = [self._spoiled(*pair) for pair in zip(own, foreign, strict=True)]
        return rng.sample(rows, rng.choice((1, len(rows), len(rows))))

    def _spoiled(self, row: Row, foreign: Row) -> Row:
        now_ms, choice = self.now >> 16, self.rng.choice
        lifetimes = (1, 2, now_ms, now_ms + 10**6, 10**15, expiry.TIME_MS_MAX, 1 << 60, 1 << 61, 1 << 62)
        changes = (
            {"hidden_key": foreign.hidden_key},
            {"value": foreign.value},
            {"hidden_key": foreign.hidden_key, "value": choice((foreign.value, None))},
            {"hidden_keyspace": choice(HIDDEN)},
            {"hidden_keyspace": foreign.keyspace, "hidden_key": foreign.key},
            {"hidden_key": row.hidden_key[: choice((8, 24, 25, -1))] + choice((b"", b"\0", b"c"))},
            {"value": None},
            {"value": (row.value or b"")[: choice((1, 8, 23, -1))]},
            {"expires_ms": choice(lifetimes)},
            {"refreshes": self._timestamp() | choice((0, expiry.COUNTER_REFRESHES_MIN))},
            {
                "refreshes": self._timestamp(),
                "source": b"\1" * choice((1, 9, 32)),
                "continues": choice((True, False)),
            },
        )
        for change in self.rng.sample(changes, choice((0, 0, 0, 1, 1, 2))):
            row = replace(row, **change)
        return row

    def _timestamp(self) -> int:
        past = (1, 2, self.now - (10**9 << 16), self.now - (10**6 << 16), self.now - 1, self.now)
        future = (self.now + (5000 << 16), (1 << 61) - 1)
        return self.rng.choice(future if self.rng.random() < 0.03 else past)

    def _plain(self, owner: FullKey, policy: str) -> list[Row]:
        return [Row(*owner, hlc=self._timestamp(), value=self.rng.choice(TEXTS))]

    def _counter(self, owner: FullKey, policy: str) -> list[Row]:
        choice = self.rng.choice
        fields = counters.counter_fields(
            choice((0, 5, 1 << 64)), counters.FIRST_GENERATION, choice((0, 0, 2, 1 << 59)), choice((0, 1))
        )
        counter = Entry(*owner, self._timestamp(), b"", 0, 0, *fields)
        key = counters.counter_prefix(counter) + bytes([choice((1, 2))]) * 16
        rows = [
            Row(
                *owner,
                0,
                self._timestamp(),
                b"%d %b" % (choice((1, -3, 1 << 64)), counters.counter_id(counter)),
            )
            for _ in range(2)
        ]
        return [
            Row.of(owner, counter),
            replace(rows[0], hidden_keyspace=COUNTERS_KEYSPACE, hidden_key=key),
            replace(rows[1], hidden_keyspace=COUNTERS_KEYSPACE, hidden_key=key + counters.RESET_SUFFIX),
        ]

    def _collection(self, owner: FullKey, policy: str) -> list[Row]:
        choice, stamp, prefix = self.rng.choice, self._timestamp, collections.prefix_of(owner)
        kind, name = choice(list(CollectionKind)), choice((b"", b"field"))
        member = CollectionMember(name, choice(TEXTS), order=collections.order_of(stamp(), 0))
        deadline_ms = choice((0, 1, self.now >> 16, 10**15, expiry.TIME_MS_MAX, (1 << 64) - 1))
        hidden = {
            collections.member_key(prefix, kind, name): collections.encode_member(stamp(), owner[1], member),
            collections.ttl_key(prefix): collections.encode_ttl(stamp(), owner[1], deadline_ms, stamp()),
        }
        return [Row(*owner, 0, stamp(), collections.HEADERS[choice(list(CollectionKind))])] + [
            Row(*owner, 0, stamp(), value, hidden_keyspace=MEMBERS_KEYSPACE, hidden_key=key)
            for key, value in hidden.items()
        ]

    def _versions(self, owner: FullKey, policy: str) -> list[Row]:
        rng, tag = self.rng, POLICIES[policy].sibling_tag
        rows = [Row(*owner, hlc=self._timestamp(), value=b"", expires_ms=tag)]
        for name in rng.sample(range(4), 2):
            counter = rng.choice((0, 1, 2, (1 << 63) - 1))
            seen = {
                it.to_bytes(11): rng.choice((1, (1 << 63) - 1))
                for it in rng.sample(range(4), rng.randrange(3))
            }
            original = rng.choice((None, None, (bytes(11), 1)))
            body = siblings.encode(
                tag, owner[1], rng.choice((None, *TEXTS)), counter, seen, self._timestamp(), original
            )
            rows.append(replace(version_row(owner, policy, self._timestamp(), name, None), value=body))
        return rows
