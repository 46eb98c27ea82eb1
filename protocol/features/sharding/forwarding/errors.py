"""The errors of requests that could not be routed. They name shards and members, but never keys."""

from ....errors import RequestError
from ....limits import FORWARD_BODY_BYTES_MAX

TOO_MANY_ROUTED = RequestError(
    "overloaded",
    "nothing was done: too many requests are waiting on this node for the replicas of their shards",
    "send fewer requests at a time",
    retryable=True,
)
TOO_LARGE_TO_FORWARD = RequestError(
    "too_large",
    f"nothing was done: a request for another member's shard is limited to {FORWARD_BODY_BYTES_MAX >> 20} MiB",
    "split the request",
)


def shard_unavailable(keyspace: str, index: int, members: list[str], *, is_behind: bool) -> RequestError:
    """Return the error for a request that no replica accepted. `members` are those that may hold the shard."""
    reason = "has the writes that this node's clients have seen" if is_behind else "can serve the request"
    return RequestError(
        "unavailable",
        f"nothing was done: no reachable replica of shard {index} of the keyspace {keyspace!r} {reason} "
        f"(replicas: {', '.join(members) or 'none known'})",
        f"try again, or check the replicas with: peernode keyspace show {keyspace} --shards",
        retryable=True,
        details=(("shard", index), ("replicas", members)),
    )


def write_unanswered(member: str) -> RequestError:
    return RequestError(
        "unknown_outcome",
        f"the write may or may not have been applied: it was forwarded to {member}, which stopped responding",
        "read the key to find out, or repeat the write if applying it twice does no harm",
    )


def response_dropped(member: str, *, is_write: bool) -> RequestError:
    return RequestError(
        "unknown_outcome" if is_write else "overloaded",
        f"{member} executed the request, but dropped the response: its responses to this node exceed "
        f"{FORWARD_BODY_BYTES_MAX >> 20} MiB",
        "request less data at a time",
        retryable=not is_write,
    )
