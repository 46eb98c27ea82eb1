"""The commands, socket methods and HTTP routes whose results were first recorded for version 0.6."""

from ..waiting import wait_until
from .response_recorder import TIMEOUT_S, ResponseRecorder


def stopped_bridge(recorder: ResponseRecorder) -> None:
    """Report the exit of a service, record the problem that it causes, and dismiss it."""
    bridge = {"kind": "files", "place": "/srv/stopped", "keyspace": "menus", "role": ""}
    with recorder.connected():
        recorder.call("bridge.state", bridge=bridge, has_started=True, is_service=True)
        recorder.call("bridge.state", bridge=bridge, exit="it has failed", is_service=True)
    with recorder.background("members watch", "--problems", "1s") as watch:
        watch.first_line(variant="problems")
    recorder.call("members.problems")
    assert recorder.call("bridge.dismiss", place=bridge["place"])["dismissed"]


def sender_report(recorder: ResponseRecorder) -> None:
    recorder.call("bridge.sent", keyspace="till", version=[1, 1, 1], age_ms=0)
    wait_until(lambda: recorder.call("bridge.senders")["items"], TIMEOUT_S, "the report of a sender")


def leaf_overview(recorder: ResponseRecorder) -> None:
    recorder.fetch("GET /v1/overview/leaves")


SINCE_0_6 = (stopped_bridge, sender_report, leaf_overview)
