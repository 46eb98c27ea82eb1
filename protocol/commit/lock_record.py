"""The stored form of a distributed lock, which is a key of the keyspace `locks`."""

from collections.abc import Iterable
from typing import Annotated

import msgspec

from ..clock import timestamp_ms
from ..errors import DECODE_ERRORS

JsonSafeInt = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]


class LockValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a lock's key, stored as JSON.

    `holder` and `node` are the name and id of the node through which the lock was acquired; both are empty if the
    lock is free. `fence` is the fencing token. `token` is an optional owner identifier chosen by the client.
    """

    fence: JsonSafeInt = 0
    holder: str = ""
    node: str = ""
    ttl_ms: JsonSafeInt = 0
    renewed: JsonSafeInt = 0
    token: str = ""


def decode_lock(value: bytes | None) -> LockValue | None:
    """Decode the value of a lock's key, or return None if it is malformed. A missing key is a free lock."""
    if value is None:
        return LockValue()
    try:
        return msgspec.json.decode(value, type=LockValue)
    except DECODE_ERRORS:
        return None


def next_fence(time_ms: int, version: int, earlier_fences: Iterable[int]) -> int:
    """Return the fencing token for the acquisition of a lock whose key was read with the timestamp `version`."""
    return max(time_ms, timestamp_ms(version), *(fence + 1 for fence in earlier_fences))


def is_fence_fresh(fence: int, committed: int, tombstone_age_s: float) -> bool:
    """Return whether a token that was committed with this timestamp exceeds the tokens of all deleted locks.

    A lock's key is deleted only at a timestamp that exceeds its token by more than `tombstone_age_s`.
    """
    return fence >= timestamp_ms(committed) - tombstone_age_s * 1000
