"""Tests of the client library's circuit breaker, load balancers and health checks."""

import inspect
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import anyio
import pytest
from hypothesis import given
from hypothesis import strategies as st

import peernode
from peernode import CircuitBreaker, CircuitOpen, HealthCheck, LeastInFlight, NoNode, RoundRobin, Weighted
from peernode.resilience.circuit import CircuitStateMachine

from ...e2e.harness.network_namespaces import hosts
from ...waiting import DEADLINE_S, wait_until

# Circuit breakers


class ManualClock:
    """A fake clock that advances only when a test sets `now_s`."""

    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


class FakeService:
    """A fake service that counts its calls, and raises `failure` if that is set."""

    def __init__(self) -> None:
        self.calls = 0
        self.failure: BaseException | None = None

    def __call__(self) -> str:
        self.calls += 1
        if self.failure is not None:
            raise self.failure
        return "answer"

    async def call_async(self) -> str:
        await anyio.lowlevel.checkpoint()
        return self()


def fail(breaker: CircuitBreaker, times: int, failure: Exception | None = None) -> None:
    service = FakeService()
    service.failure = failure or OSError("down")
    for _ in range(times):
        with pytest.raises(type(service.failure)):
            breaker.call(service)


def test_five_consecutive_failures_open_the_circuit() -> None:
    """Five consecutive failures open the circuit, which then rejects calls. A success resets the count."""
    breaker, service = CircuitBreaker(clock=ManualClock()), FakeService()
    fail(breaker, 4)
    assert (breaker.call(service), breaker.state) == ("answer", "closed")
    fail(breaker, 5)
    with pytest.raises(CircuitOpen, match=r"rejects calls for another 60\.0 s") as refused:
        breaker.call(service)
    assert (breaker.state, service.calls, refused.value.code) == ("open", 1, "unavailable")


@pytest.mark.parametrize(("failure", "state"), [(None, "closed"), (OSError("still down"), "open")])
def test_half_open_circuit_admits_one_trial_call(failure: Exception | None, state: str) -> None:
    """One trial call decides whether a half-open circuit closes or reopens. Concurrent calls are rejected."""
    clock = ManualClock()
    breaker = CircuitBreaker(failures=1, timeout_s=10, clock=clock)
    fail(breaker, 1)
    clock.now_s = 10
    assert breaker.state == "half_open"
    try:
        with breaker:
            with pytest.raises(CircuitOpen, match="while a trial call is in progress"), breaker:
                pytest.fail("two at once")
            if failure is not None:
                raise failure
    except OSError as raised:
        assert raised is failure
    assert breaker.state == state


def test_only_failures_of_the_service_count() -> None:
    """Exceptions that do not match `counts`, such as a rejected request, do not open the circuit."""
    breaker = CircuitBreaker(failures=2, counts=OSError)
    fail(breaker, 5, ValueError("no such page"))
    assert breaker.state == "closed"


@pytest.mark.anyio
async def test_async_functions_are_guarded() -> None:
    """The breaker records the outcome of awaiting a decorated coroutine. Cancellation is not an outcome."""
    clock, service = ManualClock(), FakeService()
    breaker = CircuitBreaker(failures=2, timeout_s=10, clock=clock)
    guarded = breaker(service.call_async)
    assert await guarded() == "answer"
    service.failure = TimeoutError()
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await guarded()
    with pytest.raises(CircuitOpen):
        await guarded()
    clock.now_s = 10
    with anyio.CancelScope() as scope:
        async with breaker:
            scope.cancel()
            await anyio.sleep_forever()
    service.failure = None
    assert (await guarded(), breaker.state, service.calls) == ("answer", "closed", 4)


@pytest.mark.anyio
async def test_tasks_share_a_breaker() -> None:
    """When tasks have overlapping `async with` blocks on one breaker, each outcome is recorded separately."""
    breaker = CircuitBreaker(failures=3)

    async def call(ends: anyio.Event, failure: Exception | None) -> None:
        with suppress(OSError):
            async with breaker:
                await ends.wait()
                if failure is not None:
                    raise failure

    ends = [anyio.Event() for _ in range(4)]
    async with anyio.create_task_group() as tasks:
        for index, end in enumerate(ends):
            tasks.start_soon(call, end, OSError() if index else None)
        await anyio.wait_all_tasks_blocked()
        for end in ends:
            end.set()
            await anyio.wait_all_tasks_blocked()
    assert breaker.state == "open"


