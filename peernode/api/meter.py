"""Counts and times what happens in a node, for /metrics. Without that face there is no meter, and no cost."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from time import perf_counter
from typing import Any

from peernode.protocol.effects import Entry, Stage
from peernode.protocol.errors import Refused

from ..engine.runtime import Runtime
from .params import Answer

BOUNDS_S = (0.0001, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
OK = "ok"


class Durations:
    """How many were up to each bound and above the one before, and how many above all."""

    def __init__(self) -> None:
        self.counts, self.sum_s = [0] * (len(BOUNDS_S) + 1), 0.0

    def add(self, took_s: float) -> None:
        self.counts[bisect_left(BOUNDS_S, took_s)] += 1
        self.sum_s += took_s


class Meter:
    """All since the start of the daemon."""

    def __init__(self, runtime: Runtime) -> None:
        self.requests: Counter[tuple[str, ...]] = Counter()
        """By method, and by the code of the error or `ok`."""
        self.durations: defaultdict[str, Durations] = defaultdict(Durations)
        self.commits = Durations()
        self.member_changes: Counter[str] = Counter()
        self.entries = 0
        """That were stored, whoever wrote them."""
        self._disk = runtime.disk
        runtime.on_stored.append(self._stored)
        runtime.on_member_changed.append(lambda change: self.member_changes.update([change.state]))

    def timed(self, method: str, answer: Answer[Any]) -> Answer[Any]:
        """The same way to answer a call that begins now."""
        began_s = perf_counter()

        def noted(outcome: object) -> object:
            self.requests[method, outcome.code if isinstance(outcome, Refused) else OK] += 1
            self.durations[method].add(perf_counter() - began_s)
            return outcome

        return lambda outcome: answer((lambda: noted(outcome())) if callable(outcome) else noted(outcome))

    def answered_at_once(self, method: str) -> None:
        """With an answer that was ready, which takes less than a look at the clock is worth."""
        self.requests[method, OK] += 1
        self.durations[method].counts[0] += 1

    def _stored(self, stages: tuple[Stage, ...]) -> None:
        self.commits.add(self._disk.last_sync_s)
        self.entries += sum(type(row) is Entry for stage in stages for row in stage.rows)
