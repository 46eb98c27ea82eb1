"""Tests of the link handshake: authentication, version negotiation and rejection reasons."""

from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.limits import CLOSE_TEXT_CHARS_MAX
from peernode.protocol.types import node_text
from peernode.protocol.wire.envelope import EnvelopeSigner, read_header
from peernode.protocol.wire.frames import HEADER, FrameDecoder, FrameKind
from peernode.protocol.wire.hello import (
    HELLO_DOMAIN,
    Close,
    Confirm,
    EstablishedLink,
    Handshake,
    Hello,
    SignedBody,
    close_frame,
    common_version,
    read_close,
)

from ..fixtures.messages import ALICE, BOB, OUTSIDER, REGISTRY, fault_of, hello
from .identities import alice, handshake_of

encode = msgspec.msgpack.encode


def bob(mine: Hello | None = None) -> Handshake:
    return handshake_of(BOB, ALICE.node_id, mine)


def deliver(handshake: Handshake, frame: bytes) -> tuple[bytes, EstablishedLink | None]:
    """Deliver one complete frame. Return the bytes to send back, and the link if it is now established."""
    ((kind, payload),) = FrameDecoder().feed(frame)
    return handshake.receive(kind, payload)


def rejection(handshake: Handshake, frame: bytes) -> tuple[CloseReason, str]:
    with pytest.raises(ProtocolViolation) as raised:
        deliver(handshake, frame)
    return fault_of(raised.value)


def signed_hello(keys: Ed25519Keys, content: object) -> bytes:
    """Return a validly signed HELLO frame with arbitrary content."""
    body = encode(content)
    payload = encode(SignedBody(body, keys.sign(HELLO_DOMAIN + body)))
    return HEADER.pack(len(payload), FrameKind.HELLO) + payload


def confirm(keys: Ed25519Keys, transcript: bytes = bytes(32), version: int = 1) -> bytes:
    return EnvelopeSigner(keys, REGISTRY, run=1_000).sign(Confirm(transcript), 0, 0, version)


def true_transcript() -> bytes:
    """Return the transcript hash that Bob sends to Alice in a normal handshake."""
    proof, _ = deliver(bob(), alice().hello())
    confirmed = REGISTRY.decode(REGISTRY.routes[1], read_header(proof[HEADER.size :]).header.payload)
    assert isinstance(confirmed, Confirm)
    return confirmed.transcript


def test_handshake_identifies_both_ends() -> None:
    """Each end learns the highest common version, the peer's run, and its version range for error messages."""
    dialler = msgspec.structs.replace(hello(ALICE, 1, 3, probe=True), wall_ms=5, nonce=b"a" * 16)
    a, b = alice(dialler), bob(hello(BOB, 2, 5))
    from_a, _ = deliver(a, b.hello())
    from_b, _ = deliver(b, a.hello())
    dialled_at = 5, b"a" * 16

    assert deliver(a, from_b) == (b"", EstablishedLink(BOB.node_id, 3, (2, 5), 1_000, 999, True, dialled_at))
    assert deliver(b, from_a) == (
        b"",
        EstablishedLink(ALICE.node_id, 3, (1, 3), 1_000, 999, True, dialled_at),
    )


def test_only_the_dialler_can_request_a_probe() -> None:
    """The listener's probe flag is ignored. Otherwise the dialler would wait forever for a link."""
    a, b = alice(hello(ALICE)), bob(hello(BOB, probe=True))
    from_a, _ = deliver(a, b.hello())
    from_b, _ = deliver(b, a.hello())
    for _, established in (deliver(a, from_b), deliver(b, from_a)):
        assert established is not None
        assert not established.probe


