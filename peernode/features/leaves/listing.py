"""`leaf.list`: lists the leaves that have contacted any member, with their status reports and problems."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec

from peernode.protocol.errors import RequestError
from peernode.protocol.features.leaves.link import KnownLeaf
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import NodeId, node_text

from ...api.api import Api, FeatureState
from ...api.display_names import name_of
from ...api.rpc_types import Params, Responder
from ...bridge_reports import OUT_OF_SYNC_FIELDS, Report
from ...text.leaves import NEVER_CONNECTED, Leaf, LeafBridge, LeafPage
from .expected_services import note_missing_services
from .phrases import blames_member_clock
from .problem_clock import ProblemClock, Trouble
from .site_problems import Site, assign_copies, expected_copies, mark_replaced, site_troubles
from .subdirectories import SubdirectoryComparison
from .summary import BridgeSummary, bridge_reports, decode_summary, reachable_reports, total_of

SITE_PROBLEMS_MAX = 16
"""The most problems that `leaf.list` shows for one site."""
PAGES_KEPT_S = 2.0
"""How long the rows that were built for one page of `leaf.list` are reused for the following pages."""
LEAF_PAGE_MAX = 200
"""The most leaves in one response of `leaf.list`. With the largest status reports, it has about a megabyte."""

ON_A_LEAF = RequestError(
    "not_allowed", "this node is a leaf, and knows nothing of other leaves", "run the command on a member"
)


class LeafList(Params, frozen=True):
    """Parameters of `leaf.list`. `after` is the `next` of the previous page.

    `expected` adds a row without an id for each site that should send a database, and has no leaf.
    """

    after: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1)] = LEAF_PAGE_MAX
    expected: bool = False


class Outage(NamedTuple):
    """An estimate of when a member lost its links to leaves, used if it stopped without recording that time.

    `last_seen_ms` is when the member was last heard from, or 0. `known_ms` is the time for which its links have
    certainly been down.
    """

    last_seen_ms: int
    known_ms: int


class Sites:
    """A member's state for `leaf.list` between calls, such as how long each site has had problems."""

    def __init__(self, api: Api) -> None:
        self.clock, self.subdirectories = open_clock(api, "leaves"), SubdirectoryComparison(api)
        self.unsent_rows: dict[str, Leaf] = {}
        """The rows of the last listing by their cursor, kept while the listing has further pages."""
        self.listed_s = 0.0
        self.dispute_time = False
        """Whether most connected leaves have synchronized clocks that differ from cluster time, as last listed.

        That is a problem of this member, which `health` reports, and not one of each site.
        """


SITES = FeatureState(Sites)


def open_clock(api: Api, group: str) -> ProblemClock:
    saved = b""
    with suppress(OSError):
        saved = api.runtime.data_dir.problem_durations(group)
    return ProblemClock(saved, api.now().mono_s)


def save_clock(api: Api, group: str, clock: ProblemClock, *, is_final: bool) -> None:
    if (unsaved := clock.take_unsaved(is_final=is_final)) is not None:
        with suppress(OSError):  # on a full disk, the durations stay in memory
            api.runtime.data_dir.save_problem_durations(group, unsaved)


def list_page(api: Api, params: LeafList, respond: Responder[LeafPage]) -> None:
    if error := ON_A_LEAF if api.node.config.is_leaf else api.store.queries.filling_error:
        respond(error)
        return
    sites, now = SITES.get(api), api.now()
    rows = sites.unsent_rows
    if params.after not in rows or now.mono_s > sites.listed_s + PAGES_KEPT_S:
        rows = {_position(leaf): leaf for leaf in leaf_views(api, api.node.known_leaves(now))}
        sites.listed_s = now.mono_s
    positions = sorted(
        position
        for position, row in rows.items()
        if position > params.after and (row["id"] or params.expected)
    )
    page = positions[: min(params.limit, LEAF_PAGE_MAX)]
    has_more = len(page) < len(positions)
    sites.unsent_rows = rows if has_more else {}
    respond({"items": [rows[position] for position in page], "next": page[-1] if has_more else None})


def leaf_views(api: Api, leaves: Iterable[KnownLeaf]) -> list[Leaf]:
    """Return the rows of `leaf.list`, and update how long each site has had problems.

    `leaves` must be all known leaves.

    A site that should send a database, and has no leaf, gets a row without an id.
    """
    state, reports = SITES.get(api), list(bridge_reports(api))
    sites = _sites(api, leaves, _totals_on_members(reachable_reports(api)))
    note_missing_services(api, sites)
    missing = assign_copies(api, sites, expected_copies(api, reports))
    views = [*(site.view for site in sites), *map(_blank_view, missing)]
    connected = [site.view for site in sites if site.leaf.is_connected]
    disputing = sum(any(map(blames_member_clock, view["problems"])) for view in connected)
    state.dispute_time = 2 * disputing > len(connected)
    troubles = {
        _position(site.view): [
            trouble
            for trouble in site_troubles(api, site, state.subdirectories.differing)
            if not (state.dispute_time and blames_member_clock(trouble.text))
        ]
        for site in sites
        if not site.view["replaced"]
    }
    troubles |= {
        _position(view): [Trouble(NEVER_CONNECTED), *missing[view["user"]]] for view in views[len(sites) :]
    }
    away_ms = {_position(view): view["away_ms"] for view in views}
    absent = {_position(site.view) for site in sites if not site.leaf.is_connected}
    verdicts = state.clock.observe(troubles, away_ms, api.now().mono_s, absent)
    for view in views:
        if verdict := verdicts.get(_position(view)):
            view |= {
                "site_problems": verdict.problems[:SITE_PROBLEMS_MAX],
                "problem_ms": verdict.problem_ms,
                "absence_ms": verdict.absence_ms,
                "other_problem_ms": verdict.other_problem_ms,
            }
    return views


