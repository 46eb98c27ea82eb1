"""Sends records of any size over a link, with a sliding window that keeps the link's queue from overflowing."""

from __future__ import annotations

from typing import Generic, TypeVar

import msgspec

from ....core.turn import Turn
from ....errors import DECODE_ERRORS, CloseReason, ProtocolViolation
from ....limits import FORWARD_BODY_BYTES_MAX, FORWARD_WINDOW_BYTES, FRAME_BYTES_MAX
from ....types import LinkId
from .messages import Forward, Forwarded

LENGTH_BYTES = 4
RECORD_BYTES_MAX = FORWARD_BODY_BYTES_MAX + FRAME_BYTES_MAX
"""The largest body, and room for a version vector."""

R = TypeVar("R")


class Channel:
    """One end of a pair of record streams: requests one way, and their responses the other way."""

    def __init__(self, message_type: type[Forward | Forwarded]) -> None:
        self._message_type = message_type
        self.unsent = bytearray()
        self._sent = self._acked_by_peer = 0
        self._partial = bytearray()
        self._received = self._acked = 0

    def put(self, record: bytes) -> None:
        self.unsent += len(record).to_bytes(LENGTH_BYTES, "big")
        self.unsent += record

    def next_message(self) -> Forward | Forwarded | None:
        """Return as much as the window allows, or None if neither data nor an acknowledgement is due."""
        data = bytes(self.unsent[: self._acked_by_peer + FORWARD_WINDOW_BYTES - self._sent])
        if not data and self._received - self._acked < FORWARD_WINDOW_BYTES // 2:
            return None
        del self.unsent[: len(data)]
        offset, self._sent, self._acked = self._sent, self._sent + len(data), self._received
        return self._message_type(offset, data, self._received)

    def receive(self, message: Forward | Forwarded) -> list[bytes]:
        """Return the records that `message` completes. Raises `ProtocolViolation` if it does not fit the stream."""
        if message.offset != self._received or not self._acked_by_peer <= message.received <= self._sent:
            raise ProtocolViolation(CloseReason.MALFORMED, "a forwarding message is out of sequence")
        self._acked_by_peer = message.received
        self._received += len(message.data)
        self._partial += message.data
        records = []
        while len(self._partial) >= LENGTH_BYTES:
            end = LENGTH_BYTES + int.from_bytes(self._partial[:LENGTH_BYTES], "big")
            if end > RECORD_BYTES_MAX:
                raise ProtocolViolation(CloseReason.TOO_LARGE, f"a forwarded record has {end} bytes")
            if end > len(self._partial):
                break
            records.append(bytes(self._partial[LENGTH_BYTES:end]))
            del self._partial[:end]
        return records


class Channels(Generic[R]):
    """A channel for each link, which sends `message_type` and receives records of `record_type`."""

    def __init__(self, message_type: type[Forward | Forwarded], record_type: type[R]) -> None:
        self._message_type, self._decoder = message_type, msgspec.msgpack.Decoder(record_type)
        self._channels: dict[LinkId, Channel] = {}
        self._touched: dict[LinkId, Channel] = {}

    def send(self, link: LinkId, record: msgspec.Struct) -> None:
        """Queue a record for the next `flush`."""
        self._touch(link).put(msgspec.msgpack.encode(record))

    def receive(self, link: LinkId, message: Forward | Forwarded) -> list[R]:
        """Return the records that `message` completes. Raises `ProtocolViolation` if one is malformed."""
        try:
            return [self._decoder.decode(record) for record in self._touch(link).receive(message)]
        except DECODE_ERRORS:
            raise ProtocolViolation(CloseReason.MALFORMED, "a forwarded record cannot be decoded") from None

    def unsent_bytes(self, link: LinkId | None) -> int:
        return len(self._channels[link].unsent) if link is not None and link in self._channels else 0

    def flush(self, turn: Turn) -> None:
        """Send at most one message on each link, so that all records of a turn share a signature."""
        while self._touched:
            link, channel = self._touched.popitem()
            if (message := channel.next_message()) is not None:
                turn.send((link,), message)

    def close(self, link: LinkId) -> None:
        self._channels.pop(link, None)
        self._touched.pop(link, None)

    def _touch(self, link: LinkId) -> Channel:
        if link not in self._channels:
            self._channels[link] = Channel(self._message_type)
        channel = self._touched[link] = self._channels[link]
        return channel
