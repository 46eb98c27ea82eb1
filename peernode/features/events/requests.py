"""Runs `event.request` in batches of members, and serves the responders' calls to start and answer it.

admin/requests.py selects the recipients. The core runs one batch of members at a time, and `StagedRequest` decides
whether the next one follows. protocol/features/events/permits.py explains why a responder needs the requester's
permission (a permit) to start.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Annotated, NamedTuple, NotRequired, TypedDict

import msgspec

from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.events.deliveries import SendBid
from peernode.protocol.features.events.messages import Answer, PermitRequest
from peernode.protocol.features.events.request_reply import EndRequest
from peernode.protocol.features.events.selected import RequestMembers, not_selected, share_bytes
from peernode.protocol.limits import (
    CLOSE_TEXT_CHARS_MAX,
    ERROR_OUTPUT_CHARS_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.outcomes import (
    MemberResult,
    MemberResults,
    PermitDecision,
    SubscriberReply,
    Verdict,
)
from peernode.protocol.types import NodeId, node_text

from ...api.api import Api
from ...api.call_shares import CALL_SHARES, REPLY_BYTES
from ...api.display_names import name_of
from ...api.rpc_types import EmptyResponse, Responder
from ...api.subscriptions import NotificationSink
from ...text.cut_output import is_cut, without_partial_character
from .health import minute_text
from .methods import BidParams, EventRequest, decode_topic, parse_bid

NOT_REACHED = "an earlier batch did not succeed"
INVALID_BID = RequestError("invalid", "`request` is not the id of a request that needs a permit")


class EventPermit(BidParams, frozen=True):
    """Parameters of `event.permit`, with which a responder asks the requester for permission to start a request.

    The `permit` notification that answers it repeats `attempt`.
    """

    attempt: Annotated[int, msgspec.Meta(ge=1, le=1 << 53)]


class EventAnswer(BidParams, frozen=True):
    """Parameters of `event.answer`, with which a responder replies to a request.

    A failure has `error`, `exit_code` and `stderr`, and its output in `data`.
    """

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
    stdout: NotRequired[bytes]


class EventRequestResponse(TypedDict, total=False):
    """Response to `event.request`.

    A request that selects no members by name, by tags or with `all` gets only the first four fields. `stderr` and
    `stdout` have one item for each of `replies`: the responder's output, if it has failed. `unasked` names the absent
    members that were left out because their last known tags do not match, and `ungranted` the leaves that
    were left out because their users may not read the topic.
    """

    replies: list[ReplyView]
    stderr: list[str]
    stdout: list[bytes]
    silent: list[str]
    results: list[ResultView]
    subscription: int
    members: list[str]
    unasked: list[str]
    ungranted: list[str]


class Candidate(NamedTuple):
    """A member or a leaf that a request can select. `tags` is None if they are unknown."""

    name: str
    node: NodeId
    tags: Mapping[str, str] | None
    is_leaf: bool = False
    is_away: bool = False

    def may_have(self, tags: Mapping[str, str]) -> bool:
        return self.tags is None or tags.items() <= self.tags.items()


def reply_view(api: Api, received: SubscriberReply) -> ReplyView:
    origin = name_of(api, received.node)
    if received.data is None:
        return {"origin": origin, "error": received.error}
    return {"origin": origin, "data": received.data}


class StagedRequest:
    """Runs a request on one batch of members after another, and reports exactly one result for each member.

    `list_candidates` returns the members with their present tags, which may change from one batch to the next.
    """

    def __init__(
        self,
        api: Api,
        params: EventRequest,
        members: list[Candidate],
        sink: NotificationSink,
        report: Callable[[ResultView], object],
        list_candidates: Callable[[], list[Candidate]],
    ) -> None:
        self._list_candidates = list_candidates
        self._api = api
        self._params = params
        self._sink = sink
        self._report = report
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
        """Receive the results of one batch of members."""
        if isinstance(outcome, MemberResults):
            self._report_new(outcome)
            has_succeeded = all(
                result.verdict is Verdict.OK or result.is_skipped for result in outcome.results
            )
            if has_succeeded and self._remaining and any(not result.is_skipped for result in outcome.results):
                self._drop_untagged()
            if has_succeeded and self._remaining and not self._is_abandoned:
                self._run_batch()
                return
        self._sink.on_hang_up.pop(self, None)
        CALL_SHARES.get(self._api).release(REPLY_BYTES, self)
        reason = outcome.message if isinstance(outcome, RequestError) else NOT_REACHED
        for node, name in self._remaining.items():
            self._report(
                result_view(self._api, name, MemberResult(node, Verdict.NOT_DELIVERED, error=reason))
            )

    def _report_new(self, outcome: MemberResults) -> None:
        for result in outcome.results:
            if result.node in self._remaining:
                self._report(result_view(self._api, self._remaining.pop(result.node), result))

    def _drop_untagged(self) -> None:
        """Report the remaining members whose tags no longer match the request as not selected, and skip them.

        A member that has since become unreachable cannot report the mismatch itself, and would fail its batch.
        """
        if tags := self._params.tags:
            untagged = (
                candidate.node for candidate in self._list_candidates() if not candidate.may_have(tags)
            )
            self._report_new(MemberResults(tuple(map(not_selected, untagged))))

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
                params.skip_away,
                params.tags or {},
            )
        )

    def _abandon(self) -> None:
        self._is_abandoned = True
        self._api.dispatch(EndRequest(self))


def result_view(api: Api, name: str, result: MemberResult) -> ResultView:
    view: ResultView = {"member": name, "id": node_text(result.node), "status": result.verdict.value}
    output = without_partial_character(result.data) if result.is_truncated else result.data
    is_truncated = result.is_truncated or is_cut(output, VALUE_BYTES_MAX)
    if result.verdict is Verdict.OK:
        view["data"], view["truncated"] = output, is_truncated
    elif output:
        view["stdout"], view["truncated"] = output, is_truncated
    if result.busy_ms:
        since = minute_text(api, result.busy_ms)
        view["error"] = f"the responder has been busy for {result.busy_ms // 1000} s, since {since}"
    elif result.error:
        view["error"] = result.error
    if result.exit_code is not None:
        view["exit_code"] = result.exit_code
    if result.stderr:
        view["stderr"] = result.stderr
    return view


# Responders


def permit(api: Api, params: EventPermit, respond: Responder[EmptyResponse], sink: NotificationSink) -> None:
    """Ask the requester for permission to start its request now.

    A `permit` notification follows: {request, attempt, valid_ms}.
    """
    if (parsed := parse_bid(params.request)) is None:
        respond(INVALID_BID)
        return
    respond({})
    notify = partial(notify_decision, sink, params.request, params.attempt)
    api.dispatch(SendBid(notify, parsed[0], PermitRequest(parsed[1], params.attempt)))


def answer(api: Api, params: EventAnswer, respond: Responder[EmptyResponse], sink: NotificationSink) -> None:
    """Answer a request. A `permit` notification with `attempt` 0 follows when the answer is no longer needed."""
    if (parsed := parse_bid(params.request)) is None:
        respond(INVALID_BID)
    elif len(params.data) > VALUE_BYTES_MAX:
        text = f"the reply has {len(params.data)} bytes of data; the limit is {VALUE_BYTES_MAX}"
        respond(RequestError("too_large", text))
    else:
        data, error = (params.data, "") if params.error is None else (None, params.error)
        stderr = params.stderr[-ERROR_OUTPUT_CHARS_MAX:]
        stdout = params.data if data is None else b""
        message = Answer(parsed[1], data, error[:CLOSE_TEXT_CHARS_MAX], params.exit_code, stderr, stdout)
        respond({})
        api.dispatch(SendBid(partial(notify_decision, sink, params.request, 0), parsed[0], message))


def notify_decision(sink: NotificationSink, request_id: str, attempt: int, decision: PermitDecision) -> None:
    sink.notify(
        "permit", {"request": request_id, "attempt": attempt, "valid_ms": decision.valid_ms}, always=True
    )
