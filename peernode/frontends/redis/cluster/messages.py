"""The parameters and results of the services through which members forward Redis commands."""

from typing import Annotated, Literal

import msgspec

from peernode.protocol.features.sharding.forwarding.write_positions import WritePosition
from peernode.protocol.types import NodeId

from ....api.access.forwarding import Caller
from ..shared_services import DATABASE_COUNT

Service = Literal["redis.run", "redis.wait", "redis.client"]
Arguments = Annotated[list[bytes], msgspec.Meta(min_length=1)]

ENCODING_OVERHEAD_BYTES = 5
"""The most that MessagePack adds to a byte string or to a list."""
WAIT_POLL_MS = 1000
"""How long one request for acknowledgements waits. A longer WAIT repeats it, and so follows a shard that moves."""


class Call(msgspec.Struct, frozen=True, array_like=True):
    """One command, or a transaction from MULTI to EXEC with its watched keys and their versions."""

    commands: Annotated[list[Arguments], msgspec.Meta(min_length=1)]
    watched: list[tuple[bytes, bytes]] = []

    @property
    def size(self) -> int:
        """An upper bound on the size of the encoded call."""
        return sum(
            sum(map(len, arguments)) + ENCODING_OVERHEAD_BYTES * (len(arguments) + 1)
            for arguments in (*self.commands, *self.watched)
        )


class CommandBatch(msgspec.Struct, frozen=True, array_like=True):
    """Calls of one client to one shard, and the client's RESP version, database number and user."""

    protocol: Literal[2, 3]
    calls: list[Call]
    database_number: Annotated[int, msgspec.Meta(ge=0, lt=DATABASE_COUNT)]
    caller: Caller | None


class DecidedBatch(msgspec.Struct, frozen=True, array_like=True):
    """Calls for the decider of conditions, with the `--redis-db` options of the client's node.

    `watched` has the keyspace, the key and the version of each key that the first call, a transaction, watches.
    Unless the client's node `holds_all_keys` (key_order.py), a script that writes an undeclared key ends the batch.
    """

    batch: CommandBatch
    keyspaces: dict[int, str]
    watched: list[tuple[str, bytes, bytes]]
    holds_all_keys: bool


class BatchResult(msgspec.Struct, frozen=True, array_like=True):
    """The replies to the leading calls of a batch, and their last write. The other calls have not been run."""

    replies: list[bytes]
    written: WritePosition | None
    refusal: str = ""
    """The error for the next call if it is conditional, and this node may not decide it."""


class AckRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks how many other replicas hold a write, after waiting up to `wait_ms` for `replicas` of them."""

    position: WritePosition
    replicas: int
    wait_ms: Annotated[int, msgspec.Meta(ge=0, le=WAIT_POLL_MS)]


class ClientId(msgspec.Struct, frozen=True, array_like=True):
    """What the connections of one cluster client have in common: its host, and the name of its library."""

    host: str
    library: bytes


class SlotRead(msgspec.Struct, frozen=True, array_like=True):
    """The masters in a slot map that a client has read, and how long ago it did."""

    masters: list[NodeId]
    age_s: float


class ClientReport(msgspec.Struct, frozen=True, array_like=True):
    """What a master has seen of a cluster client, and for how long it has been running and been a master."""

    connections: int
    last_read: SlotRead | None
    running_for_s: float
    master_for_s: float


class RelayedCall(msgspec.Struct, frozen=True, array_like=True):
    """A call that a replica passes on to its shard's primary, to which the sender has no link."""

    service: Service
    params: object
    is_write: bool
    is_long_poll: bool
