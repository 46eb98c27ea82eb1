"""Asks this node's `files` and `sql` commands (its bridges) whether they have unsent changes.

This module serves `bridge.state`, `bridge.lost` and `bridge.dismiss`.

The store cannot show a change that is still in a bridge's directory or database, so the daemon has to ask. While a
caller such as `ok-to-stop` waits, each response to `bridge.state` has the number of the daemon's latest request. The
bridge then checks for changes, and reports the result together with that number.
"""

from collections.abc import Iterator
from typing import TypedDict

import msgspec
import trio

from ...api.api import Api, FeatureState
from ...api.findings import bridge_prefix, bridge_problem
from ...api.rpc_types import EmptyResponse, Params, Responder
from ...api.subscriptions import NotificationSink
from ...features.access.redaction import visible_finding
from ...features.expected_bridges import (
    EXPECTED_BRIDGES,
    BoundedText,
    BridgeConnection,
    BridgeIdentity,
)
from ...features.leaves.expected_services import is_needed_by_leaves
from ...features.lost_commits import LOST_COMMITS, LostFile
from ...features.writer_handover import WRITER_HANDOVER
from ...limits import BRIDGE_ANSWER_S, BRIDGE_PROBLEMS_SHOWN_MAX, CLAIM_POLL_S
from ...responses import NodeFinding
from ..bridge_heartbeat import BRIDGES

SILENT = "it has not confirmed that all its changes are sent"
HAS_STOPPED = "it has stopped ({why}){loss}; start it, or dismiss it with: peernode health --seen"
MAY_HOLD_CHANGES = ", and may have changes that the keyspace {keyspace!r} lacks"
AWAITED = "waiting for it to connect, because this node has just started"
RETURN_S = 15.0
"""The grace period after a member's start, in which its missing `files`, `sql` and `reply` commands raise no alarm.

They may still be restarting, so `health` says that it waits for them, and `members.problems` omits them. One that has
failed since the member's start is reported as stopped at once.
"""
NO_STATE = "it does not report whether all its changes are sent; upgrade and restart it"


class Questions(msgspec.Struct):
    """Numbers the daemon's requests to its `files` and `sql` commands to report their unsent changes.

    `latest` is the last number, and `askers` counts the callers that wait for the answers.
    """

    latest: int
    askers: int = 0


QUESTIONS = FeatureState(lambda api: Questions(1000 * max(0, api.now().wall_ms)))
"""The counter of this node's requests for the unsent changes of its `files` and `sql` commands.

The numbers start from the time, so an answer from before a restart does not count.
"""


class BridgeState(Params, frozen=True):
    """Parameters of `bridge.state`, with which a `files`, `sql` or `reply` command tells the daemon its state.

    `unsent` describes the changes that the command had not sent when it answered the daemon's request number
    `answered`. `exit` is set when the command is exiting, and gives the reason. `is_orderly` means that the exit is
    not due to an error, and `is_retired` that no changes are left unsent either. `is_service` means that a service
    manager runs the command, which is therefore expected to start again. A failover writer sets `unsent` without
    being asked, for as long as a stop of the daemon could lose its commits. The text then says what a stop will do.
    """

    bridge: BridgeIdentity
    has_started: bool = False
    answered: int = 0
    unsent: BoundedText = ""
    exit: BoundedText = ""
    is_retired: bool = False
    is_orderly: bool = False
    is_service: bool = False


class BridgeQuestion(TypedDict):
    """The response to `bridge.state`, with which the daemon can ask the calling command for its unsent changes.

    `question` is the number of the daemon's latest such request, or None if no caller is waiting for an answer.
    `is_known` is false in the first response on a connection, when the daemon lacks the calling command's heartbeat
    and report. `stop_in_ms` is None unless the daemon is stopping, or a voter without which a failover writer has no
    majority. It then says how much longer that node waits for the writer.
    """

    question: int | None
    is_known: bool
    stop_in_ms: int | None


class BridgeLost(Params, frozen=True):
    """Parameters of `bridge.lost`. `path` is where a former failover writer has saved its unreplicated commits.

    A sender describes its loss in `text` instead.
    """

    bridge: BridgeIdentity
    path: BoundedText
    text: BoundedText = ""


class BridgeDismiss(Params, frozen=True):
    place: str


class Dismissed(TypedDict):
    dismissed: list[str]


def state(api: Api, params: BridgeState, respond: Responder[BridgeQuestion], sink: NotificationSink) -> None:
    """Record the state of a `files` or `sql` command, and tell it whether a caller waits for its unsent changes."""
    expected, questions = EXPECTED_BRIDGES.get(api), QUESTIONS.get(api)
    is_known = sink in expected.running
    if params.exit:
        # A person who runs a command on a member sees it end, but the leaves do not. A responder holds no data.
        is_watched = not params.is_service and (not api.node.config.is_leaf or params.bridge.kind == "reply")
        has_worked = expected.has_ever_started(params.bridge)
        is_watched = is_watched and not (has_worked and is_needed_by_leaves(api, params.bridge))
        is_harmless = params.is_retired or not has_worked
        expected.note_exit(
            sink,
            params.bridge,
            None if is_watched and is_harmless else params.exit,
            is_failure=not params.is_orderly,
            is_excused=is_watched and params.is_orderly,
        )
    else:
        answered = params.answered if params.answered <= questions.latest else 0
        expected.note_running(
            sink, BridgeConnection(params.bridge, params.has_started, answered, params.unsent)
        )
    question = questions.latest if questions.askers else None
    stop_in_ms = WRITER_HANDOVER.get(api).stop_in_ms(params.bridge)
    respond({"question": question, "is_known": is_known, "stop_in_ms": stop_in_ms})