def test_threads_share_a_breaker() -> None:
    """A half-open circuit admits exactly one of several concurrent threads."""
    clock, began, may_end = ManualClock(), threading.Event(), threading.Event()
    breaker = CircuitBreaker(failures=1, timeout_s=1, clock=clock)
    fail(breaker, 1)
    clock.now_s = 1

    def call(_: int) -> bool:
        try:
            with breaker:
                began.set()
                return may_end.wait(DEADLINE_S)
        except CircuitOpen:
            return False

    with ThreadPoolExecutor(8) as threads:
        calls = [threads.submit(call, number) for number in range(8)]
        assert began.wait(DEADLINE_S)
        wait_until(lambda: sum(it.done() for it in calls) == 7)
        may_end.set()
    assert sorted(it.result() for it in calls) == [False] * 7 + [True]


def dependency(breaker: CircuitBreaker) -> Iterator[None]:
    with breaker:
        yield


def stacked(breaker: CircuitBreaker) -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(breaker)
        yield


@pytest.mark.parametrize("kind", [dependency, stacked])
def test_a_block_may_end_in_another_context(kind: Callable[[CircuitBreaker], Iterator[None]]) -> None:
    """A breaker's `with` block, even a trial call, may exit in another thread and `contextvars` context.

    FastAPI runs synchronous dependencies this way.
    """
    clock = ManualClock()
    breaker = CircuitBreaker(failures=1, timeout_s=1, clock=clock)
    fail(breaker, 1)
    clock.now_s = 1
    steps = kind(breaker)
    copy_context().run(next, steps)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(copy_context().run, next, steps, None).result()
    assert breaker.state == "closed"


def test_blocks_of_generators_end_in_any_order() -> None:
    """A `with` block that began before the circuit opened is not mistaken for the trial call when it exits."""
    clock = ManualClock()
    breaker = CircuitBreaker(failures=1, timeout_s=1, clock=clock)
    next(early := dependency(breaker))
    fail(breaker, 1)
    clock.now_s = 1
    next(trial := dependency(breaker))
    next(early, None)
    assert breaker.state == "half_open"
    next(trial, None)
    assert breaker.state == "closed"


def test_unfinished_trial_call_times_out() -> None:
    """A trial call that never finishes is abandoned after the timeout, so it cannot block calls forever."""
    clock = ManualClock()
    breaker = CircuitBreaker(failures=1, timeout_s=30, clock=clock)
    fail(breaker, 1)
    clock.now_s = 30
    breaker.__enter__()
    clock.now_s = 59
    with pytest.raises(CircuitOpen):
        breaker.call(FakeService())
    clock.now_s = 60
    assert (breaker.call(FakeService()), breaker.state) == ("answer", "closed")


def rows() -> Iterator[int]:
    yield 1
    raise OSError


async def async_rows() -> AsyncIterator[int]:
    yield 1
    raise OSError


async def fail_async() -> None:
    raise OSError


class FailingAsyncCallable:
    async def __call__(self) -> None:
        raise OSError


async def fail_in_task_group() -> None:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(fail_async)


@pytest.mark.anyio
@pytest.mark.parametrize("way", ["decorated", "called"])
@pytest.mark.parametrize(
    "function",
    [rows, async_rows, FailingAsyncCallable(), lambda: fail_async(), partial(fail_async), fail_in_task_group],
)
async def test_deferred_and_grouped_exceptions_count_as_failures(
    function: Callable[[], Any], way: str
) -> None:
    """The breaker counts exceptions from returned generators and awaitables, and in exception groups."""
    breaker = CircuitBreaker(failures=2, counts=OSError)
    for _ in range(2):
        with pytest.raises((OSError, ExceptionGroup)):
            result = breaker(function)() if way == "decorated" else breaker.call(function)
            if inspect.isasyncgen(result):
                [it async for it in result]
            await result if inspect.isawaitable(result) else list(result)
    assert breaker.state == "open"


