"""The stored form of a primary's lease, which names the process that executes a keyspace's writes.

The lease is a row of the keyspace itself, under a key that clients can neither write nor see. The row's timestamp
is the fencing token (see primary/failover.py).
"""

from typing import Annotated

import msgspec

from ..errors import try_decode
from ..types import NodeId

LEASE_KEY = b""


class PrimaryLease(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a keyspace's primary: a node and its run (one start of that node's process).

    After a restart, the node has to acquire the lease again.
    """

    node: Annotated[NodeId, msgspec.Meta(min_length=32, max_length=32)]
    run: Annotated[int, msgspec.Meta(ge=0)]


def encode(lease: PrimaryLease) -> bytes:
    return msgspec.msgpack.encode(lease)


def decode(value: bytes | None) -> PrimaryLease | None:
    """Decode the value of a lease row. Return None if it is missing or malformed."""
    return try_decode(value, PrimaryLease)
