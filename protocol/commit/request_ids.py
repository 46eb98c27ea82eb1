"""The request ids of transactions, by which voters recognize a retry.

A client's id alone cannot tell a retry from another request that reuses the id. The node that a client asks therefore
*seals* the id: it replaces it by a hash of the id and a digest of the transaction's checks and writes. Voters look
transactions up by the first part, and the coordinator compares the second.

An id stays as the client sent it while a member lacks `SEALED_IDS_SINCE`, because that member would not recognize it.
"""

from ..request_digests import DIGEST_BYTES, digest_of
from .request_types import TxnTask

SEAL = b"\xffpn/seal"
"""The start of a sealed id."""
IDENTITY_BYTES = len(SEAL) + DIGEST_BYTES


def seal(request_id: bytes, task: TxnTask) -> bytes:
    """Return a client's `request_id`, bound to the checks and writes of `task`, whose order does not matter."""
    content = sorted(map(digest_of, (*task.checks, *task.changes)))
    return SEAL + digest_of(request_id) + digest_of(content)


def identity_of(request_id: bytes) -> bytes:
    """Return what all requests with one client id have in common, whether or not `request_id` is sealed."""
    return request_id[:IDENTITY_BYTES] if _is_sealed(request_id) else SEAL + digest_of(request_id)


def is_reused(request_id: bytes, earlier_id: bytes) -> bool:
    """Return whether two ids with the same identity are known to belong to different requests."""
    return request_id != earlier_id and _is_sealed(request_id) and _is_sealed(earlier_id)


def _is_sealed(request_id: bytes) -> bool:
    return len(request_id) == IDENTITY_BYTES + DIGEST_BYTES and request_id.startswith(SEAL)
