"""Serves `members.problems`, and runs the background task that checks all leaves and members for problems.

Because the task runs by itself, the measured duration of a problem does not depend on how often an operator asks for
it. See features/leaves/problem_clock.py.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from math import inf

import msgspec

from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import node_text

from ...api.api import Api, FeatureState
from ...api.reported_findings import reported_findings
from ...api.rpc_types import NoParams, Responder
from ...bridge_reports import COMMANDS, copy_problem
from ...features.leaves.listing import ON_A_LEAF, SITE_PROBLEMS_MAX, SITES, leaf_views, open_clock, save_clock
from ...features.leaves.problem_clock import Trouble
from ...features.leaves.site_problems import BUSY_UNLISTED_S, expected_copies
from ...features.leaves.summary import bridge_reports, is_transferring
from ...responses import FindingKind, NodeFinding
from ...runtime.time_and_random import sleep_aligned
from ...text.leaves import AWAY, MemberProblems
from ..members import roster_view
from .health import health_findings
from .member_reports import GATHERER, MembersReports

ROUND_RANGE_S, LEAVES_PER_S = (2.0, 30.0), 33
"""The bounds of the interval between two checks of all leaves for problems, and the number of leaves per second.

The interval grows with the number of leaves, which limits the share of CPU time that the checks take.
"""
MEMBER_ROUND_S = 10.0
"""The interval between two checks of the members for problems.

A member that knows no leaves also checks at this interval whether one has appeared.
"""
WATCHED_S = 600.0
"""How long the other members' problems, as `members.problems` has gathered them, stay valid."""


class Figures(msgspec.Struct):
    reasons: list[str]


class HealthReport(msgspec.Struct):
    """The part of a member's report that has its problems."""

    figures: Figures
    reason_kinds: list[FindingKind]


class MemberMonitor:
    """Tracks the health problems of each member, and how long they have lasted.

    A problem that several members report is listed only once. A problem about a particular member is listed for that
    member, whichever node has reported it.
    """

    def __init__(self, api: Api) -> None:
        self._api, self.clock = api, open_clock(api, "members")
        self._reported: dict[str, list[NodeFinding]] = {}
        self._gathered_s = self.asked_s = -inf

    async def gather(self) -> None:
        """Ask the other members for their health problems, unless the last answers are recent."""
        api = self._api
        if api.node.members and api.now().mono_s >= self._gathered_s + MEMBER_ROUND_S / 2:
            self._gathered_s = api.now().mono_s
            for answer in await GATHERER.get(api).gather(MembersReports()):
                with suppress(*DECODE_ERRORS, ValueError):  # any local client may reply
                    report = msgspec.json.decode(answer.data, type=HealthReport)
                    findings = reported_findings(report.figures.reasons, report.reason_kinds)
                    self._reported[node_text(answer.node)] = findings

    def observe(self) -> list[MemberProblems]:
        api, roster = self._api, roster_view(self._api)
        is_fresh = api.now().mono_s < self._gathered_s + WATCHED_S
        present = [member["id"] for member in roster if member["present"] and is_fresh]
        self._reported = {site: self._reported.get(site, []) for site in present}
        findings = self._reported | {roster[0]["id"]: list(health_findings(api))}
        ids = {
            member["name"]: member["id"] for member in sorted(roster, key=lambda member: member["present"])
        }
        absent = {
            member["id"]: [Trouble(AWAY), Trouble(member["why"])]
            for member in roster
            if not member["present"]
        }
        troubles = defaultdict[str, list[Trouble]](list)
        quoted, seen = list(self._quotes_of_copies()), set[tuple[str, str]]()
        for member in roster:
            for finding in findings.get(member["id"], ()):
                subject, text = (finding["check"], finding["about"]), finding["text"]
                if "bridge" in finding:
                    if not any(finding["bridge"] == bridge and quote in text for bridge, quote in quoted):
                        troubles[member["id"]].append(Trouble(text))
                elif finding["summary"] is not None or subject not in seen:
                    seen.add(subject)
                    named = ids.get(finding["about"].partition(" ")[0], member["id"])
                    troubles[named].append(Trouble(text))
        for kind, report in bridge_reports(api):
            is_busy = kind == "files" and (report["pending"] or report.get("scanning"))
            if report["node"] in ids and is_busy and not is_transferring(report):
                label = f"files {report['place']}".encode(errors="backslashreplace").decode()
                busy = Trouble(f"{label}: busy", f"{label} {report['total']}", BUSY_UNLISTED_S)
                troubles[ids[report["node"]]].append(busy)
        # A member that has died has a problem, as in `health`. One that was stopped is only absent.
        stopped = {
            member["id"]
            for member in roster
            if not member["present"] and member["state"] == MemberState.LEFT.value
        }
        verdicts = self.clock.observe(
            {member["id"]: absent.get(member["id"]) or troubles[member["id"]] for member in roster},
            {},
            api.now().mono_s,
            stopped,
        )
        return [
            {
                "name": member["name"],
                "id": member["id"],
                "address": member["address"],
                "last_seen_ms": member["last_seen_ms"],
                "site_problems": verdicts[member["id"]].problems[:SITE_PROBLEMS_MAX],
                "problem_ms": max(
                    verdicts[member["id"]].problem_ms, member["away_ms"] * (not member["present"])
                ),
                "absence_ms": verdicts[member["id"]].absence_ms,
                "other_problem_ms": verdicts[member["id"]].other_problem_ms,
            }
            for member in roster
        ]

    def _quotes_of_copies(self) -> Iterator[tuple[str, str]]:
        """Yield (command, text) pairs that identify the health findings about members' copies of sites' databases.

        A finding matches if it is about that `sql keep` command and contains the text. Such a problem is listed for
        the site that sends the database, and not for the member.
        """
        for keyspace, _, report in expected_copies(self._api, list(bridge_reports(self._api))):
            if problem := copy_problem(report, keyspace):
                yield f"{COMMANDS['keep']} {report['place']}", keyspace if report.get("collects") else problem


