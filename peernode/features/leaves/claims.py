"""The further conditions under which a leaf is ready, healthy, in sync or safe to stop.

A leaf is a cluster of one, so its core finds itself healthy, in sync and safe to stop at all times. Each function
here adds the leaf's reasons against such a claim, and adds nothing on a member.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import trio

from peernode.protocol.core.completeness import Completeness
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE, AskMember, UplinkStatus
from peernode.protocol.features.leaves.messages import Standing
from peernode.protocol.inputs import Barrier
from peernode.protocol.kv.reads import ScanPage

from ...api.api import Api, FeatureState
from ...api.callbacks import result_of
from ...api.findings import problem
from ...limits import CLAIM_POLL_S, LEAF_STANDING_S
from ...responses import CaughtUp, Health, NodeFinding, RosterMember, Status, SyncStatus
from .rules import NOT_OPENED, grant_text

ANY_MEMBER = "any member"
NOT_SERVED = "no member serves this leaf yet"
NOT_COMPARED = "this leaf has not yet compared all its ranges with a member"


@dataclass
class UplinkNotes:
    """What the I/O layer remembers about a leaf's link, such as the member's name and when the link was last lost."""

    member_name: str
    cut_off_s: float
    member_trouble: str = ""
    questions: int = 0
    silent_s: Callable[[], float] = float
    """Returns how long ago the member was last heard."""


UPLINK_NOTES = FeatureState(lambda api: UplinkNotes("", api.shared.started_s))


UNASKED = Standing("", is_behind=False, unreachable=[])
"""A member's answer that raises no objection.

It is used where no member is asked: on a member itself, and in a report that must cause no traffic.
"""


async def ask_member(api: Api) -> Standing | None:
    """Ask the leaf's member for its `Standing`. Return None if the leaf is cut off, or gets no answer in time.

    This returns only when the changes that the member sent before its answer can be read on this leaf. On a member,
    it returns `UNASKED`.
    """
    if (uplink := api.node.uplink) is None:
        return UNASKED
    notes = UPLINK_NOTES.get(api)
    number = notes.questions = notes.questions + 1
    api.dispatch(AskMember(number))
    with trio.move_on_after(api.node.config.survey_s + LEAF_STANDING_S):
        while uplink.member is not None and uplink.answer_to(number) is None:  # noqa: ASYNC110
            await trio.sleep(CLAIM_POLL_S)
        await result_of(lambda on_passed: api.dispatch(Barrier(on_passed)))
        return uplink.answer_to(number)
    return None


def unready_reasons(api: Api) -> list[str]:
    """Return why some keys of the leaf's grants cannot be read yet."""
    if (uplink := api.node.uplink) is None:
        return []
    if not uplink.user:
        return [NOT_OPENED.message]
    return [
        f"this leaf has not yet received all keys of the grant: {grant_text(it)}"
        for it in uplink.ranges
        if not it.is_filled
    ]


def upload_reasons(api: Api) -> list[str]:
    """Return why some acknowledged writes may exist only on this leaf."""
    if api.node.uplink is None or not (status := api.node.uplink.status()).waiting_rows:
        return []
    cause = status.upload_problem if status.member else cut_off_reason(api)
    return [f"rows that wait for upload: {status.waiting_rows}" + f", because {cause}" * bool(cause)]


def stop_reasons(api: Api, standing: Standing | None) -> list[str]:
    """Return why stopping this leaf for good might lose writes.

    `standing` is the member's fresh answer, or None if there is none. Earlier receipts are not enough, because the
    member may have lost its disk since.
    """
    unconfirmed = (
        [] if standing else [f"no member confirms that it has this leaf's writes: {cut_off_reason(api)}"]
    )
    if api.node.uplink is not None and api.store.queries.completeness is Completeness.DAMAGED:
        unconfirmed.append("this leaf has damaged rows, which no member may have; see: peernode health")
    return upload_reasons(api) or unconfirmed


def cut_off_reason(api: Api) -> str:
    if api.node.uplink is not None and api.node.uplink.member is not None:
        return f"the member {member_name(api)} does not answer"
    return api.shared.uplink_error.message if api.shared.uplink_error else NOT_SERVED


