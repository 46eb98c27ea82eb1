"""The method `event.request`: selects the members and leaves that get a request, and writes its audit line.

A request ends when its client disconnects. features/events/requests.py runs its batches, and serves its responders.
"""

from functools import partial

from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.events.request_reply import EndRequest, PublishRequest, check_event
from peernode.protocol.limits import SELECTED_MEMBERS_MAX
from peernode.protocol.membership.table import MemberState
from peernode.protocol.outcomes import CollectedReplies
from peernode.protocol.types import NodeId, node_text

from ..api.access.reserved_topics import BRIDGE_TOPICS, DAEMON_TOPIC_ERROR, DAEMON_TOPICS
from ..api.api import Api
from ..api.rpc_types import Responder
from ..api.subscriptions import NotificationSink
from ..features.access.admin_calls import log_request
from ..features.events.methods import EventRequest, decode_topic
from ..features.events.requests import Candidate, EventRequestResponse, ResultView, StagedRequest, reply_view
from ..features.leaves.selection import enrolled_leaves
from ..features.leaves.topic_grants import may_receive, receiving_grant
from ..limits import ECHOED_CHARS_MAX
from ..method_table import REPORT_TOPIC

ID_PREFIX_CHARS_MIN = 8
NO_MATCH = RequestError(
    "not_found",
    "the selection matches no member, and no leaf that may read the topic",
    "to list them, run `peernode members` and `peernode leaf list`",
)
NOT_HEARD = RequestError(
    "unavailable",
    "this node has not heard from the other members since it started, so it cannot know which ones to select",
    "try again when `peernode members` shows one alive, or use --to; for one that is gone: peernode forget NAME",
    retryable=True,
)


def request(
    api: Api, params: EventRequest, respond: Responder[EventRequestResponse], sink: NotificationSink
) -> None:
    """Send a request, and respond with the replies of all responders or the result of each selected member."""
    has_selection = params.to is not None or params.tags is not None or params.all
    is_internal = params.topic in DAEMON_TOPICS or params.topic.startswith(BRIDGE_TOPICS)
    if is_internal and (has_selection or params.topic in set(DAEMON_TOPICS) - {REPORT_TOPIC.encode()}):
        respond(DAEMON_TOPIC_ERROR)
    elif (error := check_event(decode_topic(params.topic), params.data)) is not None:
        respond(error)
    elif has_selection:
        request_selected(api, params, respond, sink)
    elif params.batch or params.stream or params.skip_away:
        respond(
            RequestError(
                "invalid", "`batch`, `stream` and `skip_away` need a selection: `to`, `tags` or `all`"
            )
        )
    else:
        request_plain(api, params, respond, sink, is_internal=is_internal)


def request_plain(
    api: Api,
    params: EventRequest,
    respond: Responder[EventRequestResponse],
    sink: NotificationSink,
    *,
    is_internal: bool,
) -> None:
    names = {} if is_internal else {member.node: member.name for member in candidates(api)}

    def on_outcome(outcome: Outcome) -> None:
        sink.on_hang_up.pop(on_outcome, None)
        if not isinstance(outcome, CollectedReplies):
            respond(outcome)
            return
        response: EventRequestResponse = {"replies": [reply_view(api, reply) for reply in outcome.replies]}
        if not is_internal:
            response["stderr"] = [reply.stderr for reply in outcome.replies]
            response["stdout"] = [reply.stdout for reply in outcome.replies]
            response["silent"] = sorted(names[node] for node in outcome.silent)
        respond(response)

    topic = decode_topic(params.topic)
    if not is_internal:
        log_request(api, sink, topic, "")
        sink.on_hang_up[on_outcome] = partial(api.dispatch, EndRequest(on_outcome))
    api.dispatch(
        PublishRequest(on_outcome, topic, params.data, params.timeout_ms, params.want or 0, frozenset(names))
    )


def request_selected(
    api: Api, params: EventRequest, respond: Responder[EventRequestResponse], sink: NotificationSink
) -> None:
    selection = select_members(api, params)
    if isinstance(selection, RequestError):
        respond(selection)
        return
    members, notes = selection
    results: dict[str, ResultView] = {}
    subscription = sink.subscribe() if params.stream else None
    if isinstance(subscription, RequestError):
        respond(subscription)
        return

    def report(result: ResultView) -> None:
        if subscription is not None:
            sink.notify("result", {"subscription": subscription.id, **result}, always=True)
            return
        results[result["id"]] = result
        if len(results) == len(members):
            respond({"results": [results[node_text(member.node)] for member in members], **notes})

    if subscription is not None:
        respond({"subscription": subscription.id, "members": [member.name for member in members], **notes})
    log_request(api, sink, decode_topic(params.topic), ",".join(member.name for member in members))
    StagedRequest(api, params, members, sink, report, partial(all_candidates, api)).start()


# Selection