@pytest.mark.anyio
async def test_decorator_preserves_the_function_kind() -> None:
    """A decorated generator or coroutine function keeps its kind, and receives exceptions thrown into it.

    Frameworks rely on both properties.
    """
    breaker, caught = CircuitBreaker(), []

    @asynccontextmanager
    @breaker
    async def session() -> AsyncIterator[None]:
        try:
            yield
        except KeyError as error:
            caught.append(error)

    async with session():
        raise KeyError
    assert len(caught) == 1
    assert inspect.isgeneratorfunction(breaker(rows))
    assert inspect.isasyncgenfunction(breaker(async_rows))
    assert inspect.iscoroutinefunction(breaker(FailingAsyncCallable()))


STEPS = st.lists(
    st.tuples(st.sampled_from(["begin", "good", "bad", "cancelled", "wait"]), st.integers(0, 5)), max_size=60
)


@given(STEPS, st.integers(1, 3))
def test_circuit_matches_reference_model(steps: list[tuple[str, int]], failures: int) -> None:
    """With any overlap of calls, consecutive failures open the circuit, and only one trial runs at a time."""
    circuit, now_s = CircuitStateMachine(failures, 10), 0.0
    in_flight: list[tuple[int, int]] = []
    streak, change = 0, 0  # consecutive failures, and the number of state changes
    opened_s: float | None = None
    tried_s: float | None = None
    for step, number in steps:
        trying = tried_s is not None and now_s < tried_s + 10
        if step == "wait":
            now_s += 3 * number
        elif step == "begin":
            is_allowed = opened_s is None or (now_s >= opened_s + 10 and not trying)
            era = circuit.admit(now_s)
            assert (era is not None) == is_allowed
            if era is not None:
                in_flight.append((era, change))
                tried_s = None if opened_s is None else now_s
        elif in_flight:
            era, since = in_flight.pop(number % len(in_flight))
            match step:
                case "good":
                    circuit.record_success(era)
                case "bad":
                    circuit.record_failure(era, now_s)
                case _:
                    circuit.record_cancellation(era)
            tried_s = None if since == change else tried_s
            if since == change and step == "good":
                streak, change, opened_s = 0, change + (opened_s is not None), None
            elif since == change and step == "bad":
                streak += 1
                if opened_s is not None or streak == failures:
                    streak, change, opened_s = 0, change + 1, now_s
        is_open = opened_s is not None and now_s < opened_s + 10
        assert circuit.state(now_s) == ("closed" if opened_s is None else "open" if is_open else "half_open")


# Balancers


def test_round_robin_cycles_through_nodes() -> None:
    """`RoundRobin` cycles through its nodes, and honors added, removed and skipped nodes."""
    nodes = RoundRobin(["a", "b", "c"])
    assert [nodes.next() for _ in range(4)] == ["a", "b", "c", "a"]
    nodes.remove("b")
    nodes.add("d")
    assert Counter(nodes.next() for _ in range(9)) == {"a": 3, "c": 3, "d": 3}
    assert {nodes.next(skip={"a", "c"}) for _ in range(3)} == {"d"}


def test_nodes_are_chosen_in_proportion_to_weight() -> None:
    """`Weighted` chooses nodes in exact proportion to their weights, and interleaves them evenly."""
    nodes = Weighted({"a": 5, "b": 1, "c": 1})
    assert "".join(nodes.next() for _ in range(7)) == "aabacaa"
    assert Counter(nodes.next() for _ in range(7000)) == {"a": 5000, "b": 1000, "c": 1000}
    nodes.add("a", 0)
    assert Counter(nodes.next() for _ in range(10)) == {"b": 5, "c": 5}


@pytest.mark.anyio
async def test_least_busy_node_is_chosen() -> None:
    """`LeastInFlight` balances open `use` blocks by weight. A block that raises is no longer in flight."""
    nodes = LeastInFlight({"small": 1, "large": 2})
    with nodes.use() as first, nodes.use() as second, nodes.use() as third:
        assert sorted((first, second, third)) == ["large", "large", "small"]
    with pytest.raises(OSError):
        async with nodes.use(skip=["large"]):
            raise OSError
    with nodes.use(skip=["large"]), nodes.use() as other:
        assert other == "large"


@pytest.mark.parametrize("kind", [RoundRobin, Weighted, LeastInFlight])
def test_balancer_without_candidates_raises_no_node(kind: Callable[[list[str]], RoundRobin[str]]) -> None:
    """A balancer with no eligible node raises `NoNode` instead of waiting."""
    with pytest.raises(NoNode, match="no node is available") as refused:
        kind(["a"]).next(skip=["a"])
    assert (refused.value.hint, isinstance(refused.value, peernode.PeernodeError)) == ("known: a", True)


