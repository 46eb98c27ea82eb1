"""Member methods: list the members, and subscribe to their state changes.

A client that resumes a subscription sends the state that it last saw for each member, and is notified of the
differences. A daemon that has just started considers every other member `suspect` until it reaches that member,
which is not a real state change. During the first `FIRST_SYNC_S` seconds, a resuming client therefore receives only
the changes that the daemon observes. The remaining differences are sent afterwards.
"""

import time
from collections import Counter
from typing import TypedDict

import msgspec

from peernode.protocol.core.effects import MemberChanged
from peernode.protocol.errors import RequestError
from peernode.protocol.features.events.bus import PublishLocal
from peernode.protocol.features.events.request_reply import RESERVED_TOPIC_PREFIX
from peernode.protocol.lifecycle.roster import Attendance
from peernode.protocol.membership.admission.revocation import digest_of
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.membership.table import GONE_STATES, Member, MemberState
from peernode.protocol.types import NodeId, node_text

from ..api.api import Api, FeatureState
from ..api.display_names import name_of
from ..api.rpc_types import NoParams, Params, Responder, SubscribeResponse
from ..api.subscriptions import NotificationSink, Subscription
from ..limits import FIRST_SYNC_S
from ..responses import Member as MemberView
from ..responses import RosterMember
from .claims.methods import CLAIMS

LastSeenMember = tuple[str, int, str]
"""A member as a client last saw it: (node id, run, state). A run identifies one start of the node."""


class MemberSubscribers:
    """The subscriptions to membership changes."""

    def __init__(self) -> None:
        self.member_subscriptions: dict[Subscription, None] = {}
        """The subscriptions to member state changes, as an ordered set."""
        self.resumed_subscriptions: dict[Subscription, dict[str, tuple[object, object]]] = {}
        """Resumed member subscriptions that have not yet been sent the changes that they missed.

        Each one maps node ids to the (run, state) that its client last saw.
        """


MEMBER_SUBSCRIBERS = FeatureState(lambda _: MemberSubscribers())


class MembersSubscribe(Params, frozen=True):
    """Parameters of `members.subscribe`. A reconnecting client sends its last seen states in `resume`."""

    resume: list[LastSeenMember] | None = None


class MembersSubscribeResponse(SubscribeResponse):
    """Response to `members.subscribe`. `heard` holds the current member states, for use in `resume`."""

    heard: list[LastSeenMember]


class MembersRevocations(Params, frozen=True):
    digest: bytes = b""


class SignedRevocation(TypedDict):
    statement: bytes
    signature: bytes


def revocations(api: Api, params: MembersRevocations, respond: Responder[list[SignedRevocation]]) -> None:
    """Respond with all revocations, or with none if the client's digest shows that it has them all already."""
    known = api.node.revocations
    missing = [] if params.digest == digest_of(known) else known
    respond([{"statement": revoked.statement, "signature": revoked.signature} for revoked in missing])


def list_all(api: Api, _: NoParams, respond: Responder[list[MemberView]]) -> None:
    respond(members_view(api))


def members_view(api: Api) -> list[MemberView]:
    """Describe all members for clients: this node first, then the other members sorted by name."""
    others = sorted(api.node.members.values(), key=lambda member: (member.record.name, member.node))
    rows = [own_view(api), *(member_view(api, member) for member in others)]
    names = live_names(api)
    seen_ms = {
        node_text(node): attendance.last_seen_ms
        for node, attendance in api.node.attendance(api.now()).items()
    }
    for row in rows:
        row["last_seen_ms"] = seen_ms.get(row["id"])
        if names[row["name"]] > 1 and row["state"] not in GONE_STATES:
            row["why"] = f"{row['why']}; {DUPLICATE_NAME_NOTE}"
    return rows


def own_view(api: Api) -> MemberView:
    config = api.node.config
    return {
        "name": config.name,
        "id": node_text(api.node.node_id),
        "address": api.node.record.address,
        "state": MemberState.ALIVE.value,
        "why": CLAIMS.get(api).describe_self(),
        "run": api.node.identity.run,
        "since_ms": api.now().wall_ms - api.uptime_ms,
        "rtt_ms": 0.0,
        "tags": dict(api.node.record.tags),
        "roles": roles_of(api.node.record),
        "version": config.software,
        "reached": True,
        "self": True,
        "via": None,
        "behind_nat": api.node.record.is_behind_nat,
        "network": api.node.record.network or "lan",
        "dead_after_ms": api.node.record.dead_after_ms,
        "aliases": list(api.node.record.aliases),
    }


def member_view(api: Api, member: Member) -> MemberView:
    relay = api.node.relay_of(member.node)
    return {
        "name": member.record.name,
        "id": node_text(member.node),
        "address": member.record.address,
        "state": member.state.value,
        "why": member.reason,
        "run": member.run,
        "since_ms": member.entered_ms(api.now()),
        "rtt_ms": api.node.rtt_ms(member.node),
        "tags": dict(member.record.tags),
        "roles": roles_of(member.record),
        "version": member.record.software,
        "reached": api.node.has_reached(member),
        "self": False,
        "via": None if relay is None else name_of(api, relay),
        "behind_nat": member.record.is_behind_nat,
        "network": member.record.network or "lan",
        "dead_after_ms": member.record.dead_after_ms,
        "aliases": list(member.record.aliases),
    }