def test_without_a_common_version_both_ends_name_both_ranges() -> None:
    """Both the older and the newer node get an error that lists both version ranges."""
    a, b = alice(hello(ALICE, 9, 10)), bob(hello(BOB, 11, 12))
    ranges = {
        f"{node_text(ALICE.node_id)[:8]} speaks protocol versions 9 to 10",
        f"{node_text(BOB.node_id)[:8]} speaks protocol versions 11 to 12",
    }
    for fault, detail in (rejection(a, b.hello()), rejection(b, a.hello())):
        assert (fault, set(detail.split(", "))) == (CloseReason.UNSUPPORTED_VERSION, ranges)


versions = st.integers(1, 255)
ranges = st.tuples(versions, versions).map(sorted)


@given(ranges, ranges)
def test_the_common_version_is_the_highest_in_both_ranges(ours: list[int], theirs: list[int]) -> None:
    """Both ends choose the same protocol version, or both fail if their ranges do not overlap."""
    mine, other = hello(ALICE, *ours), hello(BOB, *theirs)
    common = set(range(ours[0], ours[1] + 1)) & set(range(theirs[0], theirs[1] + 1))
    for pair in ((mine, other), (other, mine)):
        if common:
            assert common_version(*pair) == max(common)
        else:
            with pytest.raises(ProtocolViolation, match="unsupported_version"):
                common_version(*pair)


SHORT_NONCE = msgspec.structs.replace(hello(BOB), nonce=b"short")
INVALID_HELLOS: dict[str, tuple[CloseReason, Callable[[], bytes]]] = {
    "of another cluster": (CloseReason.WRONG_CLUSTER, lambda: signed_hello(OUTSIDER, hello(OUTSIDER))),
    "of another node than the certificate": (
        CloseReason.NOT_A_MEMBER,
        lambda: signed_hello(BOB, msgspec.structs.replace(hello(BOB), node_id=OUTSIDER.node_id)),
    ),
    "signed by another": (CloseReason.BAD_SIGNATURE, lambda: signed_hello(OUTSIDER, hello(BOB))),
    "without a common version": (
        CloseReason.UNSUPPORTED_VERSION,
        lambda: signed_hello(BOB, hello(BOB, 7, 9)),
    ),
    "of version 0": (CloseReason.MALFORMED, lambda: signed_hello(BOB, hello(BOB, 0, 0))),
    "with a short nonce": (CloseReason.MALFORMED, lambda: signed_hello(BOB, SHORT_NONCE)),
    "that is no array": (CloseReason.MALFORMED, lambda: signed_hello(BOB, {"protocol_min": 1})),
    "that nests deep": (
        CloseReason.MALFORMED,
        lambda: signed_hello(BOB, msgspec.Raw(b"\x91" * 9_999 + b"\xc0")),
    ),
}


@pytest.mark.parametrize("case", INVALID_HELLOS)
def test_invalid_hello_is_rejected(case: str) -> None:
    """Each kind of invalid HELLO is rejected with the matching `CloseReason`."""
    fault, frame = INVALID_HELLOS[case]
    assert rejection(alice(), frame())[0] == fault


def test_we_notice_that_we_dialled_ourselves() -> None:
    """A node that receives its own certificate and HELLO closes the connection with `SELF`."""
    assert (
        rejection(alice(peer=ALICE.node_id), handshake_of(ALICE, ALICE.node_id).hello())[0]
        == CloseReason.SELF
    )


def test_replayed_hello_cannot_downgrade_the_version() -> None:
    """Replaying Bob's old version 1 HELLO to Alice makes the transcripts differ, so both ends reject the link."""
    a, b = alice(hello(ALICE, 1, 2)), bob(hello(BOB, 1, 2))
    old = signed_hello(BOB, hello(BOB, 1, 1))
    from_a, _ = deliver(a, old)
    from_b, _ = deliver(b, a.hello())
    assert a.version == 1
    assert rejection(b, from_a)[0] == CloseReason.BAD_TRANSCRIPT
    assert rejection(a, from_b)[0] == CloseReason.BAD_TRANSCRIPT


