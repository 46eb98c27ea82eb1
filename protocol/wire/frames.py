"""Frames: `u32 length | u8 kind | bytes`, the outermost layer of the protocol.

`length` is big-endian, and counts the bytes after the kind. If it is more than `FRAME_BYTES_MAX`, the frame is
refused before any of it is buffered.
"""

from enum import IntEnum
from struct import Struct

from ..errors import CloseReason, ProtocolViolation
from ..limits import FRAME_BYTES_MAX

HEADER = Struct(">IB")


class FrameKind(IntEnum):
    """The type of a frame's content.

    HELLO and CLOSE have the same format in all versions; JOIN carries the ticket exchange. COMPRESSED holds whole
    frames. The payloads of consecutive PART frames add up to one large frame, which other frames can thus overtake.
    """

    HELLO = 0
    ENVELOPE = 1
    CLOSE = 2
    JOIN = 3
    COMPRESSED = 4
    PART = 5


KINDS = tuple(FrameKind)
"""All frame kinds, indexed by their number on the wire."""


def frame(kind: FrameKind, payload: bytes) -> bytes:
    """Prefix `payload` with its length and kind, and return the frame."""
    assert len(payload) <= FRAME_BYTES_MAX, len(payload)
    return HEADER.pack(len(payload), kind) + payload


class FrameDecoder:
    """Reassembles frames from a byte stream that arrives in arbitrary chunks."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, chunk: bytes) -> list[tuple[FrameKind, bytes]]:
        """Buffer received bytes, and return the frames that are now complete.

        Raises `ProtocolViolation` (TOO_LARGE or MALFORMED).
        """
        self._buffer += chunk
        frames = []
        start = 0
        while len(self._buffer) - start >= HEADER.size:
            length, kind = HEADER.unpack_from(self._buffer, start)
            if length > FRAME_BYTES_MAX:
                raise ProtocolViolation(
                    CloseReason.TOO_LARGE, f"a frame of {length} bytes; the limit is {FRAME_BYTES_MAX}"
                )
            if kind >= len(KINDS):
                raise ProtocolViolation(CloseReason.MALFORMED, f"received a frame of unknown kind {kind}")
            end = start + HEADER.size + length
            if len(self._buffer) < end:
                break
            frames.append((KINDS[kind], bytes(self._buffer[start + HEADER.size : end])))
            start = end
        del self._buffer[:start]
        return frames
