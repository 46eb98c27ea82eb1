"""Decides which messages `members watch --problems` sends, and repeats those that could not be delivered."""

import re
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any

from ..client.errors import NoDaemon, PeernodeError, TimedOut
from ..system.service_manager import Stage, report_stage
from ..text.leaves import CALM_MAX_S, Leaf, MemberProblems
from .global_options import Context
from .leaf_list import Patience, all_leaves, member_problems

POLL_SHARE = 0.02
"""The largest fraction of the time for which `members watch` keeps the daemon busy with listing leaves."""
POLL_PAUSE_MAX_S = 30.0
CAUSES_REMEMBERED = 64
"""How many reported problems are remembered for each site, so that they are not reported a second time."""
COMMAND_MAX_S = 120.0
"""How long the user's alert command may run. The alerts of other sites wait for it."""
RETRY_MAX_S = 900.0
"""The longest pause before the alert command runs again after a failure. The pauses double up to it."""


@dataclass
class Alert:
    """The state of a site whose problems have been reported, and which has not recovered yet.

    `failing_s` is the last time at which a poll found that its problems had lasted longer than the alert threshold,
    or found the site absent.
    """

    name: str
    failing_s: float
    reported: deque[str] = field(default_factory=lambda: deque(maxlen=CAUSES_REMEMBERED))
    unreported_s: dict[str, float] = field(default_factory=dict)
    """Since when each of the site's problems that has not been reported yet has been present."""

    def take_news(self, problems: list[str], now_s: float, lasting_s: float) -> list[str]:
        """Return a site's unreported problems once one has lasted for `lasting_s`, and mark them as reported.

        Problems whose texts differ only in numbers count as the same.
        """
        causes = {re.sub(r"\d+", "#", problem): problem for problem in problems}
        self.unreported_s = {
            cause: self.unreported_s.get(cause, now_s) for cause in causes if cause not in self.reported
        }
        if all(now_s < since_s + lasting_s for since_s in self.unreported_s.values()):
            return []
        self.reported += self.unreported_s
        return [causes[cause] for cause in self.unreported_s]


class SiteAlerts:
    """Decides when to report that a site has had problems for too long, and when it has recovered."""

    def __init__(self, patience: Patience) -> None:
        self._patience, self._problem_ms = patience, patience.problem_ms
        self._calm_s = min(patience.problem_ms / 1000, CALM_MAX_S)
        self._alerts: dict[str, Alert] = {}
        self._recovered_s: dict[str, float] = {}
        """When each site's recovery was reported. No new alert follows until `problem_ms` has passed since then."""

    def changes(self, sites: Sequence[MemberProblems], now_s: float) -> Iterator[tuple[MemberProblems, str]]:
        """Yield (site, "problem" or "fine") for each change since the last call.

        A site that is failing is reported again when a further cause has lasted, which is then listed first.
        A new site inherits the alert of a vanished one with its name, as when a machine is replaced.
        """
        by_key = {member["id"] or member["name"]: member for member in sites}
        for key in [key for key in self._alerts if key not in by_key]:
            alert = self._alerts.pop(key)
            replacements = (
                key for key, site in by_key.items() if site["name"] == alert.name and key not in self._alerts
            )
            if replacement := next(replacements, None):
                self._alerts[replacement] = alert
        self._recovered_s = {key: at_s for key, at_s in self._recovered_s.items() if key in by_key}
        for key, site in by_key.items():
            is_failing, problems = self._patience.is_exceeded(site), site["site_problems"]
            if key not in self._alerts:
                if is_failing and 1000 * (now_s - self._recovered_s.get(key, -inf)) > self._problem_ms:
                    self._alerts[key] = Alert(site["name"], now_s)
                    self._alerts[key].take_news(problems, now_s, 0)
                    yield site, "problem"
            elif is_failing:
                self._alerts[key].failing_s = now_s
                if news := self._alerts[key].take_news(
                    problems, now_s, max(self._problem_ms / 1000, CALM_MAX_S)
                ):
                    yield {**site, "site_problems": [*dict.fromkeys(news + problems)]}, "problem"
            elif self._patience.is_absent(site):  # whether it has recovered shows only after its return
                self._alerts[key].failing_s = now_s
                self._alerts[key].unreported_s.clear()
            elif not problems and now_s >= self._alerts[key].failing_s + self._calm_s:
                del self._alerts[key]
                self._recovered_s[key] = now_s
                yield site, "fine"


@dataclass
class Message:
    """An alert that the user's command has not delivered yet, with the pause after its next failure."""

    change: dict[str, Any]
    pause_s: float
    due_s: float = -inf


