"""The core's errors, classified by their cause.

- Invalid data from a peer raises `ProtocolViolation`. The node closes the link and counts the violation, but never
  crashes.
- A bug in this code raises `AssertionError`.
- An error that clients must expect, such as `not_found` or `conflict`, is returned as a `RequestError` value.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum

import msgspec


class CloseReason(StrEnum):
    """Why a peer was rejected or disconnected. The value is logged, counted in `status`, and sent to the peer."""

    MALFORMED = "malformed"  # bytes that are not a valid message
    TOO_LARGE = "too_large"  # a frame larger than FRAME_BYTES_MAX
    # No common version, or a message in a version that was not negotiated.
    UNSUPPORTED_VERSION = "unsupported_version"
    UNKNOWN_TYPE = "unknown_type"  # a message type that the agreed version does not have
    WRONG_CLUSTER = "wrong_cluster"
    NOT_A_MEMBER = "not_a_member"  # a missing, foreign or invalid certificate
    BAD_SIGNATURE = "bad_signature"
    BAD_TRANSCRIPT = "bad_transcript"  # the two ends saw different HELLO messages
    REPLAYED = "replayed"  # a sequence number that did not increase
    SELF = "self"  # we dialed ourselves
    WRONG_PEER = "wrong_peer"  # a different node responded at a member's address
    DUPLICATE = "duplicate"  # a second link to the same peer
    UNUSED = "unused"  # a link that is no longer needed, in a cluster too large for a full mesh
    STALE_RUN = "stale_run"  # the peer's run id is below an earlier one, which is sent to the peer
    REVOKED = "revoked"  # a revoked member, or one that it admitted after its revocation
    CLONED = "cloned"  # two processes use one node key at the same time
    QUOTA = "quota"  # the peer exceeded the link's frame rate limit
    STUCK = "stuck"  # the peer is not reading messages that we must deliver
    TIMEOUT = "timeout"  # the handshake took too long
    REFUSED_TICKET = "refused_ticket"


class ProtocolViolation(Exception):
    """The peer broke the protocol. None of the offending data was stored."""

    def __init__(self, reason: CloseReason, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


DECODE_ERRORS = (msgspec.MsgspecError, ValueError, OverflowError, RecursionError)
"""All exceptions that msgspec may raise when it decodes untrusted bytes."""


@contextmanager
def rejecting_malformed(subject: str) -> Iterator[None]:
    """Turn a decoding error into a `ProtocolViolation` (MALFORMED), whose detail begins with `subject`."""
    try:
        yield
    except DECODE_ERRORS as error:
        raise ProtocolViolation(CloseReason.MALFORMED, f"{subject}: {error}") from None


def try_decode[T](data: bytes | msgspec.Raw | None, kind: type[T]) -> T | None:
    """Decode untrusted MessagePack. Return None if it is missing or malformed."""
    try:
        return msgspec.msgpack.decode(data or b"", type=kind)
    except DECODE_ERRORS:
        return None


class Outcome(msgspec.Struct, frozen=True):
    """Base class of responses to local requests: a `RequestError`, or a result that the request type documents."""


class RequestError(Outcome, frozen=True, gc=False):
    """The response to a failed local request. `code` is one of the error codes in docs/reference/rpc.md."""

    code: str
    message: str
    hint: str = ""
    retryable: bool = False
    details: tuple[tuple[str, object], ...] = ()
    """Extra fields for some error codes, such as the versions that were found or the id of a transaction."""


STOPPING = RequestError(
    "unavailable",
    "the daemon is stopping, and has not executed the request",
    "send it to another node, or again when this one is back",
    retryable=True,
    details=(("unsent", True),),
)
