"""Counters and latency histograms for the `/metrics` endpoint.

`NodeMetrics` is created only if the HTTP frontend is enabled, so other nodes pay nothing for it.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from time import perf_counter
from typing import Any

from peernode.protocol.core.effects import MemberChanged, Stage
from peernode.protocol.errors import RequestError

from ..runtime.runtime import Runtime
from .rpc_types import Responder

BUCKET_BOUNDS_S = (0.0001, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
OK = "ok"


class DurationHistogram:
    """A latency histogram with one non-cumulative count per `BUCKET_BOUNDS_S` bound, plus an overflow count."""

    def __init__(self) -> None:
        self.counts, self.sum_s = [0] * (len(BUCKET_BOUNDS_S) + 1), 0.0

    def add(self, duration_s: float) -> None:
        self.counts[bisect_left(BUCKET_BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s


class RedisCounts:
    """Statistics of the Redis frontend since startup, or since a client last reset them."""

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.failed_calls: Counter[str] = Counter()
        """The number of calls of each Redis command that returned an error. `calls` counts all calls."""
        self.hits = self.misses = 0
        """The numbers of keys that read-only Redis commands found (`hits`) and did not find (`misses`)."""
        self.expired_before = 0
        """The node's count of expired keys at the time when these statistics were last reset."""


class NodeMetrics:
    """Request, disk commit and membership metrics, accumulated since the daemon started."""

    def __init__(self, runtime: Runtime) -> None:
        self.requests: defaultdict[tuple[str, ...], int] = defaultdict(int)
        """Request counts, keyed by (method name, error code or `ok`)."""
        self.cached_calls: defaultdict[str, int] = defaultdict(int)
        """Calls served from the response cache since the last `flush_cached_calls`, by method.

        They are counted separately so that the fast path pays for only one increment.
        """
        self.durations: defaultdict[str, DurationHistogram] = defaultdict(DurationHistogram)
        self.commits = DurationHistogram()
        self.member_changes: Counter[str] = Counter()
        self._disk = runtime.disk.health
        runtime.disk.on_durable.append(self._on_durable)
        runtime.subscribe(MemberChanged, lambda change: self.member_changes.update([change.state]))

    def timed(self, method: str, respond: Responder[Any]) -> Responder[Any]:
        """Wrap a response callback so that it records the call's result code and its latency from now."""
        started_s = perf_counter()

        def record(outcome: object) -> object:
            self.requests[method, outcome.code if isinstance(outcome, RequestError) else OK] += 1
            self.durations[method].add(perf_counter() - started_s)
            return outcome

        return lambda outcome: respond((lambda: record(outcome())) if callable(outcome) else record(outcome))

    def flush_cached_calls(self) -> None:
        """Move the counts in `cached_calls` into the request counters and latency histograms."""
        while self.cached_calls:
            method, calls = self.cached_calls.popitem()
            self.record_immediate(method, OK, calls)

    def record_immediate(self, method: str, code: str, calls: int = 1) -> None:
        """Record calls that completed without waiting. They are not worth timing, and go in the lowest bucket."""
        self.requests[method, code] += calls
        self.durations[method].counts[0] += calls

    def _on_durable(self, stages: tuple[Stage, ...]) -> None:
        self.commits.add(self._disk.last_sync_s)
