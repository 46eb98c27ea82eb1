"""The commands, socket methods and HTTP routes whose results were first recorded for version 0.5."""

import sqlite3
from contextlib import closing

from ..waiting import wait_until
from .response_recorder import TIMEOUT_S, ResponseRecorder


def unanswered_request(recorder: ResponseRecorder) -> None:
    """Let a request time out, because otherwise it depends on timing whether any member is `silent`."""
    with recorder.connected():
        recorder.call("event.subscribe", pattern="ignored", answers=True)
        assert recorder.call("event.request", topic="ignored", timeout_ms=100)["silent"]
        recorder.hear("event")


def selected_requests(recorder: ResponseRecorder) -> None:
    """Ask n1, which succeeds or fails, and n2, which has no responder."""
    with recorder.background("reply", "fleet", "--node", "n1", "--", "sh"):
        for script in ("echo done", "echo failed >&2; exit 3"):
            recorder.run("request", "fleet", script, "--all", "--timeout", "30s", variant="selected")

    with recorder.connected():  # the subscription lasts as long as this connection
        recorder.call("event.subscribe", pattern="job", answers=True, permits=True, variant="permits")
        recorder.hear("responding")
        selection = {"topic": "job", "to": ["n1"], "timeout_ms": 30_000}
        number = recorder.send("event.request", **selection)
        answer_with_permit(recorder, data="done")
        recorder.wait_response("event.request: selected", number)
        recorder.call("event.request", **selection, stream=True, variant="stream")
        answer_with_permit(recorder, error="failed", exit_code=3, stderr="why")
        recorder.hear("result")


def answer_with_permit(recorder: ResponseRecorder, **answer: object) -> None:
    request = recorder.hear("event")["request"]
    recorder.call("event.permit", request=request, attempt=1)
    recorder.hear("permit")
    recorder.call("event.answer", request=request, **answer)
    recorder.hear("permit")  # confirms the answer


def identity_backup(recorder: ResponseRecorder) -> None:
    archive, directory = str(recorder.home / "n1.tar"), str(recorder.home / "restored")
    with recorder.connected():  # the copy lasts as long as this connection, and a backup needs its own
        recorder.call("store.copy")
    wait_until(lambda: "error" not in recorder.peek("backup", "--identity", archive), TIMEOUT_S, "a backup")
    recorder.run("backup", "--identity", archive, variant="identity")
    recorder.run("restore", "--identity", archive, "--data-dir", directory, node="", variant="identity")


def sent_database(recorder: ResponseRecorder) -> None:
    till, copy = (str(recorder.home / f"{name}.db") for name in ("till", "copy"))
    with closing(sqlite3.connect(till)) as database:
        database.execute("CREATE TABLE sale (id INTEGER PRIMARY KEY)")

    def has_history() -> bool:
        found = recorder.peek("sql history", copy)
        return isinstance(found, list) and [it["status"] for it in found] == ["recoverable"]

    with (
        recorder.background("sql keep", till, "-k", "till", "--send-only", "--node", "n2"),
        recorder.background("sql keep", copy, "-k", "till", "--receive-only", "--node", "n1"),
    ):
        wait_until(has_history, TIMEOUT_S, "a state in the history")
        recorder.run("sql history", copy)
        recorder.run("sql recover", copy, "--to", str(recorder.home / "current.db"))
        recorder.run("sql recover", copy, "--before", "0s", "--to", str(recorder.home / "earlier.db"))


def leaves(recorder: ResponseRecorder) -> None:
    """List a leaf that runs a bridge. Then remove its user, so that no later response includes the leaf."""
    recorder.peek("keyspace create", "menus", "--policy", "manual")
    recorder.run("user add", "shop", "--write", "menus", variant="grants")
    ticket = recorder.call("ticket.create", client=True, user="shop", variant="user")["ticket"]
    (directory := recorder.home / "menus").mkdir()
    (directory / "lunch").write_text("soup")

    def is_reported() -> bool:
        return any(it["bridges"] and it["last_upload_ms"] for it in recorder.peek("leaf list"))

    with recorder.background("run", "--name", "shop", "--leaf", "--ticket", ticket, "--tag", "a=b") as leaf:
        leaf.first_line(variant="leaf")
        with recorder.background("files keep", str(directory), "-k", "menus", "--node", "shop"):
            wait_until(is_reported, TIMEOUT_S, "the summary and the upload of the leaf")
            recorder.run("status", node="shop", variant="leaf")
            recorder.run("leaf list")
            recorder.call("leaf.list")
    recorder.call("user.remove", name="shop")


def roster(recorder: ResponseRecorder) -> None:
    recorder.call("members.roster")
    recorder.call("members.reports")
    recorder.fetch("GET /v1/roster")


def absences(recorder: ResponseRecorder) -> None:
    """Record what needs a revoked member and an absent one. The caller provides both."""
    recorder.call("members.revocations")
    with recorder.background("members watch", "--away", "1s") as watch:
        watch.first_line(variant="away")
    recorder.run("members", "--away", "1s", variant="away")


SINCE_0_5 = (unanswered_request, selected_requests, identity_backup, sent_database, leaves, roster)
