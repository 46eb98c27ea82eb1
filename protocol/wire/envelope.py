r"""The envelope that carries every peer message, signed by the message's author.

The format is `msgpack [body: bin, sig: bin64]`, where `body` is the msgpack array of `EnvelopeHeader` and `sig =
Ed25519(key, b"peernode/env/v1\\0" + body)`. The original bytes are signed, verified and relayed; nothing is ever
re-encoded. Verification proceeds in steps, cheapest first, so a caller can reject duplicates and non-members by the
header before it pays for the signature check.

The header names the message's type, and the protocol version `v` that introduced that type. Two peers agree on a
version when they connect (hello.py), so nodes of different releases can share a cluster. The author's node id is its
public key. protocol/README.md specifies every message.
"""

from typing import Annotated

import msgspec

from ..errors import DECODE_ERRORS, CloseReason, ProtocolViolation
from ..types import ClusterId, Keys, NodeId, Payload
from .fields import Counter, Id32, Timestamp
from .frames import FrameKind, frame
from .registry import MessageRegistry

DOMAIN = b"peernode/env/v1\0"


class EnvelopeHeader(msgspec.Struct, frozen=True, array_like=True):
    """The signed body of an envelope. `payload` stays encoded until the signature has been verified."""

    v: Annotated[int, msgspec.Meta(ge=1, le=255)]
    cluster_id: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    type: Annotated[int, msgspec.Meta(ge=0, le=(1 << 16) - 1)]
    author: Id32
    run: Counter
    seq: Counter
    hlc: Timestamp
    policy_epoch: Counter
    payload: msgspec.Raw


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """An encoded `EnvelopeHeader` and its author's signature."""

    body: bytes
    sig: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]


class UnverifiedEnvelope(msgspec.Struct, frozen=True):
    """An envelope whose header was read, and whose signature was not checked yet."""

    header: EnvelopeHeader
    envelope: Envelope
    raw: bytes

    @property
    def author(self) -> NodeId:
        return NodeId(self.header.author)

    @property
    def frame(self) -> bytes:
        """The envelope's original bytes wrapped in a frame, ready to be relayed."""
        return frame(FrameKind.ENVELOPE, self.raw)


_encode = msgspec.msgpack.Encoder().encode
_envelope_decoder = msgspec.msgpack.Decoder(Envelope)
_header_decoder = msgspec.msgpack.Decoder(EnvelopeHeader)


class EnvelopeSigner:
    """Wraps messages in envelopes that carry this node's id, run id and signature."""

    def __init__(self, keys: Keys, registry: MessageRegistry, run: int) -> None:
        self._keys = keys
        self._registry = registry
        self._run = run

    def sign(self, payload: Payload, seq: int, hlc: int, version: int | None = None) -> bytes:
        """Sign a message, and return a frame that can be sent on any number of links.

        `version` defaults to the protocol version that introduced the message type, so that one signature is valid
        for all peers.
        """
        route = self._registry.route_of(payload)
        body = _encode(
            EnvelopeHeader(
                v=version or route.since,
                cluster_id=self._keys.cluster_id,
                type=route.number,
                author=self._keys.node_id,
                run=self._run,
                seq=seq,
                hlc=hlc,
                policy_epoch=0,
                payload=msgspec.Raw(encode_payload(payload)),
            )
        )
        return frame(FrameKind.ENVELOPE, _encode(Envelope(body, self._keys.sign(DOMAIN + body))))


def encode_payload(payload: Payload) -> bytes:
    """Encode a message, omitting empty trailing fields that were added in later protocol versions."""
    return _encode(payload.as_sent())


def read_header(envelope_bytes: bytes) -> UnverifiedEnvelope:
    """Decode an envelope's header without verifying it. Raises `ProtocolViolation` (MALFORMED)."""
    try:
        envelope = _envelope_decoder.decode(envelope_bytes)
        return UnverifiedEnvelope(_header_decoder.decode(envelope.body), envelope, envelope_bytes)
    except DECODE_ERRORS as error:
        raise ProtocolViolation(
            CloseReason.MALFORMED, f"received a message with a malformed envelope: {error}"
        ) from None


def check_header(unverified: UnverifiedEnvelope, cluster_id: ClusterId) -> None:
    """Raise `ProtocolViolation` (WRONG_CLUSTER) if the message belongs to another cluster."""
    header = unverified.header
    if header.cluster_id != cluster_id:
        raise ProtocolViolation(
            CloseReason.WRONG_CLUSTER, f"received a message for another cluster, {header.cluster_id.hex()}"
        )


def check_signature(unverified: UnverifiedEnvelope, keys: Keys) -> None:
    """Raise `ProtocolViolation` (BAD_SIGNATURE) unless the envelope is signed by its author."""
    envelope = unverified.envelope
    if not keys.verify(unverified.author, envelope.sig, DOMAIN + envelope.body):
        raise ProtocolViolation(
            CloseReason.BAD_SIGNATURE, f"invalid signature on a message of type {unverified.header.type}"
        )
