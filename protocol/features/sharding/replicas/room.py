"""Decides whether this node's disk has room for a new shard replica.

The size of a shard is not known in advance, so a copy runs only while the next chunk fits. A copy that runs out of
room is dropped. It is tried again when the disk has clearly more room, or after a long time, in case the shard has
shrunk.
"""

from math import inf

from ....core.disk import DiskView
from ....limits import SHARD_ROOM_RETRY_S

CHUNK_ROOM_BYTES = 2 << 20
"""The disk space that one chunk of a sync session can take, in the database and its write-ahead log."""
RETRY_FACTOR = 1.25


class ReplicaRoom:
    """Remembers, for each keyspace, how much room was too little for one of its shards."""

    def __init__(self, disk: DiskView) -> None:
        self._disk = disk
        self._refusals: dict[int, tuple[float, float]] = {}
        """For each keyspace, the room that another attempt needs, and the time until which it needs that."""

    @property
    def room_bytes(self) -> float:
        return self._disk.state.room_bytes

    def may_start(self, keyspace: int, now_s: float) -> bool:
        needed_bytes, until_s = self._refusals.get(keyspace, (0, -inf))
        return self.fits_chunk(0) and (self.room_bytes >= needed_bytes or now_s >= until_s)

    def fits_chunk(self, staged_bytes: int) -> bool:
        """Return whether a further chunk fits, after the rows that wait for the disk."""
        return self.room_bytes >= 2 * staged_bytes + CHUNK_ROOM_BYTES

    def on_refused(self, keyspace: int, room_bytes: float, now_s: float) -> None:
        """Record that a shard did not fit into `room_bytes`."""
        self._refusals[keyspace] = (RETRY_FACTOR * room_bytes, now_s + SHARD_ROOM_RETRY_S)
