"""Decides which messages `members watch --problems` sends: one when a site fails, and one when it has recovered."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf

from ..client.errors import NoDaemon, PeernodeError, TimedOut
from ..text.leaves import CALM_MAX_S, Leaf, MemberProblems
from .global_options import Context
from .leaf_list import all_leaves, member_problems

POLL_SHARE = 0.02
"""The share of the time for which the watch keeps the daemon busy with listing a large number of leaves."""
POLL_PAUSE_MAX_S = 30.0


@dataclass
class Alert:
    """A site that has been reported, and when its problems were last seen to be older than the threshold."""

    name: str
    failing_s: float


class SiteAlerts:
    """The sites that have been reported, among those with problems for longer than `problem_ms`."""

    def __init__(self, problem_ms: int) -> None:
        self._problem_ms, self._calm_s = problem_ms, min(problem_ms / 1000, CALM_MAX_S)
        self._alerts: dict[str, Alert] = {}
        self._recovered_s: dict[str, float] = {}
        """When each site was reported as fine. It is not reported again before the threshold has passed once more."""

    def changes(self, sites: Sequence[MemberProblems], now_s: float) -> Iterator[tuple[MemberProblems, str]]:
        """Yield (site, "problem" or "fine") for each change since the last call.

        A new site inherits the alert of a vanished one with its name, as when a machine is replaced.
        """
        by_key = {it["id"] or it["name"]: it for it in sites}
        for key in [it for it in self._alerts if it not in by_key]:
            alert = self._alerts.pop(key)
            replacements = (
                it for it, site in by_key.items() if site["name"] == alert.name and it not in self._alerts
            )
            if replacement := next(replacements, None):
                self._alerts[replacement] = alert
        self._recovered_s = {key: at_s for key, at_s in self._recovered_s.items() if key in by_key}
        for key, site in by_key.items():
            is_failing = site["problem_ms"] > self._problem_ms
            if key not in self._alerts:
                if is_failing and 1000 * (now_s - self._recovered_s.get(key, -inf)) > self._problem_ms:
                    self._alerts[key] = Alert(site["name"], now_s)
                    yield site, "problem"
            elif is_failing:
                self._alerts[key].failing_s = now_s
            elif not site["site_problems"] and now_s >= self._alerts[key].failing_s + self._calm_s:
                del self._alerts[key]
                self._recovered_s[key] = now_s
                yield site, "fine"


def poll_sites(context: Context, interval_s: float) -> Iterator[list[MemberProblems]]:
    """Yield the members and the leaves repeatedly. While the daemon does not answer, that is its own problem.

    The other sites then keep a problem of no duration, so that they neither fail nor recover. Raises PeernodeError
    if the first query fails or an error is permanent, and TimedOut when --timeout expires.
    """
    deadline_s = time.monotonic() + context.timeout_s if context.has_timeout else inf
    sites: list[MemberProblems] = []
    failed_s = None
    while (began_s := time.monotonic()) < deadline_s:
        listing_s = 0.0
        try:
            with context.connect() as node:
                members, listed_s = member_problems(node), time.monotonic()
                leaves = [_as_member(it) for it in all_leaves(node) if not it["replaced"]]
            if not sites:
                context.output.notice("watching; press Ctrl-C to stop")
            sites, failed_s, listing_s = members + leaves, None, time.monotonic() - listed_s
        except PeernodeError as error:
            if not sites or not (isinstance(error, NoDaemon | TimedOut) or error.retryable):
                raise
            if failed_s is None:
                failed_s = began_s
                context.output.notice(f"{error.message}; waiting for the daemon")
            problems = [f"its daemon does not answer: {error.message}"]
            sites = [{**it, "site_problems": problems, "problem_ms": 0} for it in sites]
            sites[0]["problem_ms"] = round(1000 * (time.monotonic() - failed_s))
        yield sites
        pause_s = max(interval_s, min(listing_s / POLL_SHARE, POLL_PAUSE_MAX_S, 10 * interval_s))
        time.sleep(max(0.0, min(pause_s, deadline_s - time.monotonic())))
    raise TimedOut(f"timed out after {context.timeout_s:g} s")


def _as_member(leaf: Leaf) -> MemberProblems:
    return {
        "name": leaf["user"],
        "id": leaf["id"],
        "address": "",
        "last_seen_ms": leaf["last_contact_ms"],
        "site_problems": leaf["site_problems"],
        "problem_ms": leaf["problem_ms"],
    }
