"""Types shared by all RPC methods: the base class of their parameters, and the response callback."""

from collections.abc import Callable, Sequence
from typing import Annotated, Literal, Protocol, TypedDict, TypeVar

import msgspec

from peernode.protocol.access.rights import Permission
from peernode.protocol.errors import Outcome

T = TypeVar("T")

Responder = Callable[[T | Outcome | Callable[[], T | Outcome]], None]
"""The callback through which an RPC method responds. The method calls it once, immediately or later.

The argument is a result (plain maps, lists, bytes and numbers) or a `RequestError`. It can also be a function that
builds the result, which is called once the client's send buffer has space.
"""

Seeds = Annotated[tuple[str, ...], msgspec.Meta(max_length=256)]
"""The addresses of members. This is several times as many as a node dials."""


Decide = Literal["cluster", "available", "local"] | None
"""Who decides a condition: "cluster" stands for this node's `--conditions`, and the others for a weaker mode."""

Needs = Sequence[Permission] | None
"""The permissions that a request needs, or None if no grant allows it."""


class Params(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class for the parameters of an RPC method. Unknown fields are rejected."""


class NoParams(Params, frozen=True):
    pass


class KeyParams(Protocol):
    """The parameters of any method that concerns one key."""

    @property
    def key(self) -> bytes: ...

    @property
    def keyspace(self) -> str: ...


class EmptyResponse(TypedDict):
    """The response of a method that returns no data."""


class SubscribeResponse(TypedDict):
    """Response to a subscribe method. `subscription` is the id that the notifications will carry."""

    subscription: int


class LagFields(TypedDict, total=False):
    """The staleness field of a read response in a keyspace with a primary.

    The response reflects every write that was acknowledged at least `lag_ms` ago. None means that this node has no
    bound yet.
    """

    lag_ms: int | None


class GetResponse(LagFields):
    """Response to `kv.get`: the value and metadata of an existing key."""

    value: bytes | None
    version: str
    modified_ms: int
    origin: str | None
    expires_in_ms: int | None
