"""The replicated rows that say which members should hold each shard, and which members do.

They are ordinary last-write-wins entries in the root store's system keyspace. No assignment deletes data, because a
replica is dropped only after a handoff (sharding/replicas/handoff.py). Placement therefore needs no consensus.
Neither does the row with which an operator purges a keyspace, because it is never revoked.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated

import msgspec

from ..errors import try_decode
from ..limits import MEMBERS_MAX, SHARD_REPLICAS_MAX, SHARDS_MAX
from ..types import NodeId
from .placement import Placement

# Together with a keyspace id, none of these has the length of a key in epochs.py.
ASSIGNMENT_PREFIX = b"\0assign"
FOUNDERS_PREFIX = b"\0founded"
HOLDINGS_PREFIX = b"\0holds"
NAME_PREFIX = b"\0named"
PLACEMENT_PREFIX = b"\0placed"
PURGED_PREFIX = b"\0purged"

Indexes = Annotated[list[int], msgspec.Meta(max_length=SHARD_REPLICAS_MAX)]


class Holding(IntEnum):
    """The published state of one member's replica of a shard."""

    NONE = 0
    FILLING = 1
    READY = 2  # holds a complete copy; includes a replica that is being handed off
    CURRENT = 3  # ready, and its `Completeness` is CURRENT


class Assignment(msgspec.Struct, frozen=True, array_like=True):
    """The members that should hold each shard, as indexes into `members`, with the preferred primary first."""

    members: list[NodeId]
    shards: Annotated[list[Indexes], msgspec.Meta(max_length=SHARDS_MAX)]

    def __post_init__(self) -> None:
        if not all(0 <= index < len(self.members) for row in self.shards for index in row):
            raise ValueError("a shard is assigned to a member that is not listed")

    @classmethod
    def of(cls, table: Sequence[Sequence[NodeId]]) -> Assignment:
        """Build an assignment from the list of members for each shard."""
        indexes = {node: index for index, node in enumerate(sorted({node for row in table for node in row}))}
        return cls(list(indexes), [[indexes[node] for node in row] for row in table])

    def members_of(self, shard: int) -> list[NodeId]:
        return [self.members[index] for index in self.shards[shard]] if shard < len(self.shards) else []


class Founders(msgspec.Struct, frozen=True, array_like=True):
    """The replicas that count as complete without being filled: those of a new keyspace, or of a forced rebalance.

    A member acts on each `generation` once, and only with the store whose id `store_ids` lists at its index.
    """

    assignment: Assignment
    store_ids: list[bytes]
    generation: Annotated[int, msgspec.Meta(ge=1, le=1 << 62)] = 1
    forced: Annotated[list[int], msgspec.Meta(max_length=SHARDS_MAX)] = []
    """All shards that were ever restarted by force after losing every replica."""


class Holdings(msgspec.Struct, frozen=True, array_like=True):
    """One member's replicas of a keyspace, as one `Holding` byte per shard. Only that member writes the row.

    `unreached` lists the members that hold one of the same shards, but that this one has no working link to.
    `lacks_room` means that its disk has no room for a further replica of the keyspace.
    """

    store_id: bytes
    run: int
    is_leaving: bool
    states: Annotated[bytes, msgspec.Meta(max_length=SHARDS_MAX)]
    unreached: Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    lacks_room: bool = False

    def encode(self) -> bytes:
        """Encode the row. Empty fields at the end are left out."""
        length = 6 if self.lacks_room else 5 if self.unreached else 4
        return msgspec.msgpack.encode(msgspec.structs.astuple(self)[:length])

    def state_of(self, shard: int) -> int:
        return self.states[shard] if shard < len(self.states) else Holding.NONE


class ShardDirectory:
    """The decoded assignments, founders and holdings of all sharded keyspaces, by keyspace id."""

    def __init__(self) -> None:
        self.assignments: dict[int, Assignment] = {}
        self.founders: dict[int, Founders] = {}
        self.holdings: dict[int, dict[NodeId, Holdings]] = {}
        self.names: dict[int, str] = {}
        """The name of every sharded keyspace that was ever created. Unlike the definition, it outlives a drop."""
        self.placements: dict[int, Placement] = {}
        """The rest of each definition, which the replicas of a dropped keyspace need to keep moving."""
        self.purged: set[int] = set()
        """The keyspaces whose replicas must be erased. Their ids are never used again."""
        self.version = 0
        """A number that increases whenever a row changes."""

    def apply_entry(self, key: bytes, value: bytes | None) -> None:
        """Decode a durable entry of the system keyspace. Unrelated and malformed entries are ignored."""
        if key[:-8] == ASSIGNMENT_PREFIX and (assignment := try_decode(value, Assignment)):
            self.assignments[int.from_bytes(key[-8:], "big")] = assignment
        elif key[:-8] == FOUNDERS_PREFIX and (founders := try_decode(value, Founders)):
            self.founders[int.from_bytes(key[-8:], "big")] = founders
        elif key[:-40] == HOLDINGS_PREFIX and (holdings := try_decode(value, Holdings)):
            self.holdings.setdefault(int.from_bytes(key[-40:-32], "big"), {})[NodeId(key[-32:])] = holdings
        elif key[:-8] == NAME_PREFIX and (name := try_decode(value, str)):
            self.names[int.from_bytes(key[-8:], "big")] = name
        elif key[:-8] == PLACEMENT_PREFIX and (placement := try_decode(value, Placement)):
            self.placements[int.from_bytes(key[-8:], "big")] = placement
        elif key[:-8] == PURGED_PREFIX and try_decode(value, bool):
            self.purged.add(int.from_bytes(key[-8:], "big"))
        else:
            return
        self.version += 1


def directory_key(prefix: bytes, keyspace: int, node: bytes = b"") -> bytes:
    """Return the system key of a keyspace's row with this prefix, or of one node's holdings."""
    return prefix + keyspace.to_bytes(8, "big") + node
