"""bridge.heartbeat: the `files` and `sql` commands of this node report their problems, which `health` shows.

A heartbeat is kept in memory for as long as its connection is open. It does not pass through the store, so it also
arrives when the disk is full, and an idle bridge causes no writes.
"""

from collections.abc import Iterator
from typing import Annotated

import msgspec

from ..api.api import Api, FeatureState
from ..api.findings import bridge_problem
from ..api.rpc_types import EmptyResponse, Params, Responder
from ..api.subscriptions import NotificationSink
from ..features.expected_bridges import BoundedText
from ..limits import BRIDGE_PROBLEMS_MAX, BRIDGE_SILENT_S
from ..responses import NodeFinding

BRIDGES: FeatureState[dict[NotificationSink, RunningBridge]] = FeatureState(lambda _: {})
"""The `files` and `sql` commands that are connected, by connection."""


class BridgeHeartbeat(Params, frozen=True):
    """Parameters of `bridge.heartbeat`. `name` identifies the command to users, e.g. `files /etc/nginx`."""

    name: BoundedText
    pid: int
    problems: Annotated[tuple[BoundedText, ...], msgspec.Meta(max_length=BRIDGE_PROBLEMS_MAX)] = ()


class RunningBridge(msgspec.Struct):
    """The last heartbeat of a bridge, and the time of its last request other than a plain `kv.get`."""

    heartbeat: BridgeHeartbeat
    active_s: float


def heartbeat(
    api: Api, params: BridgeHeartbeat, respond: Responder[EmptyResponse], sink: NotificationSink
) -> None:
    """Record the heartbeat of a bridge (a `files` or `sql` command) until its connection closes."""
    bridge = BRIDGES.get(api)[sink] = RunningBridge(params, api.now().mono_s)

    def note_request() -> None:  # a bridge that is busy with a long first copy sends no heartbeats
        bridge.active_s = api.now().mono_s

    sink.on_request = note_request
    sink.call_on_close(RunningBridge, lambda: BRIDGES.get(api).pop(sink, None))
    respond({})


def bridge_problems(api: Api) -> Iterator[NodeFinding]:
    """Yield a finding for each problem of the bridges that are connected to this node."""
    for bridge in BRIDGES.get(api).values():
        last, silent_s = bridge.heartbeat, api.now().mono_s - bridge.active_s
        if silent_s > BRIDGE_SILENT_S:
            yield bridge_problem(
                last.name,
                f"the command has made no progress for {silent_s:.0f} s; "
                f"check whether process {last.pid} is "
                "stopped, or waits for a disk or a database lock, and restart it if it does not recover",
            )
        yield from (bridge_problem(last.name, problem) for problem in last.problems)
