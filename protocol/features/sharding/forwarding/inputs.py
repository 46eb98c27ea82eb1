"""The inputs, effects and outcomes through which the shell routes and executes requests for shards."""

from ....core.effects import Notification
from ....errors import Outcome
from ....inputs import Input
from ....keyspaces.placement import ShardId
from ....wire.fields import Head


class RouteRequest(Input, frozen=True):
    """Have a replica of `shard`, here or on another member, execute `body`. Answered by `Routed` or `RequestError`.

    Requests with the same `shard` and `at_primary` start in the order in which they were routed. A long poll is
    outside that order, so it delays no other request. A write is executed at most once.
    """

    ref: object
    shard: ShardId
    body: bytes
    is_write: bool
    at_primary: bool = False
    is_long_poll: bool = False
    is_remote: bool = False
    """Whether the replica must be on another member. Such requests have an order of their own."""


class Routed(Outcome, frozen=True):
    """The response to a routed request, with the version vector that the replica had when it responded."""

    body: bytes
    heads: list[Head]


class ServeRequest(Notification, frozen=True):
    """Execute `body` on the local replica of `shard`, in the order of these effects, and report `RequestServed`.

    `ref` is that of the `RouteRequest` if the request entered at this node.
    """

    ticket: int
    shard: ShardId
    body: bytes
    at_primary: bool = False
    ref: object = None


class RequestServed(Input, frozen=True):
    """The response to a `ServeRequest`. A `body` of None means that nothing was done, so another replica is tried."""

    ticket: int
    body: bytes | None
