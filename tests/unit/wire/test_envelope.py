"""Tests of signed envelopes and the message registry: valid messages round-trip, and all others are rejected."""

from collections.abc import Callable

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from peernode.protocol.membership.record import LeaveAck
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch
from peernode.protocol.types import Payload
from peernode.protocol.versions import PROTOCOL_MAX
from peernode.protocol.wire.envelope import (
    DOMAIN,
    Envelope,
    EnvelopeHeader,
    EnvelopeSigner,
    check_header,
    check_signature,
    read_header,
)
from peernode.protocol.wire.frames import HEADER, FrameDecoder, FrameKind
from peernode.protocol.wire.registry import (
    GOSSIP_TYPES_FROM,
    UNKNOWN_GOSSIP_ROUTE,
    MessageRegistry,
    MessageRoute,
    MessageStream,
)

from ..fixtures.messages import (
    ALICE,
    BOB,
    COUNTER_MAX,
    REGISTRY,
    SAMPLES,
    TIMESTAMP_MAX,
    counters,
    payloads,
    timestamps,
)

encode = msgspec.msgpack.encode
LEAVE_ACK = SAMPLES[LeaveAck]


def verify_and_decode(envelope: bytes, version: int = PROTOCOL_MAX) -> tuple[EnvelopeHeader, Payload]:
    """Check and decode an envelope in the same steps as a receiving node."""
    unverified = read_header(envelope)
    check_header(unverified, BOB.cluster_id)
    route = REGISTRY.find(unverified.header.type, version)
    check_signature(unverified, BOB)
    return unverified.header, REGISTRY.decode(route, unverified.header.payload)


def envelope_of(payload: Payload, seq: int = 3, hlc: int = 4) -> bytes:
    """Return `payload` in an envelope signed by Alice, without the frame header."""
    return EnvelopeSigner(ALICE, REGISTRY, run=2).sign(payload, seq, hlc)[HEADER.size :]


def with_header(**changes: object) -> bytes:
    """Return an envelope with the given header fields overridden, validly signed by Alice."""
    header = EnvelopeHeader(
        1, ALICE.cluster_id, 12, ALICE.node_id, 2, 3, 4, 0, msgspec.Raw(encode(LEAVE_ACK))
    )
    fields = {name: changes.get(name, getattr(header, name)) for name in EnvelopeHeader.__struct_fields__}
    body = encode(list(fields.values()) + list(changes.get("more", ())))  # type: ignore[call-overload]
    return encode(Envelope(body, ALICE.sign(DOMAIN + body)))


def rejection_of(envelope: bytes, version: int = 2) -> CloseReason:
    with pytest.raises(ProtocolViolation) as raised:
        verify_and_decode(envelope, version)
    return raised.value.reason


@given(payloads, counters, timestamps)
def test_envelope_round_trip(payload: Payload, seq: int, hlc: int) -> None:
    """Every message type survives signing and decoding, with the expected header fields."""
    route = REGISTRY.route_of(payload)
    header, decoded = verify_and_decode(envelope_of(payload, seq, hlc))
    assert decoded == payload
    assert header == EnvelopeHeader(
        v=route.since,
        cluster_id=ALICE.cluster_id,
        type=route.number,
        author=ALICE.node_id,
        run=2,
        seq=seq,
        hlc=hlc,
        policy_epoch=0,
        payload=header.payload,
    )


def test_the_samples_are_every_message_of_this_build() -> None:
    """`SAMPLES` has every registered message type, so that the envelope tests and golden files omit none."""
    assert set(SAMPLES) == {route.payload for route in REGISTRY.routes.values()}


def test_the_largest_fields_pass() -> None:
    """A message with every field at its maximum is accepted."""
    row = WireEntry(
        COUNTER_MAX, COUNTER_MAX, bytes(KEY_BYTES_MAX), TIMESTAMP_MAX, bytes(VALUE_BYTES_MAX), COUNTER_MAX
    )
    batch = Batch(COUNTER_MAX, COUNTER_MAX, COUNTER_MAX, [row])
    assert verify_and_decode(envelope_of(batch, COUNTER_MAX, TIMESTAMP_MAX))[1] == batch


NESTED = b"\x91" * 1_000_000 + b"\xc0"  # more levels than the stack holds
INVALID_ENVELOPES: dict[str, tuple[CloseReason, Callable[[], bytes]]] = {
    "another cluster": (CloseReason.WRONG_CLUSTER, lambda: with_header(cluster_id=bytes(16))),
    "another author": (CloseReason.BAD_SIGNATURE, lambda: with_header(author=BOB.node_id)),
    "no such type": (CloseReason.UNKNOWN_TYPE, lambda: with_header(type=999)),
    "version 0": (CloseReason.MALFORMED, lambda: with_header(v=0)),
    "version 256": (CloseReason.MALFORMED, lambda: with_header(v=256)),
    "a negative run": (CloseReason.MALFORMED, lambda: with_header(run=-1)),
    "a seq beyond 63 bits": (CloseReason.MALFORMED, lambda: with_header(seq=2**63)),
    "a stamp beyond 62 bits": (CloseReason.MALFORMED, lambda: with_header(hlc=2**62)),
    "NaN for a number": (CloseReason.MALFORMED, lambda: with_header(seq=float("nan"))),
    "a short id": (CloseReason.MALFORMED, lambda: with_header(author=ALICE.node_id[:31])),
    "text for bytes": (CloseReason.MALFORMED, lambda: with_header(cluster_id="x" * 16)),
    "an ext type for a number": (
        CloseReason.MALFORMED,
        lambda: with_header(seq=msgspec.msgpack.Ext(1, b"\x01")),
    ),
    "a timestamp for a number": (
        CloseReason.MALFORMED,
        lambda: with_header(seq=msgspec.msgpack.Ext(-1, bytes(4))),
    ),
    "NaN in the payload": (CloseReason.MALFORMED, lambda: with_header(payload=[float("nan"), 1])),
    "a map for the payload": (
        CloseReason.MALFORMED,
        lambda: with_header(payload={"run": 1, "incarnation": 1}),
    ),
    "a payload that ends early": (CloseReason.MALFORMED, lambda: with_header(payload=[1])),
    "a deep payload": (CloseReason.MALFORMED, lambda: with_header(payload=msgspec.Raw(NESTED))),
    "a deep unknown field": (
        CloseReason.MALFORMED,
        lambda: with_header(payload=msgspec.Raw(b"\x93\x01\x01" + NESTED)),
    ),
    "a deep field behind the header": (
        CloseReason.MALFORMED,
        lambda: with_header(more=[msgspec.Raw(NESTED)]),
    ),
    "a short signature": (CloseReason.MALFORMED, lambda: encode([b"body", bytes(63)])),
    "bytes behind the envelope": (CloseReason.MALFORMED, lambda: with_header() + b"\0"),
    "a list of 4 billion": (
        CloseReason.MALFORMED,
        lambda: with_header(payload=msgspec.Raw(b"\xdd\xff\xff\xff\xff")),
    ),
    "nothing": (CloseReason.MALFORMED, lambda: b""),
}