def test_threads_share_a_balancer() -> None:
    """A weighted balancer keeps exact proportions when several threads use it at once."""
    nodes = Weighted({"a": 3, "b": 1})
    with ThreadPoolExecutor(8) as threads:
        chosen = Counter(threads.map(lambda _: nodes.next(), range(4000)))
    assert chosen == {"a": 3000, "b": 1000}


# Health checks


class HealthHandler(BaseHTTPRequestHandler):
    """An HTTP handler that responds with 200 or 503 by path. `/silent` stalls within the status line."""

    def do_GET(self) -> None:
        if self.path == "/silent":
            self.wfile.write(b"HTTP/1.1 ")
            self.server.may_end.wait(DEADLINE_S)  # type: ignore[attr-defined]
            return
        if self.path.startswith("/hints"):
            self.wfile.write(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n")
        self.send_response(200 if self.path in ("/ok?deep", "/hints/ok", "/gr%C3%BCn") else 503)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def http_server() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), HealthHandler) as server:
        server.may_end = threading.Event()  # type: ignore[attr-defined]
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.may_end.set()  # type: ignore[attr-defined]
            server.shutdown()
            thread.join()


def test_health_depends_on_status_and_latency() -> None:
    """Latency determines the health state. An error status, a stalled response or a closed port is `down`."""
    forever_s = 1e9
    with http_server() as address:
        check = HealthCheck(f"http://{address}/ok?deep", healthy_s=forever_s)
        assert (check.state, check(), check.state) == ("unknown", "healthy", "healthy")
        assert HealthCheck(f"http://{address}/ok?deep", healthy_s=0, degraded_s=forever_s)() == "degraded"
        assert HealthCheck(f"http://{address}/ok?deep", healthy_s=0, degraded_s=0)() == "down"
        assert HealthCheck(f"http://{address}/broken", healthy_s=forever_s)() == "down"
        assert HealthCheck(f"http://{address}/silent", healthy_s=forever_s, timeout_s=0.05)() == "down"
        assert HealthCheck(f"tcp://{address}", healthy_s=forever_s)() == "healthy"
        for path, health in {"hints/ok": "healthy", "hints/broken": "down", "grün": "healthy"}.items():
            assert (
                HealthCheck(f"http://{address}/{path}", healthy_s=forever_s, degraded_s=forever_s)() == health
            )
    assert HealthCheck(f"tcp://{address}", healthy_s=forever_s)() == "down"


@pytest.mark.slow
def test_ipv6_url_uses_the_default_port() -> None:
    """An IPv6 URL without a port is checked on port 80, which is free in the test's network namespace."""
    program = """if True:
        import http.server, socket, threading, peernode
        http.server.HTTPServer.address_family = socket.AF_INET6
        server = http.server.HTTPServer(("::1", 80), http.server.SimpleHTTPRequestHandler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        print(peernode.HealthCheck("http://[::1]/", healthy_s=1e9, degraded_s=1e9)())
    """
    with hosts(1) as (host,):
        assert subprocess.check_output([*host.prefix, sys.executable, "-P", "-c", program]) == b"healthy\n"


def test_the_threads_of_a_check_do_not_pile_up() -> None:
    """Re-entering a `HealthCheck` block while a probe is pending does not accumulate threads."""
    with http_server() as address:
        check, before = HealthCheck(f"http://{address}/silent", timeout_s=30), len(sys._current_frames())
        for _ in range(30):
            with check, check:
                assert check.state == "unknown"
        # One probing thread and one server thread.
        wait_until(lambda: len(sys._current_frames()) <= before + 2)


def test_health_check_polls_in_the_background() -> None:
    """A background health check detects both that a service starts and that it stops."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        with HealthCheck(address, every_s=0.01, healthy_s=1e9) as check:
            wait_until(lambda: check.state == "down")
            listener.listen(100)
            wait_until(lambda: check.state == "healthy")
            listener.close()
            wait_until(lambda: check.state == "down")


@pytest.mark.parametrize("url", ["h1:80", "ftp://h1", "http://", "tcp://h1"])
def test_unsupported_health_check_url_is_rejected(url: str) -> None:
    """`HealthCheck` rejects an unsupported URL in its constructor, before the first probe."""
    with pytest.raises(ValueError, match="cannot be checked; write http"):
        HealthCheck(url)
