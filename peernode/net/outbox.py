"""The bounded send queue of one link, in which control messages have priority over bulk messages.

Senders never block. A bulk frame that does not fit is dropped: the peer notices the gap and pulls the data later. A
peer that does not even read control messages is disconnected. Frames are written whole, so a control frame can
overtake bulk data at any frame boundary. A short queue keeps its order instead, because it is written at once: a
transaction's outcome that overtook its values would make each voter broadcast those values again.
"""

from __future__ import annotations

from collections import deque

from ..limits import LINK_CONTROL_BYTES_MAX, LINK_ORDERED_BYTES_MAX, LINK_QUEUE_BYTES_MAX, SEND_BYTES_MAX


class Outbox:
    """The control and bulk frames that are queued for sending on one link."""

    def __init__(self) -> None:
        self._control: deque[bytes] = deque()
        self._bulk: deque[bytes] = deque()
        self._control_bytes = self._bulk_bytes = 0
        self.shed = 0
        """The number of bulk frames that were dropped because the queue was full."""

    def __bool__(self) -> bool:
        return bool(self._control or self._bulk)

    def put(self, frame: bytes, *, bulk: bool) -> bool:
        """Queue a frame. Return False if the control queue has overflowed and the link must be closed."""
        if bulk:
            if self._bulk_bytes + len(frame) > LINK_QUEUE_BYTES_MAX:
                self.shed += 1
                return True
            self._bulk.append(frame)
            self._bulk_bytes += len(frame)
            return True
        if self._bulk and self._control_bytes + self._bulk_bytes <= LINK_ORDERED_BYTES_MAX:
            self._control += self._bulk
            self._bulk.clear()
            self._control_bytes, self._bulk_bytes = self._control_bytes + self._bulk_bytes, 0
        self._control.append(frame)
        self._control_bytes += len(frame)
        return self._control_bytes <= LINK_CONTROL_BYTES_MAX

    def close(self, final_frame: bytes) -> None:
        """Discard all queued frames, and queue `final_frame` instead."""
        self._bulk.clear()
        self._control.clear()
        self._control.append(final_frame)

    def take(self) -> bytes:
        """Dequeue and concatenate the frames for the next write: control first, up to about `SEND_BYTES_MAX`."""
        frames: list[bytes] = []
        size = 0
        while self._control and size < SEND_BYTES_MAX:
            frames.append(self._control.popleft())
            self._control_bytes -= len(frames[-1])
            size += len(frames[-1])
        while self._bulk and size < SEND_BYTES_MAX:
            frames.append(self._bulk.popleft())
            self._bulk_bytes -= len(frames[-1])
            size += len(frames[-1])
        return b"".join(frames)
