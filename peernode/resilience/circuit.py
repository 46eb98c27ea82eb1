"""A circuit breaker: after repeated failures of a service, calls fail fast so that it can recover.

The circuit is *closed* while calls succeed. After a number of consecutive failures it is *open*, and all calls are
rejected. After a timeout it is *half open*, and admits one trial call at a time. A successful trial closes the
circuit, and a failed one opens it again.

A call's outcome counts only in the state in which the call was admitted, because a slow call from before the
failures reveals nothing about the service now. A cancelled call counts as neither success nor failure. A trial that
never reports its outcome, because a signal interrupted the exit of its block, is abandoned after a timeout.
"""

import functools
import inspect
import sys
import time
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from contextlib import aclosing
from contextvars import ContextVar
from types import FrameType, TracebackType
from typing import Any, Literal, Self

from ..client.calls.requests import Duration, seconds
from ..client.errors import PeernodeError
from ..client.transport.fork_safety import PerProcess
from ..system.signal_safe_lock import SignalSafeLock

CircuitState = Literal["closed", "open", "half_open"]

TRIAL_S_MIN = 10.0
"""The minimum time before an unfinished trial call is abandoned. The breaker's `timeout_s` applies if longer."""


class CircuitOpen(PeernodeError):
    """The circuit breaker rejected the call without making it, because the service has failed repeatedly."""

    code = "unavailable"


class CircuitStateMachine:
    """The state of a circuit breaker, without locking. `now_s` may come from any monotonic clock.

    `admit` returns a generation number, which the caller passes back with the call's outcome.
    """

    def __init__(self, failures: int, timeout_s: float) -> None:
        self._failures_max, self._timeout_s = failures, timeout_s
        self._generation = self._failures = 0
        """The generation increases whenever the circuit opens or closes.

        Outcomes of older generations are ignored.
        """
        self._open_until_s: float | None = None
        """The time at which the open circuit becomes half open, or None if it is closed."""
        self._trial_until_s: float | None = None
        """The time at which the current trial call is abandoned, or None if there is no trial."""

    def state(self, now_s: float) -> CircuitState:
        if (until_s := self._open_until_s) is None:
            return "closed"
        return "open" if now_s < until_s else "half_open"

    def admit(self, now_s: float) -> int | None:
        """Admit a call and return the current generation, or return None if the call must be rejected."""
        state, trial_until_s = self.state(now_s), self._trial_until_s
        if state == "open" or (trial_until_s is not None and now_s < trial_until_s):
            return None
        if state == "half_open":
            self._trial_until_s = now_s + max(self._timeout_s, TRIAL_S_MIN)
        return self._generation

    def remaining_open_s(self, now_s: float) -> float:
        """Return the seconds until the open circuit becomes half open, or 0 if it is not open."""
        return 0.0 if self._open_until_s is None else max(0.0, self._open_until_s - now_s)

    def record_success(self, generation: int) -> None:
        if generation == self._generation:
            self._failures = 0
            if self._open_until_s is not None:
                self._transition(None)

    def record_failure(self, generation: int, now_s: float) -> None:
        if generation == self._generation:
            self._failures += 1
            if self._open_until_s is not None or self._failures >= self._failures_max:
                self._transition(now_s + self._timeout_s)

    def record_cancellation(self, generation: int) -> None:
        """Record that a call ended without an outcome. If it was the trial call, another trial may start."""
        if generation == self._generation:
            self.forget_trial()

    def forget_trial(self) -> None:
        self._trial_until_s = None

    def _transition(self, until_s: float | None) -> None:
        self._generation += 1
        self._open_until_s = until_s
        self._failures = 0
        self._trial_until_s = None


class GuardedBlock:
    """A `with` block that the breaker admitted: the circuit's generation then, and the block's stack frame."""

    def __init__(self, generation: int, frame: FrameType | None) -> None:
        self.generation, self.frame = generation, frame


ENTERED: ContextVar[tuple[GuardedBlock, ...]] = ContextVar("peernode_circuits", default=())
"""The circuit breaker blocks that this thread or task has entered, innermost last."""


class OpenBlocks:
    """Matches each `__exit__` of a breaker to one of its open `with` blocks, which Python does not identify.

    The match is usually the innermost block of the same stack frame. That works even for a generator that resumes
    in another thread or context, as FastAPI dependencies do. An `ExitStack` exits from another frame, but usually
    in the same `contextvars` context. Each process has its own instance.
    """

    def __init__(self) -> None:
        self.lock = SignalSafeLock()
        self._open: dict[FrameType | None, list[GuardedBlock]] = {}

    def enter(self, generation: int, frame: FrameType) -> None:
        block = GuardedBlock(generation, frame)
        ENTERED.set((*(block for block in ENTERED.get() if block.frame is not None), block))
        self._open.setdefault(frame, []).append(block)

    def leave(self, frame: FrameType) -> int | None:
        """Remove the block that is exiting, and return its generation, or None if it was entered before a fork."""
        blocks = self._open.get(frame) or [
            block for block in ENTERED.get() if block in self._open.get(block.frame, ())
        ]
        blocks = blocks or next(iter(self._open.values()), [])
        if not blocks:
            return None
        block = blocks[-1]
        if still_open := [
            guarded_block for guarded_block in self._open.pop(block.frame) if guarded_block is not block
        ]:
            self._open[block.frame] = still_open
        block.frame = None
        return block.generation


