"""Digests of what requests ask for. They tell a retry from another request that reuses its request id."""

from hashlib import blake2b

import msgspec

from .errors import RequestError

DIGEST_BYTES = 16

REUSED_ID = RequestError(
    "invalid",
    "nothing was written: the request_id belongs to an earlier request with other content",
    "use a new request_id for each write, and repeat one only to retry exactly the same request",
)


def digest_of(content: object) -> bytes:
    """Return a hash of a value that MessagePack can encode."""
    return blake2b(msgspec.msgpack.encode(content), digest_size=DIGEST_BYTES).digest()
