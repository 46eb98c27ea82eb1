"""The fixed parameters of a sharded keyspace, and the mapping from keys to shards."""

from binascii import crc_hqx
from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec

from ..errors import try_decode
from ..limits import SHARD_REPLICAS_MAX, SHARDS_MAX, TAGS_MAX

SHARDED = "sharded"
"""The policy name in a stored sharded definition."""
HASH_SLOTS = 16384

ShardId = tuple[int, int]
"""A shard, as (keyspace id, index of the shard within the keyspace)."""


class Placement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How many shards a keyspace has, how many replicas each shard has, and which members may hold them."""

    shards: Annotated[int, msgspec.Meta(ge=1, le=SHARDS_MAX)] = 1
    replicas: Annotated[int, msgspec.Meta(ge=1, le=SHARD_REPLICAS_MAX)] = 3
    on: Annotated[tuple[tuple[str, tuple[str, ...]], ...], msgspec.Meta(max_length=TAGS_MAX)] = ()
    """Sorted pairs of a tag and its allowed values. A member may hold replicas only if it matches every pair."""
    policy: Literal["lww"] = "lww"
    generation: int | msgspec.UnsetType = msgspec.UNSET
    """How many keyspaces with the same name and options were purged before. It gives this one a new id."""

    def shard_of(self, key: bytes) -> int:
        return hash_slot(key) * self.shards // HASH_SLOTS

    def slots_of(self, shard: int) -> range:
        """Return the hash slots that belong to a shard."""
        return range(-(-shard * HASH_SLOTS // self.shards), -(-(shard + 1) * HASH_SLOTS // self.shards))

    def allows(self, tags: Iterable[tuple[str, str]]) -> bool:
        """Return whether a member with these tags may store the keyspace's data."""
        values = dict(tags)
        return all(values.get(tag) in allowed for tag, allowed in self.on)


def hash_slot(key: bytes) -> int:
    """Return a key's Redis Cluster hash slot. If the key has a non-empty `{hash tag}`, only the tag is hashed."""
    if b"{" in key:
        tag, is_closed, _ = key.partition(b"{")[2].partition(b"}")
        key = tag if tag and is_closed else key
    return crc_hqx(key, 0) % HASH_SLOTS


def decode_placement(parameters: msgspec.Raw) -> Placement | None:
    """Decode the parameters of a sharded definition. Return None if this version does not understand them."""
    return try_decode(parameters, Placement)