MEMBER_MONITOR = FeatureState(MemberMonitor)


def problems(api: Api, _: NoParams, respond: Responder[list[MemberProblems]]) -> None:
    """Respond with the problems of each member that is expected to run, and with how long they have lasted."""

    async def observe() -> None:
        monitor = MEMBER_MONITOR.get(api)
        monitor.asked_s = api.now().mono_s
        await monitor.gather()
        respond(monitor.observe())

    if api.node.config.is_leaf:
        respond(ON_A_LEAF)
    else:
        api.runtime.start_task(observe)


def start(api: Api) -> None:
    """Start the task that tracks how long leaves and members have had problems.

    A member without leaves checks no health until `members.problems` is called.
    """

    async def run() -> None:
        sites = SITES.get(api)
        members = MEMBER_MONITOR.get(api)
        members_due_s = 0.0
        interval_s = ROUND_RANGE_S[0]
        try:
            while True:
                await sleep_aligned(interval_s)
                if api.store.queries.filling_error:
                    continue
                views = leaf_views(api, api.node.known_leaves(api.now()))
                await sites.subdirectories.compare(views)
                is_watched = api.now().mono_s < members.asked_s + WATCHED_S
                if (views or is_watched) and api.now().mono_s >= members_due_s:
                    members_due_s = api.now().mono_s + MEMBER_ROUND_S
                    members.observe()
                save(is_final=False)
                interval_s = min(max(len(views) // LEAVES_PER_S, ROUND_RANGE_S[0]), ROUND_RANGE_S[1])
                interval_s = interval_s if views else MEMBER_ROUND_S
                del views
        finally:
            save(is_final=True)

    def save(*, is_final: bool) -> None:
        save_clock(api, "leaves", SITES.get(api).clock, is_final=is_final)
        save_clock(api, "members", MEMBER_MONITOR.get(api).clock, is_final=is_final)

    if not api.node.config.is_leaf:
        api.runtime.nursery.start_soon(run)