def candidates(api: Api) -> list[Candidate]:
    """Return the members that a request can select, including absent ones, sorted by name.

    This node comes last, because the request may restart it.
    """
    roster = api.node.attendance(api.now()).items()
    members = {
        node: Candidate(attendance.entry.name, node, dict(attendance.entry.tags), is_away=True)
        for node, attendance in roster
    }
    for node, member in api.node.members.items():
        if api.node.may_serve(member):
            is_away = member.state is not MemberState.ALIVE
            members[node] = Candidate(member.record.name, node, dict(member.record.tags), is_away=is_away)
    own = Candidate(api.node.config.name, api.node.node_id, dict(api.node.record.tags))
    members.pop(own.node, None)
    return [*sorted(members.values()), own]


def leaf_candidates(api: Api, members: list[Candidate]) -> list[Candidate]:
    """Return the leaves that a request can select, sorted by name.

    A leaf is named after its user. If a member has that name, the leaf gets the prefix `leaf:`, so that it cannot be
    mistaken for the member.
    """
    names, ids = {member.name for member in members}, {member.node for member in members}
    return sorted(
        Candidate(f"leaf:{user}" if user in names else user, leaf.client, tags, True, not leaf.is_connected)
        for leaf, user, tags in enrolled_leaves(api)
        if leaf.client not in ids
    )


def all_candidates(api: Api) -> list[Candidate]:
    members = candidates(api)
    return leaf_candidates(api, members) + members


def select_members(
    api: Api, params: EventRequest
) -> tuple[list[Candidate], EventRequestResponse] | RequestError:
    """Return the members that a request selects, in the order in which batches take them.

    The second value has the fields of the response that name those which it leaves out.
    """
    if sum((params.to is not None, params.tags is not None, params.all, params.want is not None)) > 1:
        return RequestError("invalid", "a request takes only one of `to`, `tags`, `all` and `want`")
    if params.tags == {} or len(params.to or ()) > SELECTED_MEMBERS_MAX:
        return RequestError("invalid", f"a selection needs a tag, or 1 to {SELECTED_MEMBERS_MAX} names")
    members, topic = candidates(api), decode_topic(params.topic)
    leaves = leaf_candidates(api, members)
    if params.to is not None:
        named = select_by_name(api, params.to, topic, members, leaves)
        return named if isinstance(named, RequestError) else (named, {})
    if api.node.awaits_cluster:
        return NOT_HEARD
    # Leaves come first, because a request that restarts a member cuts off its leaves.
    members = [leaf for leaf in leaves if may_receive(api, leaf.node, topic)] + members
    ungranted = [
        leaf.name
        for leaf in leaves
        if leaf.may_have(params.tags or {}) and not may_receive(api, leaf.node, topic)
    ]
    unasked = [
        candidate.name
        for candidate in members
        if candidate.is_away and not candidate.may_have(params.tags or {})
    ]
    members = [member for member in members if member.may_have(params.tags or {})]
    if not members and ungranted:
        text = f"the selection matches only leaves that may not read the topic, such as {ungranted[0]}"
        return RequestError(NO_MATCH.code, text, f"grant them: {receiving_grant(topic).arguments()}")
    if not members:
        return NO_MATCH
    if len(members) > SELECTED_MEMBERS_MAX:
        text = f"the request selects {len(members)} members; the limit is {SELECTED_MEMBERS_MAX}"
        return RequestError("too_large", text, "select fewer members at a time, by their tags")
    notes: EventRequestResponse = {"unasked": unasked} if unasked else {}
    return members, {**notes, "ungranted": ungranted} if ungranted else notes


def select_by_name(
    api: Api, texts: list[str], topic: str, members: list[Candidate], leaves: list[Candidate]
) -> list[Candidate] | RequestError:
    """Return the members and leaves that `texts` name by name or id, or an error if one cannot be selected.

    Members take precedence, because a leaf can choose how its id begins.
    """
    by_text = index_by_text(leaves) | index_by_text(members)
    named: dict[NodeId, Candidate] = {}
    for text in texts:
        if len(found := by_text.get(text, [])) != 1:
            return name_error(text[:ECHOED_CHARS_MAX], found)
        if found[0].is_leaf and not may_receive(api, found[0].node, topic):
            grant, user = receiving_grant(topic).arguments(), found[0].name.removeprefix("leaf:")
            text = f"the leaf {user} lacks the grant: {grant}"
            return RequestError("not_allowed", text, f"peernode user grant {user} {grant}")
        named[found[0].node] = found[0]
    return list(named.values()) or NO_MATCH


def index_by_text(members: list[Candidate]) -> dict[str, list[Candidate]]:
    by_text: dict[str, list[Candidate]] = {}
    for member in members:
        node_id = node_text(member.node)
        for text in {member.name, node_id, node_id[:ID_PREFIX_CHARS_MIN]}:
            by_text.setdefault(text, []).append(member)
    return by_text


def name_error(name: str, found: list[Candidate]) -> RequestError:
    if found:
        ids = ", ".join(node_text(member.node)[:ID_PREFIX_CHARS_MIN] for member in found)
        kind = "leaves" if found[0].is_leaf else "members"
        return RequestError("invalid", f"several {kind} are named {name!r}", f"select one by its id: {ids}")
    text = f"there is no member or leaf {name!r}, or it has left the cluster"
    return RequestError("not_found", text, NO_MATCH.hint)