def lost(api: Api, params: BridgeLost, respond: Responder[EmptyResponse]) -> None:
    """Have `health` name a file with commits that a failover has lost, until an operator acknowledges it."""
    LOST_COMMITS.get(api).add(LostFile(params.bridge, params.path, params.text))
    respond({})


def dismiss(api: Api, params: BridgeDismiss, respond: Responder[Dismissed]) -> None:
    """Stop reporting the stopped `files` or `sql` commands of a directory or database as a problem."""
    bridges = EXPECTED_BRIDGES.get(api).dismiss(lambda identity: identity.place == params.place)
    respond({"dismissed": [bridge.command for bridge in bridges]})


def stopped_bridge_problems(api: Api) -> Iterator[NodeFinding]:
    """Yield a finding for each expected `files`, `sql` or `reply` command that is not running, or keeps failing."""
    is_leaf, expected = api.node.config.is_leaf, EXPECTED_BRIDGES.get(api)
    is_overdue = is_leaf or api.uptime_ms >= 1000 * RETURN_S
    for bridge, why in expected.failing(counts_loops=is_leaf).items():
        if is_overdue or expected.has_failed(bridge):
            yield bridge_problem(bridge.command, HAS_STOPPED.format(why=why, loss=""))
        else:
            yield {**bridge_problem(bridge.command, AWAITED), "level": "warning", "is_awaited": True}


def lost_commit_problems(api: Api) -> Iterator[NodeFinding]:
    """Yield a finding for each unacknowledged file with commits that a failover has lost."""
    for file in LOST_COMMITS.get(api).files:
        remedy = "copy what you need, and then run: peernode health --seen"
        yield bridge_problem(file.bridge.command, f"{file.problem}; {remedy}")


async def ask_bridges(
    api: Api, *, counts_stopped: bool = True, stopper: NotificationSink | None = None
) -> tuple[list[str], list[str]]:
    """Wait until this node's `files` and `sql` commands (bridges) have stored all earlier changes.

    The wait lasts at most `BRIDGE_ANSWER_S`. Returns two lists of messages: the reasons why some changes may still be
    unsent, and warnings.

    A bridge that has disconnected without giving a reason is waited for too, because it may be reconnecting after a
    restart of the daemon. `stopper` is the client that has called `ok-to-stop`, if any. For that client, the messages
    say why a bridge has exited and what a stop does to each failover writer. On a leaf, they also name the stopped
    bridges that only receive.
    """
    expected, questions = EXPECTED_BRIDGES.get(api), QUESTIONS.get(api)
    counts_receivers = stopper is not None and api.node.config.is_leaf
    number = questions.latest = questions.latest + 1

    def holders() -> dict[BridgeIdentity, str]:
        return {
            connection.identity: f"it holds changes back: {connection.unsent}"
            if connection.answered >= number
            else SILENT
            for connection in expected.running.values()
            if connection.identity.sends and (connection.unsent or connection.answered < number)
        }

    def stopped() -> dict[BridgeIdentity, str]:
        bridges = expected.stopped() if counts_stopped else {}
        return {bridge: why for bridge, why in bridges.items() if bridge.sends or counts_receivers}

    questions.askers += 1
    try:
        with trio.move_on_after(BRIDGE_ANSWER_S):
            while holders() or "" in stopped().values():  # noqa: ASYNC110
                await trio.sleep(CLAIM_POLL_S)
    finally:
        questions.askers -= 1
    reasons = [bridge_prefix(bridge.command) + text for bridge, text in holders().items()]
    for bridge in stopped():
        loss = MAY_HOLD_CHANGES.format(keyspace=bridge.keyspace) * bridge.sends
        text = HAS_STOPPED.format(
            why=expected.why_stopped(bridge) if stopper else "see: peernode health", loss=loss
        )
        finding = bridge_problem(bridge.command, text)  # the reason may name a key
        reasons.append((visible_finding(stopper.login, finding) if stopper else finding)["text"])
    writers = WRITER_HANDOVER.get(api).writers if stopper else []
    warnings = [bridge_prefix(writer.identity.command) + writer.unsent for writer in writers]
    # Any client may call `bridge.heartbeat` without `bridge.state`.
    (reasons if api.node.config.is_leaf else warnings).extend(
        bridge_prefix(bridge.heartbeat.name) + NO_STATE
        for sink, bridge in BRIDGES.get(api).items()
        if not sink.calls_on_close(BridgeConnection)
    )
    return reasons[:BRIDGE_PROBLEMS_SHOWN_MAX], warnings[:BRIDGE_PROBLEMS_SHOWN_MAX]
