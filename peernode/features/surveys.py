"""Asks all members for the state and version vector of their stores (protocol/features/claims/survey.py)."""

from collections.abc import Callable
from functools import partial

import trio

from peernode.protocol.errors import Outcome
from peernode.protocol.features.claims.stopping import OwnReports, StopVerdict
from peernode.protocol.features.claims.survey import Survey, SurveyStores
from peernode.protocol.lifecycle.roster import RosterEntry
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import NodeId

from ..api.api import Api
from ..api.callbacks import result_of
from ..limits import CLAIM_POLL_S, STOP_CHECK_S


def survey_stores(api: Api, on_survey: Callable[[Survey], None], *, checks_links: bool = False) -> None:
    """Ask the members about their stores. A node that is unable to ask, as on a full disk, has reached none."""

    def on_outcome(outcome: Outcome) -> None:
        on_survey(outcome if isinstance(outcome, Survey) else api.node.survey_without_peers())

    api.dispatch(SurveyStores(on_outcome, checks_links))


def with_indirect_peers(api: Api, proceed: Callable[[], None]) -> None:
    """Call `proceed` once the peers that are reached through a relay have a link, and have announced their writes.

    If some of those peers do not answer, `proceed` is called without them.
    """
    if api.node.indirect_peers:
        survey_stores(api, lambda _: proceed())
    else:
        proceed()


async def settled_survey(
    api: Api,
    own: OwnReports,
    has_obstacle: Callable[[OwnReports, Survey], object],
    *,
    checks_links: bool = False,
) -> Survey:
    """Query the state of the members' stores repeatedly until `has_obstacle` finds nothing, and return the answers.

    `has_obstacle` says what prevents this node from stopping or leaving. After `STOP_CHECK_S`, the latest answers are
    returned in any case.
    """
    deadline_s = trio.current_time() + STOP_CHECK_S
    while True:
        survey: Survey = await result_of(partial(survey_stores, api, checks_links=checks_links))
        if not has_obstacle(own, survey) or trio.current_time() >= deadline_s:
            return survey
        await trio.sleep(CLAIM_POLL_S)


async def surveyed_stop_verdict(api: Api, own: OwnReports) -> StopVerdict:
    """Return the core's judgment on whether this node may stop, with the members' latest reports."""
    check = api.node.stop_check
    survey = await settled_survey(
        api, own, lambda *evidence: check.verdict(*evidence).reasons, checks_links=True
    )
    return check.verdict(own, survey)


def unreachable_names(api: Api, survey: Survey) -> list[str]:
    """Name the members that did not answer, except those that have departed, or were revoked or replaced."""
    listed = (api.node.members[node] for node in api.node.claims.unreached_members(survey))
    names = [api.node.label_of(member.node) for member in listed if api.node.may_serve(member)]
    return sorted(names + dropped_names(api))


def dropped_members(api: Api) -> dict[NodeId, RosterEntry]:
    """Return the members that are expected back, but have been away so long that the member list has dropped them.

    Such a member may be running offline. No survey asks it, so a claim about all members must account for it.
    """
    return {
        node: attendance.entry
        for node, attendance in api.node.attendance(api.now()).items()
        if node != api.node.node_id and node not in api.node.members
    }


def dead_dropped_members(api: Api) -> dict[NodeId, RosterEntry]:
    """Return the `dropped_members` that were not shut down, and so count like dead members of the member list."""
    dropped = dropped_members(api).items()
    return {node: entry for node, entry in dropped if not (entry.has_stopped or entry.is_outdated)}


def dead_dropped_names(api: Api) -> list[str]:
    return sorted(entry.name for entry in dead_dropped_members(api).values())


def dropped_names(api: Api) -> list[str]:
    return sorted(entry.name for entry in dropped_members(api).values())


def unconfirmed_peers(api: Api) -> set[NodeId]:
    """Return the alive peers on metered links that have not confirmed all writes.

    Such peers rarely confirm writes unless they are asked.
    """
    return {
        node
        for node, member in api.node.members.items()
        if (member.record.is_metered or api.node.record.is_metered)
        and member.state is MemberState.ALIVE
        and api.store.queries.lag(node).ahead
    }


def metered_names(api: Api) -> set[str]:
    """Return the names of the metered members, which would pay for a broadcast.

    Members that are away are included, because they receive the broadcast when they return.
    """
    members = filter(None, map(api.node.member, (*api.node.members, *api.node.forgotten)))
    return {
        record.name
        for record in (api.node.record, *(member.record for member in members))
        if record.is_metered
    }
