"""Lets the requests or messages that are ready together share one turn of the core."""

from collections.abc import Callable

from peernode.protocol.types import Instant


class InputBatch:
    """A context manager that makes the core handle all inputs dispatched inside it as one turn.

    Their effects are performed when the block exits. `prepare` is called before each batch.
    """

    def __init__(
        self, prepare: Callable[[], None], end_turn: Callable[[], None], read_clock: Callable[[], Instant]
    ) -> None:
        self._prepare = prepare
        self._end_turn = end_turn
        self._read_clock = read_clock
        self._now: Instant | None = None
        self.is_open = False

    def now(self) -> Instant:
        """Return the current time, which is frozen while the batch is open.

        A frontend and the core therefore agree on whether a key has expired.
        """
        if not self.is_open:
            return self._read_clock()
        self._now = self._now or self._read_clock()
        return self._now

    def __enter__(self) -> None:
        self._prepare()
        self.is_open = True

    def __exit__(self, *_: object) -> None:
        self.is_open, self._now = False, None
        self._end_turn()