def replaced_leaves(api: Api, leaves: Iterable[KnownLeaf]) -> set[NodeId]:
    """Return the ids of the leaves whose machines have been replaced.

    For each user that occurs in `leaves`, the argument must include all of that user's leaves.
    """
    return {site.leaf.client for site in _sites(api, leaves, {}) if site.view["replaced"]}


def _position(view: Leaf) -> str:
    return f"{view['user']} {view['id']}"


def _sites(api: Api, leaves: Iterable[KnownLeaf], totals: dict[str, set[str]]) -> list[Site]:
    now = api.now()
    outages = _outages(api)
    sites = []
    time_ms = api.node.time_ms(now)
    for leaf in leaves:
        contact_ms, away_ms = leaf.last_contact_ms, max(0, time_ms - leaf.last_contact_ms)
        if leaf.is_orphaned and (outage := outages.get(leaf.member)):
            contact_ms, away_ms = max(contact_ms, outage.last_seen_ms), min(away_ms, outage.known_ms)
        view = _blank_view(leaf.user)
        view |= {
            "id": node_text(leaf.client),
            "member": name_of(api, leaf.member),
            "connected": leaf.is_connected,
            "current": leaf.is_current,
            "cloned": leaf.is_cloned,
            "over_share": api.node.is_over_share(leaf.user, now),
            "last_contact_ms": contact_ms or None,
            "last_upload_ms": leaf.last_upload_ms or None,
            "away_ms": 0 if leaf.is_connected else away_ms,
        }
        if summary := decode_summary(leaf.summary):
            view |= {
                "name": summary.name,
                "version": summary.version,
                "tags": summary.tags,
                "healthy": summary.is_healthy,
                "problems": summary.problems,
                "bridges": [_bridge_view(bridge, totals) for bridge in summary.bridges],
                "truncated": summary.is_cut,
            }
        sites.append(Site(leaf, summary, view))
    mark_replaced(api, sites)
    return sites


def _blank_view(user: str) -> Leaf:
    return {
        "user": user,
        "id": "",
        "member": "",
        "connected": False,
        "current": False,
        "cloned": False,
        "over_share": False,
        "last_contact_ms": None,
        "last_upload_ms": None,
        "away_ms": 0,
        "site_problems": [],
        "problem_ms": 0,
        "absence_ms": 0,
        "other_problem_ms": 0,
        "replaced": False,
        "name": "",
        "version": "",
        "tags": {},
        "healthy": None,
        "problems": [],
        "bridges": [],
        "truncated": False,
    }


def _outages(api: Api) -> dict[NodeId, Outage]:
    """Estimate for each expected member, running or not, when it lost the links to leaves that it had before a stop.

    For a member that is running again, it is known only that its earlier links had ended by the time of its return.
    """
    now, outages = api.now(), {}
    for node, attendance in api.node.attendance(now).items():
        member = api.node.members.get(node)
        if node == api.node.node_id:
            outages[node] = Outage(0, api.uptime_ms)
        elif member is not None and member.state is MemberState.ALIVE:
            outages[node] = Outage(0, max(0, now.wall_ms - member.entered_ms(now)))
        else:
            outages[node] = Outage(attendance.last_seen_ms or 0, attendance.away_ms)
    return outages


def _totals_on_members(reports: Sequence[tuple[str, Report]]) -> dict[str, set[str]]:
    """Return, by keyspace, the checksums that the `files` and `sql` commands on members report.

    A command that is still synchronizing contributes "" in place of its checksum.
    """
    totals = defaultdict[str, set[str]](set)
    for report in (report for _, report in reports if "subdirectory" not in report):
        is_settled = not any(report.get(field) for field in (*OUT_OF_SYNC_FIELDS, "transfer"))
        totals[report["keyspace"]].add(total_of(report) if is_settled else "")
    return totals


def _bridge_view(bridge: BridgeSummary, totals: dict[str, set[str]]) -> LeafBridge:
    expected = totals.get(bridge.keyspace, set())
    is_comparable = bridge.state == "idle" and bridge.total and len(expected) == 1 and "" not in expected
    view: LeafBridge = {
        "command": bridge.command,
        "place": bridge.place,
        "keyspace": bridge.keyspace,
        "state": bridge.state,
        "equal": bridge.total in expected if is_comparable else None,
    }
    if bridge.subdirectory:
        view["subdirectory"], view["subtotal"] = bridge.subdirectory, bridge.subtotal
    return view