def check_health(api: Api) -> Iterator[NodeFinding]:
    if api.node.uplink is None:
        return
    status = api.node.uplink.status()
    if status.member is None:
        remedy = api.shared.uplink_error.hint if api.shared.uplink_error else "see: peernode logs"
        yield problem("members", "uplink", cut_off_reason(api), remedy, is_public=True)
    elif trouble := UPLINK_NOTES.get(api).member_trouble:
        text = f"this leaf may miss changes, because its member {member_name(api)} {trouble}"
        yield problem("members", "uplink", text, f"on {member_name(api)}: peernode health")
    for text in unready_reasons(api) or [NOT_COMPARED] * is_comparing(api):
        yield problem("sync", text, text, "wait, and see: peernode sync status")
    if status.upload_problem:
        text = f"the member accepts no uploads for now: {status.upload_problem}"
        yield problem("sync", "uploads", text, f"on {member_name(api)}: peernode health")
    for grant in status.unreplicated:
        text = f"a leaf holds only named keyspaces without shards or voters, so this grant has no effect: {grant}"
        yield problem("keyspaces", grant, text, f"on a member: peernode user ungrant {status.user} {grant}")
    refused = api.store.queries.scan(REFUSED_KEYSPACE, b"", None, 1, api.now())
    if isinstance(refused, ScanPage) and refused.items:
        text = f"writes that the members have refused are kept in the keyspace {REFUSED_KEYSPACE}"
        text += f", the latest because {status.refusal}" * bool(status.refusal)
        remedy = (
            f"list them with `peernode ls --keyspace {REFUSED_KEYSPACE}`, write again what you need, "
            "and then delete them"
        )
        yield problem("sync", REFUSED_KEYSPACE, text, remedy, is_public=True)


def amend_health(api: Api, response: Health) -> Health:
    """On a connected leaf, add to a `Health` response how long ago its member was last heard.

    A silent link counts as up until its pings are overdue, so this shows how recent the evidence is.
    """
    if api.node.uplink is not None and api.node.uplink.member is not None:
        response["member_silent_ms"] = round(1000 * UPLINK_NOTES.get(api).silent_s())
    return response


def member_name(api: Api) -> str:
    return UPLINK_NOTES.get(api).member_name or ANY_MEMBER


def describe_self(api: Api) -> str:
    """Return the `why` of this node's own row in the member list, which on a leaf is the only row."""
    if api.node.uplink is None:
        return "this node"
    link = f"connected to {member_name(api)}" if api.node.uplink.member else "cut off"
    return f"this node is a leaf, outside the membership; {link}"


def amend_attendance(api: Api, own: RosterMember) -> RosterMember:
    """Return this node's own roster row, marked as away if this is a leaf that is cut off."""
    if api.node.uplink is None or api.node.uplink.member is not None:
        return own
    away_ms = round((api.now().mono_s - UPLINK_NOTES.get(api).cut_off_s) * 1000)
    return {**own, "why": describe_self(api), "present": False, "away_ms": away_ms, "last_seen_ms": None}


def amend_status(api: Api, response: Status) -> Status:
    if api.node.uplink is None:
        return response
    status = api.node.uplink.status()
    response["leaf"] = {
        "user": status.user,
        "member": None if status.member is None else member_name(api),
        "grants": [grant_text(it) for it in status.ranges],
        "waiting_rows": status.waiting_rows,
    }
    if status.member is None and response["state"] == "alive":
        response["state"] = "isolated"
    if reasons := unready_reasons(api):
        response["completeness"], response["first_sync"] = "filling", reasons[0]
    elif status.member is not None and not status.is_compared and response["completeness"] == "current":
        response["completeness"] = "behind"
    return response


def amend_sync_status(api: Api, response: SyncStatus, standing: Standing | None) -> SyncStatus:
    """On a leaf, add its upload and download state to a `sync.status` response, and list its member as a peer.

    Bridges rely on that peer's row to learn whether they may lack changes.
    """
    if api.node.uplink is None:
        return response
    status = api.node.uplink.status()
    lacks = _download_reasons(api, status, standing)
    reasons = lacks + upload_reasons(api)
    response["in_sync"] = response["in_sync"] and not reasons
    response["reasons"] += reasons
    response["peers"].append(
        {
            "name": "(none)" if status.member is None else member_name(api),
            "state": "dead" if status.member is None else "alive",
            "behind": 0,
            "ahead": status.waiting_rows,
            "last_sync_ms": None,
            "percent": None,
            "compared": not lacks,
        }
    )
    return response


def amend_catch_up(api: Api, response: CaughtUp, standing: Standing | None) -> CaughtUp:
    """On a leaf, add what it lacks and whom it cannot reach to a `CaughtUp` response.

    A missing connection counts as an unreachable member and not as missing data. Like a member that is cut off, the
    leaf can therefore still back up all that it has.
    """
    if api.node.uplink is None:
        return response
    status = api.node.uplink.status()
    response["leaf_of"] = status.user
    if standing is None or status.member is None:
        response["unreachable"].append(ANY_MEMBER)
        reasons = unready_reasons(api)
    else:
        response["unreachable"] += standing.unreachable
        reasons = _download_reasons(api, status, standing if standing.is_behind else UNASKED)
    for reason in reasons:
        response["missing"].append({"state": "behind", "reason": reason})
    return response


def is_comparing(api: Api) -> bool:
    """Whether this node is a connected leaf that has yet to compare its ranges."""
    uplink = api.node.uplink
    return uplink is not None and uplink.member is not None and not uplink.status().is_compared


def _download_reasons(api: Api, status: UplinkStatus, standing: Standing | None) -> list[str]:
    if standing is None or status.member is None:
        return [cut_off_reason(api)]
    if standing.problem:
        return [f"the member {member_name(api)} {standing.problem}"]
    return unready_reasons(api) or [NOT_COMPARED] * (not status.is_compared)
