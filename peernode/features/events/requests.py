"""Request methods: sending a request to all or to selected members, and the permits and answers of responders.

A request ends when its client disconnects. The core runs one batch of members at a time, and `StagedRequest` decides
whether the next one follows. protocol/features/events/permits.py explains permits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Annotated, NamedTuple, NotRequired, TypedDict

import msgspec

from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.events.deliveries import SendClaim
from peernode.protocol.features.events.messages import Answer, PermitRequest
from peernode.protocol.features.events.request_reply import EndRequest, PublishRequest, check_event
from peernode.protocol.features.events.selected import RequestMembers, share_bytes
from peernode.protocol.limits import (
    CLOSE_TEXT_CHARS_MAX,
    ERROR_OUTPUT_CHARS_MAX,
    SELECTED_MEMBERS_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.outcomes import (
    CollectedReplies,
    MemberResult,
    MemberResults,
    PermitDecision,
    SubscriberReply,
    Verdict,
)
from peernode.protocol.types import NodeId, node_text

from ...api.access.reserved_topics import BRIDGE_TOPICS, DAEMON_TOPIC_ERROR, DAEMON_TOPICS
from ...api.api import Api
from ...api.call_shares import CALL_SHARES, REPLY_BYTES
from ...api.display_names import name_of
from ...api.rpc_types import EmptyResponse, Responder
from ...api.subscriptions import NotificationSink
from ...limits import ECHOED_CHARS_MAX
from ...method_table import REPORT_TOPIC
from ..access.admin_calls import log_request
from ..leaves.selection import enrolled_leaves, may_receive, receiving_grant
from .methods import ClaimParams, EventRequest, decode_topic, parse_claim

ID_PREFIX_CHARS_MIN = 8
NOT_REACHED = "an earlier batch did not succeed"
NO_MATCH = RequestError(
    "not_found",
    "the selection matches no member, and no leaf that may read the topic",
    "to list them, run `peernode members` and `peernode leaf list`",
)
INVALID_CLAIM = RequestError("invalid", "`request` is not the id of a request that needs a permit")


class EventPermit(ClaimParams, frozen=True):
    """Parameters of `event.permit`. The `permit` notification repeats `attempt`."""

    attempt: Annotated[int, msgspec.Meta(ge=1, le=1 << 53)]


class EventAnswer(ClaimParams, frozen=True):
    """Parameters of `event.answer`. A failure has `error` instead of `data`, with `exit_code` and `stderr`."""

    data: bytes = b""
    error: str | None = None
    exit_code: Annotated[int, msgspec.Meta(ge=-255, le=255)] | None = None
    stderr: str = ""


class ReplyView(TypedDict):
    origin: str
    data: NotRequired[bytes]
    error: NotRequired[str]


class ResultView(TypedDict):
    member: str
    id: str
    status: str
    data: NotRequired[bytes]
    truncated: NotRequired[bool]
    error: NotRequired[str]
    exit_code: NotRequired[int]
    stderr: NotRequired[str]


class EventRequestResponse(TypedDict, total=False):
    """Response to `event.request`.

    A request without a selection gets the first three fields. `stderr` has one item for each item of `replies`.
    """

    replies: list[ReplyView]
    stderr: list[str]
    silent: list[str]
    results: list[ResultView]
    subscription: int
    members: list[str]


class Candidate(NamedTuple):
    """A member or a leaf that a request can select."""

    name: str
    node: NodeId
    tags: Mapping[str, str]
    is_leaf: bool = False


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
    elif params.batch or params.stream:
        respond(RequestError("invalid", "`batch` and `stream` need a selection: `to`, `tags` or `all`"))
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
            response["silent"] = sorted(names[node] for node in outcome.silent)
        respond(response)

    topic = decode_topic(params.topic)
    if not is_internal:
        log_request(api, sink, topic, "")
        sink.on_hang_up[on_outcome] = partial(api.dispatch, EndRequest(on_outcome))
    api.dispatch(
        PublishRequest(on_outcome, topic, params.data, params.timeout_ms, params.want or 0, frozenset(names))
    )


def reply_view(api: Api, received: SubscriberReply) -> ReplyView:
    origin = name_of(api, received.node)
    return (
        {"origin": origin, "error": received.error}
        if received.data is None
        else {"origin": origin, "data": received.data}
    )


def request_selected(
    api: Api, params: EventRequest, respond: Responder[EventRequestResponse], sink: NotificationSink
) -> None:
    members = select_members(api, params)
    if isinstance(members, RequestError):
        respond(members)
        return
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
            respond({"results": [results[node_text(member.node)] for member in members]})

    if subscription is not None:
        respond({"subscription": subscription.id, "members": [member.name for member in members]})
    log_request(api, sink, decode_topic(params.topic), ",".join(member.name for member in members))
    StagedRequest(api, params, members, sink, report).start()


class StagedRequest:
    """Runs a request on one batch of members after another, and reports exactly one result for each member."""

    def __init__(
        self,
        api: Api,
        params: EventRequest,
        members: list[Candidate],
        sink: NotificationSink,
        report: Callable[[ResultView], object],
    ) -> None:
        self._api, self._params, self._sink, self._report = api, params, sink, report
        self._remaining, self._total = {member.node: member.name for member in members}, len(members)
        self._leaves = frozenset(member.node for member in members if member.is_leaf)
        self._is_abandoned = False

    def start(self) -> None:
        self._sink.on_hang_up[self] = self._abandon
        size = self._total * share_bytes(self._total)
        if refusal := CALL_SHARES.get(self._api).take(REPLY_BYTES, self, self._sink.user, size):
            self(refusal)
        else:
            self._run_batch()

    def __call__(self, outcome: Outcome) -> None:
        """Receive the outcome of a batch."""
        if isinstance(outcome, MemberResults):
            self._report_new(outcome)
            has_succeeded = all(result.verdict is Verdict.OK for result in outcome.results)
            if has_succeeded and self._remaining and not self._is_abandoned:
                self._run_batch()
                return
        self._sink.on_hang_up.pop(self, None)
        CALL_SHARES.get(self._api).release(REPLY_BYTES, self)
        reason = outcome.message if isinstance(outcome, RequestError) else NOT_REACHED
        for node, name in self._remaining.items():
            self._report(result_view(name, MemberResult(node, Verdict.NOT_DELIVERED, error=reason)))

    def _report_new(self, outcome: MemberResults) -> None:
        for result in outcome.results:
            if result.node in self._remaining:
                self._report(result_view(self._remaining.pop(result.node), result))

    def _run_batch(self) -> None:
        params, batch = self._params, tuple(self._remaining)[: self._params.batch]
        topic = decode_topic(params.topic)
        self._api.dispatch(
            RequestMembers(
                self,
                topic,
                params.data,
                batch,
                params.timeout_ms,
                self._total,
                self._report_new,
                self._leaves,
            )
        )

    def _abandon(self) -> None:
        self._is_abandoned = True
        self._api.dispatch(EndRequest(self))


def result_view(name: str, result: MemberResult) -> ResultView:
    view: ResultView = {"member": name, "id": node_text(result.node), "status": result.verdict.value}
    if result.verdict is Verdict.OK:
        view["data"], view["truncated"] = result.data, result.is_truncated
    if result.error:
        view["error"] = result.error
    if result.exit_code is not None:
        view["exit_code"] = result.exit_code
    if result.stderr:
        view["stderr"] = result.stderr
    return view


# Selection


def candidates(api: Api) -> list[Candidate]:
    """Return the members that a request can select, including absent ones, sorted by name.

    This node comes last, because the request may restart it.
    """
    roster = api.node.attendance(api.now()).items()
    members = {node: Candidate(it.entry.name, node, dict(it.entry.tags)) for node, it in roster}
    for node, member in api.node.members.items():
        if api.node.may_serve(member):
            members[node] = Candidate(member.record.name, node, dict(member.record.tags))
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
        Candidate(f"leaf:{user}" if user in names else user, leaf, tags, is_leaf=True)
        for user, leaf, tags in enrolled_leaves(api)
        if leaf not in ids
    )


def select_members(api: Api, params: EventRequest) -> list[Candidate] | RequestError:
    """Return the members that a request selects, in the order in which batches take them."""
    if sum((params.to is not None, params.tags is not None, params.all, params.want is not None)) > 1:
        return RequestError("invalid", "a request takes only one of `to`, `tags`, `all` and `want`")
    if params.tags == {} or len(params.to or ()) > SELECTED_MEMBERS_MAX:
        return RequestError("invalid", f"a selection needs a tag, or 1 to {SELECTED_MEMBERS_MAX} names")
    members, topic = candidates(api), decode_topic(params.topic)
    leaves = leaf_candidates(api, members)
    if params.to is not None:
        return select_by_name(api, params.to, topic, members, leaves)
    # Leaves come first, because a request that restarts a member cuts off its leaves.
    members = [leaf for leaf in leaves if may_receive(api, leaf.node, topic)] + members
    if params.tags is not None:
        members = [member for member in members if params.tags.items() <= member.tags.items()]
    if not members:
        return NO_MATCH
    if len(members) > SELECTED_MEMBERS_MAX:
        text = f"the request selects {len(members)} members; the limit is {SELECTED_MEMBERS_MAX}"
        return RequestError("too_large", text, "select fewer members at a time, by their tags")
    return members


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


# Responders


def permit(api: Api, params: EventPermit, respond: Responder[EmptyResponse], sink: NotificationSink) -> None:
    """Ask for the permit to start a request. A `permit` notification follows: {request, attempt, valid_ms}."""
    if (parsed := parse_claim(params.request)) is None:
        respond(INVALID_CLAIM)
        return
    respond({})
    notify = partial(notify_decision, sink, params.request, params.attempt)
    api.dispatch(SendClaim(notify, parsed[0], PermitRequest(parsed[1], params.attempt)))


def answer(api: Api, params: EventAnswer, respond: Responder[EmptyResponse], sink: NotificationSink) -> None:
    """Answer a request. A `permit` notification with `attempt` 0 follows when the answer is no longer needed."""
    if (parsed := parse_claim(params.request)) is None:
        respond(INVALID_CLAIM)
    elif len(params.data) > VALUE_BYTES_MAX:
        text = f"the reply has {len(params.data)} bytes of data; the limit is {VALUE_BYTES_MAX}"
        respond(RequestError("too_large", text))
    else:
        data, error = (params.data, "") if params.error is None else (None, params.error)
        stderr = params.stderr[-ERROR_OUTPUT_CHARS_MAX:]
        message = Answer(parsed[1], data, error[:CLOSE_TEXT_CHARS_MAX], params.exit_code, stderr)
        respond({})
        api.dispatch(SendClaim(partial(notify_decision, sink, params.request, 0), parsed[0], message))


def notify_decision(sink: NotificationSink, request_id: str, attempt: int, decision: PermitDecision) -> None:
    sink.notify(
        "permit", {"request": request_id, "attempt": attempt, "valid_ms": decision.valid_ms}, always=True
    )
