"""The errors of conditional requests that could not be decided. They name members, but never keys."""

from ...errors import RequestError
from ...limits import FORWARD_BODY_BYTES_MAX

WEAKER_MODE = (
    "to decide on this node meanwhile, where two clients can then both win: run --conditions available"
)

TOO_MANY_WAITING = RequestError(
    "overloaded",
    "nothing was done: too many conditional requests are waiting on this node",
    "send fewer requests at a time",
    retryable=True,
)
TOO_LARGE_TO_DECIDE = RequestError(
    "too_large",
    f"nothing was done: a conditional request is limited to {FORWARD_BODY_BYTES_MAX >> 20} MiB",
    "split the request",
)
UNCONFIRMED = RequestError("unknown_outcome", "the backup has not confirmed this node's decisions")


def no_decider(problem: str, remedy: str) -> RequestError:
    """Return the refusal of a request that no member could decide."""
    return RequestError(
        "unavailable",
        f"nothing was done: this request depends on stored data, and {problem}",
        f"{remedy}; {WEAKER_MODE}",
        retryable=True,
        details=(("conditions", "strict"),),
    )


def undecided(decider: str, event: str) -> RequestError:
    """Return the error for a request that reached the decider, or may have, but has no usable response."""
    return RequestError(
        "unknown_outcome",
        f"the request may or may not have been applied: {decider}, which decides conditions, {event}",
        "read the key to find out, or repeat the request if applying it twice does no harm",
    )
