"""The in-memory index of one collection, for commands that need a count, an order or a random member."""

from bisect import bisect_left, insort
from collections.abc import ItemsView, Iterator, KeysView, Mapping, Sequence, ValuesView
from heapq import heapify, heappop, heappush
from math import isnan
from operator import attrgetter

from ..limits import INDEXED_MEMBER_BYTES, RANKED_MEMBER_BYTES
from .layout import CollectionKind, CollectionMember, MalformedRow


class OrderedMembers(Mapping[bytes, CollectionMember]):
    """Members by name, in insertion order.

    Rows can arrive in any order. They are sorted only when they are iterated, so lookups and `len` stay O(1).
    """

    __slots__ = ("_by_name", "_is_sorted", "_last_order")

    def __init__(self) -> None:
        self._by_name: dict[bytes, CollectionMember] = {}
        self._is_sorted, self._last_order = True, b""

    def __getitem__(self, name: bytes) -> CollectionMember:
        return self._by_name[name]

    def __contains__(self, name: object) -> bool:
        return name in self._by_name

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._sorted())

    def keys(self) -> KeysView[bytes]:
        return self._sorted().keys()

    def values(self) -> ValuesView[CollectionMember]:
        return self._sorted().values()

    def items(self) -> ItemsView[bytes, CollectionMember]:
        return self._sorted().items()

    def put(self, member: CollectionMember, replaced: CollectionMember | None) -> None:
        """Add a member. `replaced` is the existing member with the same name, if there is one."""
        if replaced is None or replaced.order != member.order:
            self._is_sorted &= replaced is None and member.order > self._last_order
            self._last_order = max(self._last_order, member.order)
        self._by_name[member.name] = member

    def remove(self, name: bytes) -> None:
        del self._by_name[name]

    def compact(self) -> None:
        """Copy the underlying dict to release the memory of removed members."""
        self._by_name = dict(self._by_name.items())

    def _sorted(self) -> dict[bytes, CollectionMember]:
        if not self._is_sorted:
            ordered = sorted(self._by_name.values(), key=attrgetter("order", "name"))
            self._by_name, self._is_sorted = {member.name: member for member in ordered}, True
        return self._by_name


class MemberIndex:
    """The in-memory index of one collection's members.

    `members`, `ranked` and `names` are valid until the core handles its next input.
    """

    __slots__ = (
        "_expiries",
        "_member_bytes",
        "_name_positions",
        "_names",
        "_removals",
        "by_hash",
        "expired_ms",
        "kind",
        "members",
        "ranked",
        "size_bytes",
    )

    def __init__(self, kind: CollectionKind) -> None:
        self.kind = kind
        self.members = OrderedMembers()
        self.by_hash: dict[bytes, CollectionMember] = {}
        """The members by the hash of their name, because a row's tombstone contains only that hash."""
        self.ranked: list[tuple[float, bytes]] = []
        """The (score, name) pairs of a sorted set in ascending order. It is empty for other kinds."""
        self.size_bytes = 0
        """The total length of all names and values."""
        self.expired_ms = 0
        """The latest expiry time of a removed field. The index is not valid for earlier times."""
        self._member_bytes = INDEXED_MEMBER_BYTES + (
            RANKED_MEMBER_BYTES if kind is CollectionKind.ZSET else 0
        )
        self._expiries: list[tuple[int, bytes]] = []
        self._removals = 0
        self._names: list[bytes] = []
        self._name_positions: dict[bytes, int] | None = None

    @property
    def names(self) -> Sequence[bytes]:
        """The member names in no particular order, for random access. The first use takes O(n)."""
        if self._name_positions is None:
            self._names = [member.name for member in self.by_hash.values()]
            self._name_positions = {name: position for position, name in enumerate(self._names)}
        return self._names

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the members take."""
        return self.size_bytes + len(self.by_hash) * self._member_bytes

    @property
    def next_expiry_ms(self) -> int:
        """A time before which no member expires, or 0 if none ever does."""
        return self._expiries[0][0] if self._expiries else 0

    def put(self, name_hash: bytes, member: CollectionMember) -> None:
        """Add or replace a member. Raises MalformedRow if the score of a sorted set's member is not a number."""
        replaced = self.by_hash.get(name_hash)
        if self.kind is CollectionKind.ZSET:
            if (score := score_of(member.value)) is None:
                raise MalformedRow(member.name)
            if replaced is not None:
                self._unrank(replaced)
            insort(self.ranked, (score, member.name))
        if replaced is not None:
            self.size_bytes -= len(replaced.name) + len(replaced.value)
        elif self._name_positions is not None:
            self._name_positions[member.name] = len(self._names)
            self._names.append(member.name)
        self.size_bytes += len(member.name) + len(member.value)
        self.by_hash[name_hash] = member
        self.members.put(member, replaced)
        if member.expires_ms:
            self._schedule_expiry(name_hash, member.expires_ms)

    def remove(self, name_hash: bytes) -> None:
        """Remove a member if it is present."""
        if (member := self.by_hash.pop(name_hash, None)) is None:
            return
        self.members.remove(member.name)
        self.size_bytes -= len(member.name) + len(member.value)
        if self.kind is CollectionKind.ZSET:
            self._unrank(member)
        if self._name_positions is not None:
            position, last = self._name_positions.pop(member.name), self._names.pop()
            if last != member.name:
                self._names[position], self._name_positions[last] = last, position
        self._removals += 1
        if self._removals > len(self.by_hash):
            self._compact()

    def expire(self, time_ms: int) -> None:
        """Remove the hash fields that have expired by `time_ms`."""
        while self._expiries and self._expiries[0][0] <= time_ms:
            expires_ms, name_hash = heappop(self._expiries)
            if (member := self.by_hash.get(name_hash)) is not None and member.expires_ms == expires_ms:
                self.remove(name_hash)
                self.expired_ms = max(self.expired_ms, expires_ms)

    def _compact(self) -> None:
        """Rebuild the containers to release the memory of removed members.

        A dict does not shrink when keys are deleted, so the index would otherwise use more than `memory_bytes`.
        """
        self.members.compact()
        self.by_hash, self._removals = dict(self.by_hash.items()), 0
        self._names, self._name_positions = [], None
        self._rebuild_expiry_heap()

    def _unrank(self, member: CollectionMember) -> None:
        del self.ranked[bisect_left(self.ranked, (float(member.value), member.name))]

    def _schedule_expiry(self, name_hash: bytes, expires_ms: int) -> None:
        """Add a field's expiry time to the heap.

        Outdated expiry times stay in the heap, so it is rebuilt when they outnumber the members.
        """
        heappush(self._expiries, (expires_ms, name_hash))
        if len(self._expiries) > 2 * len(self.by_hash):
            self._rebuild_expiry_heap()

    def _rebuild_expiry_heap(self) -> None:
        self._expiries = [
            (member.expires_ms, key) for key, member in self.by_hash.items() if member.expires_ms
        ]
        heapify(self._expiries)


def score_of(text: bytes) -> float | None:
    """Parse the score of a sorted set's member. Return None if `text` is not a number."""
    try:
        score = float(text)
    except ValueError:
        return None
    return None if isnan(score) else score
