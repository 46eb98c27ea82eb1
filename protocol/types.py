"""Basic types that all modules of `protocol/` share. They contain no protocol logic."""

from base64 import b32decode, b32encode
from collections.abc import Iterable
from functools import lru_cache
from typing import ClassVar, NamedTuple, NewType, Protocol

import msgspec

NodeId = NewType("NodeId", bytes)  # the 32-byte Ed25519 public key of a node
ClusterId = NewType("ClusterId", bytes)  # 16 bytes derived from the cluster's public key
LinkId = NewType("LinkId", int)  # local number of one authenticated connection, never reused within a run

FullKey = tuple[int, bytes]
"""(keyspace id, key): identifies a key across all keyspaces. Each has one current entry."""
CommitNumber = NewType("CommitNumber", int)  # consecutive local number of a staged group of rows

IssuerEdge = tuple[NodeId, NodeId]  # (member, the member that admitted it)


class Instant(msgspec.Struct, frozen=True, gc=False):
    """A point in time, as the runtime read it from the monotonic clock and the wall clock."""

    mono_s: float  # monotonic seconds, used for all timeouts; they include a suspend of the machine
    wall_ms: int  # wall clock milliseconds since 1970, used for timestamps and never for timeouts
    is_synchronized: bool = False  # whether the kernel says that a time service keeps the wall clock right


class CertificateChains(msgspec.Struct, frozen=True):
    """The two certificate chains that a node receives when it is admitted as a member.

    Each chain begins with the node's own certificate, and ends with the root.
    """

    chain: tuple[bytes, ...]  # presented to prove membership
    issuing: tuple[bytes, ...]  # used to admit further members


class Keys(Protocol):
    """The core's cryptography interface: signs with this node's key, and verifies signatures and certificates.

    The daemon uses Ed25519 and X.509 (`peernode.protocol.identity.keys`). The simulator uses a faster substitute
    that also rejects forgeries.
    """

    node_id: NodeId
    cluster_id: ClusterId
    cluster_key: bytes
    credential: tuple[bytes, ...]
    """The certificates that prove this node's membership to nodes that have never connected to it."""

    def sign(self, message: bytes) -> bytes: ...
    def verify(self, node_id: NodeId, signature: bytes, message: bytes) -> bool: ...
    def proves_membership(self, node_id: NodeId, credential: tuple[bytes, ...]) -> bool:
        """Return whether these certificates prove that `node_id` is a member of this cluster."""
        ...

    def inviters(self, credential: tuple[bytes, ...]) -> tuple[NodeId, ...]:
        """Return the signers of a certificate chain, from the member's inviter up to the cluster's creator."""
        ...

    def issuer_edges(self, node_id: NodeId, credential: tuple[bytes, ...]) -> list[IssuerEdge]:
        """Return every (member, inviter) pair in these certificates that the membership of `node_id` depends on.

        This includes the pairs from before a certificate renewal.
        """
        ...

    def accepts(self, chains: CertificateChains) -> bool:
        """Return whether these certificates make this node a member of this cluster."""
        ...

    def issue(self, node_id: NodeId, earlier: Iterable[IssuerEdge] = ()) -> CertificateChains:
        """Sign certificates that make `node_id` a member. The result is deterministic.

        For a renewal, they also record `earlier`, the previous (member, inviter) pairs. Raises `PathTooLong` if the
        chain of inviters would exceed its limit.
        """
        ...

    def issue_client(self, client_id: NodeId, ticket_id: bytes | None = None) -> tuple[bytes, ...]:
        """Sign certificates that let a remote client call members, as the user of `ticket_id` if that is given."""
        ...


@lru_cache(maxsize=4096)  # every version string has a node id, and base32 would dominate its cost
def node_text(node_id: bytes) -> str:
    """Format a node id for display, as 52 characters of lowercase base32."""
    return b32encode(node_id).decode().rstrip("=").lower()


class Payload(msgspec.Struct, frozen=True, array_like=True):
    """Base class of peer message payloads, which are encoded as MessagePack arrays.

    Unknown trailing fields are ignored, but preserved when the message is relayed.
    """

    later_fields: ClassVar[int] = 0
    """How many trailing fields were added after the message was first released.

    Empty ones at the end are not sent.
    """

    def as_sent(self) -> object:
        """Return what to encode for this payload."""
        if not (optional_count := self.later_fields):
            return self
        fields, tag = msgspec.structs.astuple(self), self.__struct_config__.tag
        while optional_count and not fields[-1]:
            fields, optional_count = fields[:-1], optional_count - 1
        return fields if tag is None else (tag, *fields)


def parse_node_id(text: str) -> NodeId:
    """Parse a node id in the format of `node_text`. Raises ValueError if the text is invalid."""
    node = b32decode(text.upper() + "=" * (-len(text) % 8))
    if len(node) != 32:
        raise ValueError(f"{text!r} is not a valid node id")
    return NodeId(node)


class Validity(NamedTuple):
    """The id and the expiry time of a ticket or a password, which together identify it.

    The id alone is not enough, because a password may be added again with another expiry.
    """

    id: bytes
    expires_ms: int
