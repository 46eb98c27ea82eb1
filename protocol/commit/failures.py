"""The errors with which a coordinator gives up on a transaction. The client may try again after each of them."""

from ..errors import RequestError

VOTERS_LOST_HINT = "if a majority of the current voters is permanently lost, add --force"

EARLIER_ATTEMPT_IN_DOUBT = RequestError(
    "unknown_outcome",
    "an earlier attempt of this request was started, and it is not yet known whether it was committed",
    "send the request again with the same request_id",
    retryable=True,
)
TOO_MANY_TRANSACTIONS = RequestError(
    "overloaded", "too many transactions are in progress on this node", retryable=True
)
KEYS_LOCKED = RequestError(
    "timeout", "timed out waiting for keys that other transactions had locked", "try again", retryable=True
)


def no_majority_error(*, changes_voters: bool) -> RequestError:
    hint = (
        VOTERS_LOST_HINT if changes_voters else "peernode health lists the missing voters and suggests a fix"
    )
    return RequestError(
        "unavailable", "no majority of the keyspace's voters is responding", hint, retryable=True
    )


def clock_skew_error(*, is_behind: bool) -> RequestError:
    text = f"the clock of this node is {'behind' if is_behind else 'ahead of'} the voters' clocks"
    return RequestError("clock_skew", text, "see peernode status", retryable=True)