INVALID_CONFIRMS: dict[str, tuple[CloseReason, Callable[[], bytes]]] = {
    "of other HELLOs": (CloseReason.BAD_TRANSCRIPT, lambda: confirm(BOB)),
    "that is our own, reflected": (CloseReason.BAD_TRANSCRIPT, lambda: confirm(ALICE, true_transcript())),
    "of another cluster": (CloseReason.WRONG_CLUSTER, lambda: confirm(OUTSIDER)),
    "in a version that was not agreed": (
        CloseReason.UNSUPPORTED_VERSION,
        lambda: confirm(BOB, true_transcript(), 2),
    ),
    "replaced by a second HELLO": (CloseReason.MALFORMED, lambda: bob().hello()),
    "replaced by a CLOSE": (CloseReason.QUOTA, lambda: close_frame(BOB, CloseReason.QUOTA, "enough")),
}


@pytest.mark.parametrize("case", INVALID_CONFIRMS)
def test_invalid_confirm_is_rejected(case: str) -> None:
    """A link is established only once the peer confirms the same two HELLOs, in the agreed version."""
    fault, frame = INVALID_CONFIRMS[case]
    a = alice()
    deliver(a, bob().hello())
    assert rejection(a, frame())[0] == fault


def test_nothing_comes_before_hello() -> None:
    """An envelope or a join message is rejected as the first frame of a handshake."""
    for kind in (FrameKind.ENVELOPE, FrameKind.JOIN):
        with pytest.raises(
            ProtocolViolation, match=f"malformed: unexpected frame of kind {kind.name} during"
        ):
            alice().receive(kind, b"")


def test_fields_that_a_later_version_adds_to_hello_are_ignored() -> None:
    """Unknown HELLO fields are accepted, but still enter the transcript, which hashes the raw bytes."""
    a, b = alice(), bob()
    longer = signed_hello(BOB, [*msgspec.msgpack.decode(encode(hello(BOB))), "new"])
    from_a, _ = deliver(a, longer)
    deliver(b, a.hello())
    assert rejection(b, from_a)[0] == CloseReason.BAD_TRANSCRIPT


def test_close_frame_is_decoded() -> None:
    """A CLOSE frame carries a reason and a bounded log message. An unknown reason is treated as `MALFORMED`."""
    ((kind, payload),) = FrameDecoder().feed(close_frame(BOB, CloseReason.STUCK, "x" * 9_999))
    assert (kind, read_close(payload)) == (FrameKind.CLOSE, Close("stuck", "x" * CLOSE_TEXT_CHARS_MAX))
    unknown = encode(SignedBody(encode(["invented_later", "why"]), bytes(64)))
    with pytest.raises(ProtocolViolation, match="malformed: the peer closed the link: why"):
        alice().receive(FrameKind.CLOSE, unknown)


@given(st.sampled_from(FrameKind), st.binary(max_size=200), st.booleans())
def test_random_bytes_never_establish_a_link(kind: FrameKind, noise: bytes, greeted: bool) -> None:
    """A frame of random bytes raises `ProtocolViolation`, both before and after the peer's HELLO."""
    a = alice()
    if greeted:
        deliver(a, bob().hello())
    with pytest.raises(ProtocolViolation):
        a.receive(kind, noise)


def test_truncated_or_modified_handshake_is_rejected() -> None:
    """A HELLO or CONFIRM that is truncated or changed at any byte is rejected."""
    a, b = alice(), bob()
    deliver(a, b.hello())
    proof, _ = deliver(b, a.hello())
    for whole, after_hello in ((b.hello(), False), (proof, True)):
        payload = whole[HEADER.size :]
        for at, byte in enumerate(payload):
            for bad in (payload[:at], payload[:at] + bytes([byte ^ 1]) + payload[at + 1 :]):
                victim = alice()
                if after_hello:
                    deliver(victim, b.hello())
                with pytest.raises(ProtocolViolation):
                    victim.receive(FrameKind.ENVELOPE if after_hello else FrameKind.HELLO, bad)
