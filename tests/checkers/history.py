"""Records client operations and their results, and converts such histories to and from text.

An operation has one of three outcomes:

- `ok`: it took effect, and its action holds the result.
- `fail`: it did not take effect and never will.
- `unknown`: it may have taken effect, may do so later, or never will. Any missing response has this outcome.

Only the order of timestamps matters, so a recorder never repeats one. In virtual time, where many events are
simultaneous, each is recorded at least a nanosecond after the previous one. "A ended before B began" is then
reliable, even for two operations of one client. Timestamps are comparable only within one clock: use one recorder
for all clients of a test, or several that share CLOCK_MONOTONIC.
"""

from collections.abc import Callable, Iterable
from enum import StrEnum
from types import TracebackType

import msgspec

Value = str | int | None
"""The value of a register. None means that the key is absent."""


class Read(msgspec.Struct, frozen=True, array_like=True, tag="read"):
    """A read of a register. `value` is the result."""

    key: str
    value: Value = None


class Write(msgspec.Struct, frozen=True, array_like=True, tag="write"):
    """A write to a register."""

    key: str
    value: Value


class Delete(msgspec.Struct, frozen=True, array_like=True, tag="delete"):
    """A delete of a register, which succeeds whether or not the key exists."""

    key: str


class CompareAndSet(msgspec.Struct, frozen=True, array_like=True, tag="cas"):
    """A write that applies only if the register holds `expected`. A mismatch has the outcome ok, not fail."""

    key: str
    expected: Value
    new: Value
    is_set: bool = False


class Append(msgspec.Struct, frozen=True, array_like=True, tag="append"):
    """An append to a list. No other operation may append the same element to that list."""

    key: str
    element: int


class Get(msgspec.Struct, frozen=True, array_like=True, tag="get"):
    """A read of a list. `elements` is the result."""

    key: str
    elements: tuple[int, ...] = ()


class Transaction(msgspec.Struct, frozen=True, array_like=True, tag="txn"):
    """A sequence of list operations that is applied atomically."""

    steps: tuple[Append | Get, ...]


class Snapshot(msgspec.Struct, frozen=True, array_like=True, tag="snapshot"):
    """An atomic read of all accounts. `amounts` is the result."""

    amounts: dict[str, int] = {}


Action = Read | Write | Delete | CompareAndSet | Transaction | Snapshot


class Outcome(StrEnum):
    """Whether an operation took effect, as far as its client knows."""

    OK = "ok"
    FAIL = "fail"
    UNKNOWN = "unknown"


class Operation(msgspec.Struct, frozen=True, array_like=True):
    """One operation of a history. For an unknown outcome, `end_ns` is when the client gave up, and is ignored."""

    process: int
    begin_ns: int
    end_ns: int
    outcome: Outcome
    action: Action

    def __str__(self) -> str:
        return msgspec.json.encode(self).decode()


History = tuple[Operation, ...]
"""Operations sorted by their start time."""


def print_history(history: History) -> str:
    """Return one line of JSON per operation: [process, begin_ns, end_ns, outcome, [action, ...]]."""
    return "".join(f"{operation}\n" for operation in history)


def in_order(operations: Iterable[Operation]) -> History:
    return tuple(sorted(operations, key=lambda operation: operation.begin_ns))


def parse_history(text: str) -> History:
    """Parse the output of `print_history`. Lines may be in any order, and `#` starts a comment line.

    Raises `msgspec.ValidationError` or `msgspec.DecodeError` if a line is not an operation.
    """
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    return in_order(msgspec.json.decode(line, type=Operation) for line in lines)


class Recorder:
    """Records the history of one test from the calls of its clients.

    >>> with recorder.begin(3, Read("x")) as pending:
    ...     pending.ok(Read("x", await client.get("x")))

    Leaving the block without `ok` or `fail`, including by exception or cancellation, records an unknown outcome.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        """`clock` returns the time in seconds, like `trio.current_time`."""
        self._clock = clock
        self._last_ns = 0
        self._ended: list[Operation] = []
        self._open: dict[PendingOperation, None] = {}

    def begin(self, process: int, action: Action) -> PendingOperation:
        """Start an operation. Call this just before sending the request, with at most one in flight per client."""
        pending = PendingOperation(self, process, self._next_time_ns(), action)
        self._open[pending] = None
        return pending

    def history(self) -> History:
        """Return all operations so far. Those still in flight have an unknown outcome."""
        now = self._next_time_ns()
        return in_order([*self._ended, *(pending.operation(now, Outcome.UNKNOWN) for pending in self._open)])

    def _end(self, pending: PendingOperation, outcome: Outcome) -> None:
        del self._open[pending]
        self._ended.append(pending.operation(self._next_time_ns(), outcome))

    def _next_time_ns(self) -> int:
        self._last_ns = max(round(self._clock() * 1e9), self._last_ns + 1)
        return self._last_ns


class PendingOperation:
    """An operation in flight. Completing it a second time raises `KeyError`."""

    def __init__(self, recorder: Recorder, process: int, begin_ns: int, action: Action) -> None:
        self._recorder, self._process, self._begin_ns, self._action = recorder, process, begin_ns, action
        self._has_ended = False

    def ok(self, action: Action | None = None) -> None:
        """Record success. For an action with a result, such as a read, pass the action with the result filled in."""
        self._action = action or self._action
        self._end(Outcome.OK)

    def fail(self) -> None:
        """Record that the operation did not take effect and never will."""
        self._end(Outcome.FAIL)

    def unknown(self) -> None:
        """Record that there was no response, or that the response left the outcome open."""
        self._end(Outcome.UNKNOWN)

    def operation(self, end_ns: int, outcome: Outcome) -> Operation:
        return Operation(self._process, self._begin_ns, end_ns, outcome, self._action)

    def _end(self, outcome: Outcome) -> None:
        self._recorder._end(self, outcome)
        self._has_ended = True

    def __enter__(self) -> PendingOperation:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._has_ended:
            self.unknown()