class Outbox:
    """A retry queue that keeps each alert until `deliver` has returned True for it.

    Those of one site keep their order.
    """

    def __init__(self, deliver: Callable[[dict[str, Any]], bool], first_pause_s: float) -> None:
        self._deliver, self._first_pause_s = deliver, first_pause_s
        self._waiting: dict[str, list[Message]] = {}

    def add(self, change: dict[str, Any]) -> None:
        """Queue an alert for delivery.

        A "problem" alert replaces the site's undelivered "fine" alerts, and undelivered "problem" alerts with the
        same node id.
        """
        waiting = self._waiting.setdefault(change["name"], [])
        if change["state"] == "problem":
            waiting[:] = (
                message
                for message in waiting
                if message.change["state"] == "problem" and message.change["id"] != change["id"]
            )
        waiting.append(Message(change, self._first_pause_s))

    def flush(self, clock: Callable[[], float] = time.monotonic) -> None:
        """Try to deliver the alerts that are due, new ones first. Return early if the command is slow to fail."""
        began_s = clock()
        for name, waiting in sorted(self._waiting.items(), key=lambda waiting: waiting[1][0].due_s):
            while waiting and (message := waiting[0]).due_s <= began_s:
                if self._deliver(message.change):
                    del waiting[0]
                    continue
                message.due_s, message.pause_s = (
                    clock() + message.pause_s,
                    min(2 * message.pause_s, RETRY_MAX_S),
                )
                if clock() > began_s + POLL_PAUSE_MAX_S:
                    return
            if not waiting:
                del self._waiting[name]


def poll_sites(context: Context, interval_s: float, start_wait_s: float) -> Iterator[list[MemberProblems]]:
    """Yield the problems of all members and leaves repeatedly. A daemon that does not answer is listed as a problem.

    The other sites then keep a problem of no duration, so that they neither fail nor recover. A daemon that has not
    answered within `start_wait_s` of the start is listed under the name of its host. Raises PeernodeError if an
    error is permanent, and TimedOut when --timeout expires.
    """
    failed_s: float | None = None
    began_s = time.monotonic()
    try:
        context.connect_persistent(start_wait_s).close()
    except PeernodeError as error:
        if not isinstance(error, TimedOut) and time.monotonic() < began_s + start_wait_s:
            raise
        failed_s = began_s
    deadline_s = time.monotonic() + context.timeout_s if context.has_timeout else inf
    host: MemberProblems = {
        "name": socket.gethostname(),
        "id": "",
        "address": "",
        "last_seen_ms": None,
        "site_problems": [],
        "problem_ms": 0,
        "absence_ms": 0,
        "other_problem_ms": 0,
    }
    sites, has_answered = [host], False
    while (began_s := time.monotonic()) < deadline_s:
        listing_s = 0.0
        try:
            with context.connect() as node:
                members, listed_s = member_problems(node), time.monotonic()
                leaves = [
                    _as_member(leaf) for leaf in all_leaves(node, with_expected=True) if not leaf["replaced"]
                ]
            if not has_answered:
                report_stage(Stage.RUNNING)
                context.output.notice("watching; press Ctrl-C to stop")
            sites = [*members, host, *leaves]
            failed_s = None
            listing_s = time.monotonic() - listed_s
            has_answered = True
        except PeernodeError as error:
            if not (isinstance(error, NoDaemon | TimedOut) or error.retryable):
                raise
            if failed_s is None:
                failed_s = began_s
                context.output.notice(f"{error.message}; waiting for the daemon")
            problems = [f"its daemon does not answer: {error.message}"]
            sites = [_with_problems(member, problems, 0) for member in sites]
            sites[0] = _with_problems(sites[0], problems, round(1000 * (time.monotonic() - failed_s)))
        yield sites
        pause_s = max(interval_s, min(listing_s / POLL_SHARE, POLL_PAUSE_MAX_S, 10 * interval_s))
        time.sleep(max(0.0, min(pause_s, deadline_s - time.monotonic())))
    raise TimedOut(f"timed out after {context.timeout_s:g} s")


def _with_problems(site: MemberProblems, problems: list[str], for_ms: int) -> MemberProblems:
    return {
        **site,
        "site_problems": problems,
        "problem_ms": for_ms,
        "absence_ms": 0,
        "other_problem_ms": for_ms,
    }


def _as_member(leaf: Leaf) -> MemberProblems:
    return {
        "name": leaf["user"],
        "id": leaf["id"],
        "address": "",
        "last_seen_ms": leaf["last_contact_ms"],
        "site_problems": leaf["site_problems"],
        "problem_ms": leaf["problem_ms"],
        "absence_ms": leaf["absence_ms"],
        "other_problem_ms": leaf["other_problem_ms"],
    }
