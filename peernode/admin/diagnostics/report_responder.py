"""Serves this node's diagnostic reports to the rest of the cluster.

Every daemon replies to request events on `REPORT_TOPIC`, so an operator can inspect all nodes through one of them,
without access to the other machines.

A request is a JSON object whose `about` field names the report. The reply has the node's `id`, and the report in a
field of that name. `client/diagnostic_reports.py` defines the report formats.
"""

import time
from collections.abc import Callable
from typing import Any

import msgspec

from peernode.protocol.types import node_text

from ...activity_reports import MetricsReport
from ...api.api import Api
from ...api.report_requests import ReportRequest, decode_request
from ...api.reported_findings import kind_of
from ...api.subscriptions import NotificationSink
from ...features.events import methods as event
from ...method_table import REPORT_TOPIC
from ...responses import NodeFinding
from ...version import VERSION
from ..key_counts import shard_counts, user_key_count
from ..log import read_log_page
from .doctor_checks import ProbeRunner
from .health import health_findings
from .trace import trace_key

ReportSender = Callable[[object], None]


def start(api: Api) -> None:
    """Subscribe to the report topic and start replying to requests for this node's diagnostics."""
    probe_runner = ProbeRunner(api)
    api.runtime.nursery.start_soon(probe_runner.run)
    own_id = node_text(api.node.node_id)

    reports: dict[str, Callable[[ReportRequest, ReportSender], None]] = {
        "log": lambda request, send_report: send_report(
            read_log_page(api, request.after.get(own_id), request.last)
        ),
        "trail": lambda request, send_report: send_report(trace_key(api, request.keyspace, request.key)),
        "examination": lambda _, send_report: probe_runner.request(send_report),
    }

    def on_notification(method: str, params: dict[str, Any], always: bool) -> bool:
        if method == "event":
            request = decode_request(params["data"])

            def send(payload: bytes) -> None:
                event.reply(api, event.EventReplyParams(params["request"], payload), lambda _: None, sink)

            def send_report(report: object) -> None:
                send(encode_reply(api, request, report))

            if request.about == "figures":
                send(figures_reply(api, request))
            elif request.about in reports:
                reports[request.about](request, send_report)
            else:
                send_report(None)
        return True

    sink = NotificationSink(on_notification)
    event.answer_requests(api, REPORT_TOPIC, sink)


def encode_reply(api: Api, request: ReportRequest, report: object, **fields: object) -> bytes:
    document = {"id": node_text(api.node.node_id), request.about: report, **fields}
    if request.with_links:
        document["links"] = [
            node_text(node) for node in api.node.live_peers(api.now()) if node not in api.node.indirect_peers
        ]
    if request.with_shard_counts:
        document["shard_counts"] = shard_counts(api)
    return msgspec.json.encode(document)


def figures_reply(api: Api, request: ReportRequest) -> bytes:
    findings = list(health_findings(api))
    kinds = [kind_of(finding) for finding in findings]
    return encode_reply(api, request, metrics_report(api, findings), reason_kinds=kinds)


def metrics_report(api: Api, findings: list[NodeFinding]) -> MetricsReport:
    node, runtime = api.node, api.runtime
    return {
        "version": VERSION,
        "uptime_ms": api.uptime_ms,
        "keys": api.store.queries.content.keys,
        "user_keys": user_key_count(api),
        "digest": f"{api.store.queries.content.content_digest:032x}",
        "disk_bytes": runtime.disk.store_bytes()[0],
        "behind": max((api.store.queries.lag(member).behind for member in node.members), default=0),
        "reasons": [finding["text"] for finding in findings],
        "written": api.store.queries.own_head,
        "stored": runtime.write_trace.stored_count,
        "requests": api.shared.requests + api.shared.redis.calls.total(),
        "received_bytes": runtime.links.traffic.received,
        "sent_bytes": runtime.links.traffic.sent,
        "cpu_ms": round(time.process_time() * 1000),
        "sync_ms": round(runtime.disk.health.sync_s * 1000, 3),
        "loop_lag_ms": round(runtime.lag_ms, 3),
    }
