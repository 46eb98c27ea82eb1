"""Compresses the frames of one connection, with one DEFLATE stream (RFC 1951) in each direction.

A frame can refer to earlier ones, which removes the ids and keys that small messages repeat. The length of a
compressed frame therefore says something about all others in the window, so secrets must bypass the compressor. The
secrets are the passwords and grants of users, tickets, and the requests that are forwarded to a shard.

The members' diagnostic reports are compressed even with `--no-compression`, but never together with other data.
"""

import zlib

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.wire.frames import FrameKind, frame

FLUSH_MARK = b"\0\0\xff\xff"
"""The end of every flushed block. It is not sent, as in RFC 7692, section 7.2.1."""
PLAIN_BYTES_MIN = 32
"""The length below which compression cannot pay for its header."""
PRIMER_BYTES_MAX = 1024
"""The length up to which data is sent compressed even if that makes it longer.

It then enters the compression window, where later frames can refer to it.
"""
SAMPLE_BYTES = 1024
"""The size of the sample that is compressed first, if the previous large write did not shrink.

If the sample does not shrink either, the attempt on the whole write, which takes 1 ms, is skipped.
"""


class FrameCompression:
    """One end of a compressed connection. Both ends must use the same arguments.

    The window has `2 ** window_bits` bytes (9 to 15). An end takes at most seven times that plus 16 kB of memory.
    A compressed frame expands to at most `plain_bytes_max`.
    """

    def __init__(self, window_bits: int, plain_bytes_max: int) -> None:
        self._window_bits, self._plain_bytes_max = window_bits, plain_bytes_max
        self._deflater = self._new_deflater()
        self._inflater = zlib.decompressobj(-window_bits)
        self._has_failed = False

    def pack(self, frames: bytes) -> bytes:
        """Compress a run of whole frames into one COMPRESSED frame, or return them unchanged if that saves nothing.

        The results must be sent in the order of the calls.
        """
        if not PLAIN_BYTES_MIN <= len(frames) <= self._plain_bytes_max:
            return frames
        if self._has_failed and len(frames) > 8 * SAMPLE_BYTES and not _sample_shrinks(frames):
            return frames
        deflated = self._deflater.compress(frames) + self._deflater.flush(zlib.Z_SYNC_FLUSH)
        if len(frames) > PRIMER_BYTES_MAX:
            self._has_failed = len(deflated) + 1 >= len(frames)
            if self._has_failed:
                self._deflater = self._new_deflater()  # the peer's window will lack these bytes
                return frames
        return frame(FrameKind.COMPRESSED, deflated.removesuffix(FLUSH_MARK))

    def unpack(self, payload: bytes) -> bytes:
        """Return the frames in the payload of a COMPRESSED frame. Raises `ProtocolViolation`."""
        try:
            frames = self._inflater.decompress(payload + FLUSH_MARK, self._plain_bytes_max + 1)
        except zlib.error as error:
            raise ProtocolViolation(CloseReason.MALFORMED, f"a compressed frame: {error}") from None
        if len(frames) > self._plain_bytes_max:
            text = f"a compressed frame expands to more than {self._plain_bytes_max} bytes"
            raise ProtocolViolation(CloseReason.TOO_LARGE, text)
        if self._inflater.eof:  # zlib would keep all further input
            raise ProtocolViolation(CloseReason.MALFORMED, "a compressed frame ends the stream")
        return frames

    def _new_deflater(self) -> zlib._Compress:
        return zlib.compressobj(wbits=-self._window_bits, memLevel=self._window_bits - 8)


def _sample_shrinks(data: bytes) -> bool:
    middle = len(data) // 2
    return len(zlib.compress(data[middle : middle + SAMPLE_BYTES], 1, -zlib.MAX_WBITS)) < SAMPLE_BYTES
