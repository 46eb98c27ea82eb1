"""Flow control for quorum reads.

A read request is small, but its response can fill half a frame. Without a window, many concurrent reads would
exhaust the reader's memory, and overflow the voters' send queues until the voters close the link.
"""

from collections import OrderedDict
from math import inf

from ...limits import READ_OUTSTANDING_BYTES_MAX, READ_OUTSTANDING_S, READ_WINDOW_BYTES_MAX


class VoterBacklog:
    """The large reads that one voter has not responded to, including those completed by a majority."""

    def __init__(self) -> None:
        self._outstanding: dict[int, tuple[int, float]] = {}
        self._bytes = 0

    def add(self, read_id: int, size: int, now_s: float) -> bool:
        """Record a read as outstanding at this voter, and return True.

        Returns False instead if the read is already outstanding or the backlog has reached its byte limit.
        """
        while self._outstanding and self._outstanding[oldest := next(iter(self._outstanding))][1] <= now_s:
            self.remove(oldest)
        if read_id in self._outstanding or self._bytes >= READ_OUTSTANDING_BYTES_MAX:
            return False
        self._outstanding[read_id] = size, now_s + READ_OUTSTANDING_S
        self._bytes += size
        return True

    def remove(self, read_id: int) -> None:
        self._bytes -= self._outstanding.pop(read_id, (0, 0))[0]


class ReadWindow:
    """A flow control window that limits the expected response bytes of one keyspace's large reads."""

    def __init__(self) -> None:
        self.waiting: OrderedDict[int, int] = OrderedDict()
        self.last_quorum_s = -inf
        """The monotonic time at which a majority of the voters last responded to a read of this keyspace."""
        self._sent: dict[int, int] = {}
        self._used_bytes = self._freed_bytes = 0
        self._freed_s = -inf

    def add(self, read_id: int, size: int, *, at_front: bool) -> None:
        """Queue a read whose response is expected to have `size` bytes.

        Set `at_front` for the continuation of an earlier read, whose values occupy memory until it completes.
        """
        self.waiting[read_id] = size
        self.waiting.move_to_end(read_id, last=not at_front)

    def remove(self, read_id: int, now_s: float) -> None:
        """Remove a read from the window.

        Its capacity is not reused in the same turn, so a node that reads from its own voter yields between reads.
        """
        self.waiting.pop(read_id, None)
        if size := self._sent.pop(read_id, 0):
            self._reclaim(now_s)
            self._freed_bytes, self._freed_s = self._freed_bytes + size, now_s

    def admit(self, now_s: float) -> list[int]:
        """Move as many waiting reads into the window as fit, and return their ids for sending."""
        self._reclaim(now_s)
        admitted = []
        while self.waiting and self._used_bytes < READ_WINDOW_BYTES_MAX:
            read_id, size = self.waiting.popitem(last=False)
            self._sent[read_id] = size
            self._used_bytes += size
            admitted.append(read_id)
        return admitted

    def try_reserve(self, read_id: int, backlog: VoterBacklog, now_s: float) -> bool:
        """Return whether a read may be sent now to the voter that has `backlog`.

        An admitted read may be sent if it can be added to the backlog, which this call does. A waiting read may not
        be sent. A small read, which the window does not track, always may.
        """
        size = self._sent.get(read_id)
        return read_id not in self.waiting if size is None else backlog.add(read_id, size, now_s)

    @property
    def has_freed_space(self) -> bool:
        """Whether `admit` will return more reads in a later turn, even if no further response arrives."""
        return bool(self.waiting and self._freed_bytes)

    def _reclaim(self, now_s: float) -> None:
        if now_s > self._freed_s:
            self._used_bytes, self._freed_bytes = self._used_bytes - self._freed_bytes, 0