@pytest.mark.parametrize("case", INVALID_ENVELOPES)
def test_invalid_envelope_is_rejected_with_its_reason(case: str) -> None:
    """Each kind of invalid envelope is rejected with the matching `CloseReason`."""
    fault, envelope = INVALID_ENVELOPES[case]
    assert rejection_of(envelope()) == fault


def test_a_type_is_unknown_before_the_version_that_brings_it() -> None:
    """A message type is rejected in protocol versions below the `since` of its route."""
    registry = MessageRegistry((MessageRoute(12, LeaveAck, MessageStream.LINK, since=2),))
    with pytest.raises(ProtocolViolation, match="unknown_type: message type 12 is not in version 1"):
        registry.find(12, 1)
    assert registry.find(12, 2).payload is LeaveAck


def test_unknown_gossip_types_have_a_route() -> None:
    """Type numbers from 1000 up are gossip, so a node can relay such messages without decoding them."""
    with pytest.raises(ProtocolViolation, match="unknown_type"):
        REGISTRY.find(GOSSIP_TYPES_FROM - 1, 1)
    assert REGISTRY.find(GOSSIP_TYPES_FROM + 77, 1) == UNKNOWN_GOSSIP_ROUTE
    assert UNKNOWN_GOSSIP_ROUTE.stream is MessageStream.GOSSIP


@pytest.mark.parametrize("sample", SAMPLES.values(), ids=lambda sample: type(sample).__name__)
def test_unknown_fields_at_the_end_are_ignored(sample: Payload) -> None:
    """Trailing fields that a later version adds to the payload or the header are ignored."""
    number = REGISTRY.route_of(sample).number
    longer = [*msgspec.msgpack.decode(encode(sample)), "new", {"of": "any type"}, msgspec.msgpack.Ext(5, b"")]
    assert verify_and_decode(with_header(type=number, payload=longer, more=["new"]))[1] == sample


@pytest.mark.long
@pytest.mark.parametrize("sample", SAMPLES.values(), ids=lambda sample: type(sample).__name__)
def test_truncated_or_modified_envelope_is_rejected(sample: Payload) -> None:
    """Truncating or changing an envelope at any byte raises `ProtocolViolation` and no other exception."""
    envelope = envelope_of(sample)
    for at, byte in enumerate(envelope):
        rejection_of(envelope[:at])
        for other in {byte ^ 1, byte ^ 0x80, 0xC0} - {byte}:
            rejection_of(envelope[:at] + bytes([other]) + envelope[at + 1 :])


@given(payloads, st.data())
def test_modified_frame_is_never_accepted(payload: Payload, data: st.DataObject) -> None:
    """With any byte changed, even in its header, a frame is rejected, incomplete, or not an envelope."""
    whole = EnvelopeSigner(ALICE, REGISTRY, run=2).sign(payload, 3, 4)
    at = data.draw(st.integers(0, len(whole) - 1))
    flip = data.draw(st.integers(1, 255))
    with pytest.raises(ProtocolViolation):
        for kind, envelope in FrameDecoder().feed(whole[:at] + bytes([whole[at] ^ flip]) + whole[at + 1 :]):
            if kind is FrameKind.ENVELOPE:
                verify_and_decode(envelope)
        raise ProtocolViolation(CloseReason.MALFORMED, "no envelope came out")


@given(st.binary(max_size=200))
@example(encode([encode([]), bytes(64)]))
def test_random_bytes_are_not_an_envelope(noise: bytes) -> None:
    """Decoding random bytes as an envelope fails with `MALFORMED`."""
    assert rejection_of(noise) == CloseReason.MALFORMED


json_like = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(-(2**63), 2**64 - 1), st.floats(), st.binary(max_size=9)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=9), st.dictionaries(st.text(max_size=2), inner, max_size=2)
    ),
)


@given(
    st.sampled_from(list(REGISTRY.routes.values())),
    st.one_of(st.binary(max_size=60), json_like.map(encode)),
)
def test_any_payload_decodes_or_is_malformed(route: MessageRoute, raw: bytes) -> None:
    """Arbitrary bytes either decode to a valid payload that round-trips, or raise `ProtocolViolation`."""
    try:
        payload = REGISTRY.decode(route, msgspec.Raw(raw))
    except ProtocolViolation as fault:
        assert fault.reason == CloseReason.MALFORMED
    else:
        assert REGISTRY.decode(route, msgspec.Raw(encode(payload))) == payload
