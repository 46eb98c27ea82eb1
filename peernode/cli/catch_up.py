"""Waits until reads through a node see all that the reachable members hold, before a backup or an export."""

import time
from collections.abc import Sequence

from ..client import Client
from ..client.calls.requests import RpcRequest
from ..client.errors import PeernodeError
from ..client.transport.channel import Channel
from ..responses import CaughtUp, MissingData
from .formats.directory import Skipped
from .output import Output, one_line
from .transfer_summary import TransferSummary

FIRST_WAIT_MS = 1000
WAIT_MS_MAX = 32_000
PATIENCE_S = 6.0
"""How long missing data is waited for while nothing arrives. A replica that has just restarted takes less."""
OVERHEAD_S = 15.0
"""The time that `sync.wait` may need beyond its own wait, for the members to answer and for the shards."""


def catch_up(node: Client, output: Output, sharded: Sequence[str] | None) -> CaughtUp:
    """Wait for as long as writes keep arriving, and return what is missing in the end.

    `sharded` names the sharded keyspaces to include, or is None for all.
    """
    wait_ms = FIRST_WAIT_MS
    until_s = time.monotonic() + PATIENCE_S
    shown = ""
    while True:
        with Channel(node.path, timeout_s=node.timeout_s + OVERHEAD_S + wait_ms / 1000) as channel:
            result = channel.call(
                RpcRequest[CaughtUp]("sync.wait", {"keyspaces": sharded, "timeout_ms": wait_ms})
            )
        awaited = awaited_parts(result)
        if result["has_progress"]:
            wait_ms, until_s = min(2 * wait_ms, WAIT_MS_MAX), time.monotonic() + PATIENCE_S
        if not awaited or time.monotonic() >= until_s:
            return result
        if (text := describe(awaited)) != shown and not output.is_json:
            output.notice(f"waiting: {one_line(shown := text)}")


def require_all(result: CaughtUp, hint: str) -> None:
    """Raise PeernodeError if reads would miss data that still exists."""
    if awaited := awaited_parts(result):
        raise PeernodeError(
            f"nothing was saved: {describe(awaited)}", code="unavailable", hint=hint, retryable=True
        )


def report_gaps(result: CaughtUp, report: TransferSummary) -> None:
    """Add the unreached members to a summary as a note, and all missing data as failures."""
    if names := result["unreachable"]:
        report.extra_fields["unreachable"] = names
        report.notes.append(
            f"could not reach {', '.join(names)}: writes that no other member has are not included"
        )
    if "leaf_of" in result:
        report.extra_fields["leaf_of"] = user = result["leaf_of"]
        report.notes.append(f"this node is a leaf: it holds only its local keys, and those granted to {user}")
    if result["missing"]:
        report.extra_fields["missing"] = result["missing"]
    for missing in result["missing"]:
        reason = one_line(missing["reason"])
        if missing["state"] == "lost":
            reason = f"this node has lost data: {reason}; `peernode health --seen` accepts the loss"
        report.skip(Skipped(missing.get("keyspace", "*").encode(), reason, is_failure=True))


def awaited_parts(result: CaughtUp) -> list[MissingData]:
    return [missing for missing in result["missing"] if missing["state"] in ("behind", "unavailable")]


def describe(missing: list[MissingData]) -> str:
    more = f" (and {len(missing) - 1} more)" if len(missing) > 1 else ""
    return missing[0]["reason"] + more