class CircuitBreaker:
    """Rejects calls to a service that keeps failing. Threads, asyncio tasks and trio tasks may share it.

        breaker = peernode.CircuitBreaker(failures=5, timeout_s=60)
        with breaker:  # or `async with`
            response = call_service()

    It also works as a decorator. Async functions and generators are guarded until they finish. While the circuit is
    open, guarded code is not run, and `CircuitOpen` is raised. After a fork, each process has its own state.

    `failures` consecutive failures open the circuit for `timeout_s` seconds. `counts` gives the exception types
    that are failures, even inside an exception group. Other exceptions count as successes. Put a call's timeout
    inside the block, because cancellation from outside counts as neither.
    """

    def __init__(
        self,
        failures: int = 5,
        timeout_s: Duration = 60.0,
        *,
        counts: type[Exception] | tuple[type[Exception], ...] = Exception,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        timeout_s = seconds(timeout_s)
        if failures < 1 or timeout_s <= 0:
            raise ValueError("a circuit breaker needs `failures` of 1 or more, and `timeout_s` above 0")
        self._circuit = CircuitStateMachine(failures, timeout_s)
        self._failure_types = counts
        self._clock = clock
        self._blocks = PerProcess(self._init_process)

    @property
    def state(self) -> CircuitState:
        with self._blocks().lock:
            return self._circuit.state(self._clock())

    def call[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call `function` and record its outcome, or raise `CircuitOpen` if the circuit is open.

        If the function returns a coroutine or a generator, the outcome of running that is recorded instead.
        """
        generation = self._admit()
        try:
            result = function(*args, **kwargs)
        except BaseException as error:
            self._record_outcome(generation, error)
            raise
        guard = next((guard for is_result, _, guard in LAZY_CALL_KINDS if is_result(result)), None)
        if guard is None:
            self._record_outcome(generation, None)
            return result
        self._circuit.record_cancellation(generation)  # the outcome is not known yet
        guarded_result: R = guard(self, lambda: result)()
        return guarded_result

    def __call__[**P, R](self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function or callable object, so that the breaker guards each call.

        The wrapper is of the same kind (plain, coroutine or generator function), because frameworks inspect that.
        """
        for _, is_function, guard in LAZY_CALL_KINDS:
            if is_function(function) or is_function(type(function).__call__):
                return functools.wraps(function)(guard(self, function))

        @functools.wraps(function)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> R:
            return self.call(function, *args, **kwargs)

        return guarded

    def __enter__(self) -> Self:
        self._enter(sys._getframe(1))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave(sys._getframe(1), error)

    async def __aenter__(self) -> Self:
        self._enter(sys._getframe(1))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave(sys._getframe(1), error)

    def _init_process(self) -> OpenBlocks:
        self._circuit.forget_trial()
        return OpenBlocks()

    def _enter(self, frame: FrameType) -> None:
        blocks = self._blocks()
        with blocks.lock:
            blocks.enter(self._admit(), frame)

    def _leave(self, frame: FrameType, error: BaseException | None) -> None:
        blocks = self._blocks()
        with blocks.lock:
            if (generation := blocks.leave(frame)) is not None:
                self._record_outcome(generation, error)

    def _admit(self) -> int:
        with self._blocks().lock:
            now_s = self._clock()
            generation, remaining_s = self._circuit.admit(now_s), self._circuit.remaining_open_s(now_s)
        if generation is None:
            when = f"for another {remaining_s:.1f} s" if remaining_s else "while a trial call is in progress"
            raise CircuitOpen(
                f"the service has failed too often; the circuit breaker rejects calls {when}", retryable=True
            )
        return generation

    def _record_outcome(self, generation: int, error: BaseException | None) -> None:
        errors = [] if error is None else list(walk_exceptions(error))
        with self._blocks().lock:
            if any(isinstance(cause, self._failure_types) for cause in errors):
                self._circuit.record_failure(generation, self._clock())
            elif all(isinstance(cause, Exception) for cause in errors):
                self._circuit.record_success(generation)
            else:
                self._circuit.record_cancellation(generation)


def walk_exceptions(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and, if it is an exception group, all exceptions nested in it."""
    yield error
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from walk_exceptions(inner)


def guard_coroutine(breaker: CircuitBreaker, function: Callable[..., Any]) -> Callable[..., Any]:
    async def guarded(*args: Any, **kwargs: Any) -> Any:
        with breaker:
            return await function(*args, **kwargs)

    return guarded


def guard_generator(breaker: CircuitBreaker, function: Callable[..., Any]) -> Callable[..., Any]:
    def guarded(*args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
        with breaker:
            return (yield from function(*args, **kwargs))

    return guarded


def guard_async_generator(breaker: CircuitBreaker, function: Callable[..., Any]) -> Callable[..., Any]:
    async def guarded(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
        """Delegate to the wrapped async generator, emulating `yield from`, which async generators lack."""
        async with breaker, aclosing(function(*args, **kwargs)) as inner:
            step, argument = inner.asend, None
            while True:
                try:
                    item = await step(argument)
                except StopAsyncIteration:
                    return
                try:
                    step, argument = inner.asend, (yield item)
                except GeneratorExit:
                    raise
                except BaseException as error:  # noqa: BLE001  (it is raised in there)
                    step, argument = inner.athrow, error

    return guarded


Predicate = Callable[[Any], bool]
Guard = Callable[[CircuitBreaker, Callable[..., Any]], Callable[..., Any]]
LAZY_CALL_KINDS: tuple[tuple[Predicate, Predicate, Guard], ...] = (
    (inspect.iscoroutine, inspect.iscoroutinefunction, guard_coroutine),
    (inspect.isgenerator, inspect.isgeneratorfunction, guard_generator),
    (inspect.isasyncgen, inspect.isasyncgenfunction, guard_async_generator),
)
"""The kinds of function whose work runs after the call returns, as (result test, function test, wrapper)."""
