"""The commands, socket methods and HTTP routes whose results were first recorded for version 0.4."""

from ..waiting import wait_until
from .response_recorder import TIMEOUT_S, ResponseRecorder


def services(recorder: ResponseRecorder) -> None:
    with recorder.background("register", "--service", "web", "--port", "8000", "--node", "n1"):
        wait_until(lambda: recorder.peek("catalog"), TIMEOUT_S, "the instance")
        recorder.run("catalog")
        recorder.call("catalog.list")
        recorder.fetch("GET /v1/catalog")
        recorder.fetch("GET /v1/sd/prometheus/services")
    with recorder.connected():  # the node expects further calls until this connection closes
        recorder.call("kv.keepalive", within_ms=60_000)


def readiness(recorder: ResponseRecorder) -> None:
    recorder.call("sync.wait")
    recorder.run("ok-to-stop")  # n1 is the only voter of a keyspace, so there is a warning
    recorder.call("node.ok_to_stop")
    recorder.fetch("GET /readyz", query="reads")


def file_history(recorder: ResponseRecorder) -> None:
    """Start the bridge on the directory in which `SINCE_0_3` has changed a file, and undo that change."""
    directory = recorder.home / "shared"
    with recorder.background("files keep", str(directory), "--node", "n1"):
        wait_until(lambda: recorder.peek("files history", str(directory)), TIMEOUT_S, "a kept version")
        recorder.run("files history", str(directory))
        recorder.run("files recover", str(directory), "a.conf")
    (directory / "a.conf").write_text("unsent")
    wait_until(  # a node that is catching up refuses
        lambda: "repaired" in recorder.run("files verify", str(directory), "--repair", variant="repair"),
        TIMEOUT_S,
    )


SINCE_0_4 = (services, readiness, file_history)
