"""The results and errors of the blob service."""

from typing import NamedTuple, TypedDict

import msgspec

from peernode.protocol.errors import RequestError


class BlobError(Exception):
    """An operation on a blob failed. `error` is the response for a client."""

    def __init__(self, error: RequestError) -> None:
        super().__init__(error.message)
        self.error = error


class BlobState(NamedTuple):
    """How much of a blob this node holds. `error` says why its transfer is stuck, if it is."""

    size: int
    bytes_held: int
    is_complete: bool
    error: str


class BlobProgress(NamedTuple):
    """The blobs that this node's entries name. The bytes are those of the incomplete ones."""

    blobs: int
    blobs_incomplete: int
    bytes_done: int
    bytes_remaining: int
    error: str


class Replication(TypedDict):
    """How many other members hold an uploaded blob. The bytes are summed over the copies that are needed."""

    is_done: bool
    copies: int
    copies_needed: int
    bytes_done: int
    bytes_remaining: int


class BlobCounters(msgspec.Struct):
    """Totals since the daemon started. The bytes are those of chunks exchanged with other members."""

    bytes_sent: int = 0
    bytes_received: int = 0
    chunks_corrupt: int = 0
    chunks_collected: int = 0


def unavailable(message: str, hint: str = "see: peernode sync status") -> BlobError:
    return BlobError(RequestError("unavailable", message, hint, retryable=True))


def no_space(reason: str) -> BlobError:
    hint = "free space on the daemon's disk or raise its quota, then try again"
    return BlobError(RequestError("storage_full", f"no space for the blob: {reason}", hint, retryable=True))
