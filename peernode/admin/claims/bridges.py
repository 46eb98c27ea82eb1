"""Asks this node's bridges whether they hold changes back, and serves `bridge.state` and `bridge.dismiss`.

The store cannot show a change that is still in a bridge's directory or database. While someone asks, the response to
`bridge.state` has the number of the latest question. The bridge then looks for changes, and answers with that number.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypedDict

import trio

from ...api.api import Api, FeatureState
from ...api.findings import bridge_prefix
from ...api.rpc_types import Params, Responder
from ...api.subscriptions import NotificationSink
from ...features.expected_bridges import EXPECTED_BRIDGES, BoundedText, BridgeConnection, BridgeIdentity
from ...limits import BRIDGE_ANSWER_S, BRIDGE_PROBLEMS_SHOWN_MAX, CLAIM_POLL_S
from ..bridge_heartbeat import BRIDGES

SILENT = "it has not confirmed that all its changes are sent"
HAS_STOPPED = (
    "it has stopped, and may have changes that the keyspace {keyspace!r} lacks; "
    "start it, or dismiss it with: peernode health --seen"
)
TOO_OLD = "it is older than 0.6, and cannot tell whether all its changes are sent; restart it"


@dataclass
class Questions:
    """The number of the latest question, and how many callers wait for answers."""

    latest: int
    askers: int = 0


QUESTIONS = FeatureState(lambda api: Questions(1000 * max(0, api.now().wall_ms)))
"""The numbers start from the time, so that an answer to an earlier run of the daemon does not count."""


class BridgeState(Params, frozen=True):
    """Parameters of `bridge.state`. `unsent` says what the bridge held back after the question `answered`.

    `exit` says why the bridge is exiting. `is_retired` means that a signal has ended it with nothing unsent.
    """

    bridge: BridgeIdentity
    has_started: bool = False
    answered: int = 0
    unsent: BoundedText = ""
    exit: BoundedText = ""
    is_retired: bool = False


class BridgeQuestion(TypedDict):
    """`is_known` is false in the first response on a connection, which then lacks its heartbeat and its report."""

    question: int | None
    is_known: bool


class BridgeDismiss(Params, frozen=True):
    place: str


class Dismissed(TypedDict):
    dismissed: list[str]


def state(api: Api, params: BridgeState, respond: Responder[BridgeQuestion], sink: NotificationSink) -> None:
    """Record the state of a bridge, and tell it whether someone waits for its answer."""
    expected, questions = EXPECTED_BRIDGES.get(api), QUESTIONS.get(api)
    is_known = sink in expected.running
    if params.exit:
        # On a member, the operator sees the error of a command that has never worked.
        is_harmless = params.is_retired or not expected.has_ever_started(params.bridge)
        is_forgotten = is_harmless and not api.node.config.is_leaf
        expected.note_exit(sink, params.bridge, None if is_forgotten else params.exit)
    else:
        answered = params.answered if params.answered <= questions.latest else 0
        expected.note_running(
            sink, BridgeConnection(params.bridge, params.has_started, answered, params.unsent)
        )
    respond({"question": questions.latest if questions.askers else None, "is_known": is_known})


def dismiss(api: Api, params: BridgeDismiss, respond: Responder[Dismissed]) -> None:
    """Stop expecting the stopped bridges of a directory or database."""
    bridges = EXPECTED_BRIDGES.get(api).dismiss(lambda it: it.place == params.place)
    respond({"dismissed": [it.command for it in bridges]})


async def ask_bridges(api: Api, *, counts_stopped: bool = True) -> tuple[list[str], list[str]]:
    """Wait until the bridges have stored all earlier changes. Return the reasons to doubt that, and warnings.

    A bridge that has vanished is waited for too, because it may be reconnecting after a restart of the daemon.
    """
    expected, questions = EXPECTED_BRIDGES.get(api), QUESTIONS.get(api)
    number = questions.latest = questions.latest + 1

    def holders() -> dict[BridgeIdentity, str]:
        return {
            it.identity: f"it holds changes back: {it.unsent}" if it.answered >= number else SILENT
            for it in expected.running.values()
            if it.identity.sends and (it.unsent or it.answered < number)
        }

    def stopped() -> dict[BridgeIdentity, str]:
        return {bridge: why for bridge, why in expected.stopped().items() if bridge.sends and counts_stopped}

    questions.askers += 1
    try:
        with trio.move_on_after(BRIDGE_ANSWER_S):
            while holders() or "" in stopped().values():  # noqa: ASYNC110
                await trio.sleep(CLAIM_POLL_S)
    finally:
        questions.askers -= 1
    doubts = holders() | {it: HAS_STOPPED.format(keyspace=it.keyspace) for it in stopped()}
    reasons = [bridge_prefix(bridge.command) + text for bridge, text in doubts.items()]
    warnings: list[str] = []
    # A rolling upgrade of the members restarts each daemon before its bridges.
    (reasons if api.node.config.is_leaf else warnings).extend(
        bridge_prefix(it.heartbeat.name) + TOO_OLD
        for sink, it in BRIDGES.get(api).items()
        if not sink.calls_on_close(BridgeConnection)
    )
    return reasons[:BRIDGE_PROBLEMS_SHOWN_MAX], warnings[:BRIDGE_PROBLEMS_SHOWN_MAX]
