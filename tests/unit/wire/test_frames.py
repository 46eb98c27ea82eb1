"""Tests of frame decoding with fragmented, incomplete, oversized and unknown frames."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.limits import FRAME_BYTES_MAX
from peernode.protocol.wire.frames import HEADER, FrameDecoder, FrameKind, frame

from ..fixtures.messages import fault_of

Frames = list[tuple[FrameKind, bytes]]
some_frames = st.lists(st.tuples(st.sampled_from(FrameKind), st.binary(max_size=20)), max_size=5)


def encode_frames(frames: Frames) -> bytes:
    return b"".join(frame(kind, payload) for kind, payload in frames)


def decode_chunks(chunks: list[bytes]) -> Frames:
    decoder = FrameDecoder()
    return [decoded for chunk in chunks for decoded in decoder.feed(chunk)]


@given(some_frames)
def test_frame_round_trip(frames: Frames) -> None:
    """Fed whole and fed byte by byte, the frames are the same and in order."""
    stream = encode_frames(frames)
    assert decode_chunks([stream]) == frames
    assert decode_chunks([bytes([byte]) for byte in stream]) == frames


@given(some_frames, st.lists(st.integers(0, 125)), st.binary(max_size=4))
def test_splits_and_an_unfinished_tail_change_nothing(frames: Frames, cuts: list[int], tail: bytes) -> None:
    """Decoding does not depend on how the stream is fragmented, or on an incomplete header at its end."""
    stream = encode_frames(frames) + tail
    ends = [0, *sorted(min(cut, len(stream)) for cut in cuts), len(stream)]
    assert decode_chunks([stream[a:b] for a, b in pairwise(ends)]) == frames


def test_the_longest_frame_passes() -> None:
    """A frame of exactly `FRAME_BYTES_MAX` is accepted."""
    longest = bytes(FRAME_BYTES_MAX)
    assert decode_chunks([frame(FrameKind.ENVELOPE, longest)]) == [(FrameKind.ENVELOPE, longest)]


@pytest.mark.parametrize("length", [FRAME_BYTES_MAX + 1, 2**32 - 1])
def test_oversized_frame_is_rejected_by_its_header(length: int) -> None:
    """A length above the limit is rejected from the five header bytes alone, and so is all further input."""
    decoder = FrameDecoder()
    assert decoder.feed(HEADER.pack(length, FrameKind.ENVELOPE)[:4]) == []
    for chunk in (b"\x01", b"", frame(FrameKind.HELLO, b"")):
        with pytest.raises(ProtocolViolation) as raised:
            decoder.feed(chunk)
        assert fault_of(raised.value) == (
            CloseReason.TOO_LARGE,
            f"a frame of {length} bytes; the limit is {FRAME_BYTES_MAX}",
        )


@pytest.mark.parametrize("kind", [6, 0x16, 255])
def test_an_unknown_kind_is_malformed(kind: int) -> None:
    """An unknown frame kind is rejected as soon as the header arrives, without waiting for the payload."""
    with pytest.raises(ProtocolViolation) as raised:
        decode_chunks([HEADER.pack(100, kind)])
    assert fault_of(raised.value) == (CloseReason.MALFORMED, f"received a frame of unknown kind {kind}")


@given(st.binary(max_size=40))
def test_random_bytes_decode_or_raise_protocol_violation(noise: bytes) -> None:
    """Random bytes either decode to frames that re-encode identically, or raise `ProtocolViolation`."""
    try:
        frames = decode_chunks([noise])
    except ProtocolViolation as fault:
        assert fault.reason in (CloseReason.TOO_LARGE, CloseReason.MALFORMED)
    else:
        assert noise.startswith(encode_frames(frames))
