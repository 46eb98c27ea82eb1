"""The bounded send queue of one link, in which control messages have priority over bulk messages.

Senders never block. A bulk frame that does not fit is dropped: the peer notices the gap and pulls the data later. A
peer that does not even read control messages is disconnected. A control frame can overtake bulk data at any
frame boundary, and large bulk frames are cut into parts for that. A short queue keeps its order instead, because
it is written at once: a transaction's outcome that overtook its values would make each voter broadcast those values
again.
"""

from collections import deque
from itertools import groupby
from operator import itemgetter

from peernode.protocol.credentials import may_hold_credentials
from peernode.protocol.wire import frames

from ..limits import LINK_CONTROL_BYTES_MAX, LINK_ORDERED_BYTES_MAX, LINK_QUEUE_BYTES_MAX, SEND_BYTES_MAX
from .compression import FrameCompression

PART_BYTES = SEND_BYTES_MAX - frames.HEADER.size

QueuedFrame = tuple[bytes, bool]
"""A frame, and whether it is to be compressed."""


class Outbox:
    """The control and bulk frames that are queued for sending on one link."""

    def __init__(self, compression: FrameCompression | None = None) -> None:
        self._compression = compression
        self._control: deque[QueuedFrame] = deque()
        self._bulk: deque[QueuedFrame] = deque()
        self._control_bytes = self._bulk_bytes = 0
        self.shed = 0
        """The number of bulk frames that were dropped because the queue was full."""

    def __bool__(self) -> bool:
        return bool(self._control or self._bulk)

    def put(self, frame: bytes, *, bulk: bool) -> bool:
        """Queue a frame. Return False if the control queue has overflowed and the link must be closed."""
        compresses = self._compression is not None and not may_hold_credentials(frame)
        if bulk:
            if self._bulk_bytes + len(frame) > LINK_QUEUE_BYTES_MAX:
                self.shed += 1
                return True
            for part in _cut(frame) if len(frame) > SEND_BYTES_MAX else (frame,):
                self._bulk.append((part, compresses))
                self._bulk_bytes += len(part)
            return True
        if self._bulk and self._control_bytes + self._bulk_bytes <= LINK_ORDERED_BYTES_MAX:
            self._control += self._bulk
            self._bulk.clear()
            self._control_bytes, self._bulk_bytes = self._control_bytes + self._bulk_bytes, 0
        self._control.append((frame, compresses))
        self._control_bytes += len(frame)
        return self._control_bytes <= LINK_CONTROL_BYTES_MAX

    def close(self, final_frame: bytes) -> None:
        """Discard all queued frames, and queue `final_frame` instead."""
        self._bulk.clear()
        self._control.clear()
        self._control.append((final_frame, False))

    def take(self) -> bytes:
        """Dequeue the frames for the next write: control first, up to about `SEND_BYTES_MAX` before compression."""
        taken: list[QueuedFrame] = []
        size = 0
        while self._control and size < SEND_BYTES_MAX:
            taken.append(self._control.popleft())
            self._control_bytes -= len(taken[-1][0])
            size += len(taken[-1][0])
        while self._bulk and size < SEND_BYTES_MAX:
            taken.append(self._bulk.popleft())
            self._bulk_bytes -= len(taken[-1][0])
            size += len(taken[-1][0])
        if self._compression is None:
            return b"".join([frame for frame, _ in taken])
        runs = ((b"".join(frame for frame, _ in run), key) for key, run in groupby(taken, itemgetter(1)))
        return b"".join(self._compression.pack(run) if compresses else run for run, compresses in runs)


def _cut(frame: bytes) -> list[bytes]:
    starts = range(0, len(frame), PART_BYTES)
    return [frames.frame(frames.FrameKind.PART, frame[start : start + PART_BYTES]) for start in starts]