def roster(api: Api, _: NoParams, respond: Responder[list[RosterMember]]) -> None:
    respond(roster_view(api))


def roster_view(api: Api) -> list[RosterMember]:
    """Describe the members that are present or expected back: this node first, then the others sorted by name."""
    own, *others = (
        roster_member(api, node, attendance) for node, attendance in api.node.attendance(api.now()).items()
    )
    return [own, *sorted(others, key=lambda member: (member["name"], member["id"]))]


def roster_member(api: Api, node: NodeId, attendance: Attendance) -> RosterMember:
    entry, is_self = attendance.entry, node == api.node.node_id
    if is_self:
        state = MemberState.ALIVE
        attendance, why = CLAIMS.get(api).own_attendance(attendance)
    elif (member := api.node.members.get(node)) is not None:
        state, why = member.state, member.reason
    else:
        state, why = (
            MemberState.LEFT if entry.has_stopped else MemberState.DEAD,
            "no longer in the member list",
        )
    return {
        "name": entry.name,
        "id": node_text(node),
        "address": entry.address,
        "state": state.value,
        "why": why,
        "tags": dict(entry.tags),
        "version": entry.software,
        "self": is_self,
        "present": attendance.is_present,
        "last_seen_ms": attendance.last_seen_ms,
        "away_ms": attendance.away_ms,
    }


DUPLICATE_NAME_NOTE = "another member has the same name"


def live_names(api: Api) -> Counter[str]:
    """Count the members that use each name, including this node but not dead or departed members.

    A duplicate name is a problem because commands that select a member by name become ambiguous.
    """
    members = api.node.members.values()
    names = Counter(member.record.name for member in members if member.state not in GONE_STATES)
    names[api.node.config.name] += 1
    return names


def roles_of(record: MemberRecord) -> list[str]:
    """Return the roles that a member is eligible for, out of `voter` and `witness`."""
    return ["voter"] * record.votes + ["witness"] * record.witness


def subscribe(
    api: Api, params: MembersSubscribe, respond: Responder[MembersSubscribeResponse], sink: NotificationSink
) -> None:
    """Subscribe the client to a `members.changed` notification whenever a member joins or changes state."""
    subscription = sink.subscribe()
    if isinstance(subscription, RequestError):
        respond(subscription)
        return
    subscribers = MEMBER_SUBSCRIBERS.get(api)
    subscribers.member_subscriptions[subscription] = None
    if params.resume is not None:
        subscribers.resumed_subscriptions[subscription] = {
            node: (run, state) for node, run, state in params.resume
        }
    subscription.on_close = lambda: unsubscribe(api, subscription)
    members = api.node.members.values()
    current_states: list[LastSeenMember] = [
        (node_text(member.node), member.run, member.state) for member in members
    ]
    respond({"subscription": subscription.id, "heard": current_states})
    send_missed_changes(api, subscribers)


def unsubscribe(api: Api, subscription: Subscription) -> None:
    subscribers = MEMBER_SUBSCRIBERS.get(api)
    del subscribers.member_subscriptions[subscription]
    subscribers.resumed_subscriptions.pop(subscription, None)


def send_missed_changes(api: Api, subscribers: MemberSubscribers) -> None:
    """Notify resumed subscriptions of each member whose state differs from what the client last saw.

    Do nothing during the first `FIRST_SYNC_S` seconds of uptime, while this node is still contacting the members.
    """
    if not subscribers.resumed_subscriptions or api.uptime_ms < FIRST_SYNC_S * 1000:
        return
    resumed, subscribers.resumed_subscriptions = subscribers.resumed_subscriptions, {}
    for subscription, last_seen in resumed.items():
        for member in api.node.members.values():
            if last_seen.get(node_text(member.node)) != (member.run, member.state):
                change = MemberChanged(member.node, member.record.name, member.state, member.reason)
                ago_ms = api.now().wall_ms - member.since_ms
                subscription.notify("members.changed", **change_view(api, change, ago_ms))


def register_listeners(api: Api) -> None:
    """Start forwarding member state changes to member subscriptions and to event subscribers."""
    subscribers = MEMBER_SUBSCRIBERS.get(api)

    def on_member_changed(change: MemberChanged) -> None:
        payload = change_view(api, change)
        node, run_and_state = str(payload["id"]), (payload["run"], payload["state"])
        for subscription in subscribers.member_subscriptions:
            last_seen = subscribers.resumed_subscriptions.get(subscription, {})
            if last_seen.get(node) != run_and_state:
                subscription.notify("members.changed", **payload)
            last_seen[node] = run_and_state
        api.dispatch(
            PublishLocal(f"{RESERVED_TOPIC_PREFIX}member.{change.state}", msgspec.json.encode(payload))
        )

    api.runtime.subscribe(MemberChanged, on_member_changed)
    api.runtime.after_turn.append(lambda: send_missed_changes(api, subscribers))


def change_view(api: Api, change: MemberChanged, ago_ms: int = 0) -> dict[str, object]:
    member = api.node.member(change.node)  # also finds members that have since been removed from the list
    assert member is not None
    return {
        "name": change.name,
        "id": node_text(change.node),
        "address": member.record.address,
        "state": change.state,
        "why": change.reason,
        "run": member.run,
        "at_ms": member.since_ms,
        "monotonic_ms": time.monotonic() * 1000 - ago_ms,
    }
