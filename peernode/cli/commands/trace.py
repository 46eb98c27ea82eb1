"""The `trace` command: shows how the last writes of a key propagated, by combining the history of every node."""

from base64 import b64encode
from collections.abc import Iterator
from os import fsencode
from typing import TypedDict

import click

from ...activity_reports import KeyTrace, TraceStep, Write
from ...client.diagnostic_reports import collect_reports, missing_report_reason
from ...client.errors import NotFound, PeernodeError
from ...responses import Member
from ...text.json_bytes import jsonable
from ...text.point_in_time import format_time
from .. import argument_parsers
from ..global_options import Context, client_command
from ..output import format_age, one_line, printable
from .kv_crud import KEYSPACE

MemberTraces = list[tuple[Member, KeyTrace | None]]

STEP_TEXTS = {
    "taken": "accepted from a client and synced to disk",
    "stored": "synced to disk",
    "fetched": "synced to disk, fetched from {cause}",
    "lost": "received, but already superseded by {cause}",
    "replaced": "replaced by {cause}",
    "erased": "expired; the value was erased",
    "dropped": "tombstone purged from disk (the record that the key was deleted or expired)",
    "holds": "stored at an unknown time, before this node's trace history begins (as after a restart)",
    "skipped": "never received, because a later write arrived first",
    "held back": "deferred, because the write's timestamp is in the future on this node",
    "lacks": "not received yet by this node",
    "forgotten": "this node has another version or none, and its trace history begins after this write",
    "silent": "unknown; {cause}",
}
"""The message for each possible state of a write on a node. The first seven states come with a time."""


class TimelineStep(TypedDict):
    """One event or state of a write on one node. `what` is a key of `STEP_TEXTS`."""

    node: str
    what: str
    at_ms: int | None
    cause: str | None


class WriteTimeline(TypedDict):
    """The history of one write on all nodes. `held_by` lists the nodes where it is the current version."""

    version: str
    what: str
    by: str | None
    at_ms: int
    held_by: list[str]
    steps: list[TimelineStep]


@client_command("trace")
@click.argument("key")
@KEYSPACE
@click.option(
    "--version", metavar="V", callback=argument_parsers.version, help="Show only the write with this version."
)
@click.option("-n", "--limit", type=click.IntRange(1), default=3, metavar="N", help="Show the last N writes.")
def trace(context: Context, key: str, keyspace: str | None, version: str | None, limit: int) -> None:
    """Show how the last writes to a key reached each node.

    For each write, the output shows which node accepted it, when each node stored it, and which write replaced it.
    Times are in cluster time. Each node keeps the history of its last 20,000 to 60,000 writes until it restarts.

    With --json, each write has `steps` with the fields node, at_ms, cause and what. `what` is one of: taken (from a
    client), stored, fetched (from the node in `cause`), lost or replaced (by the version in `cause`), erased
    (expired), dropped (tombstone purged), skipped (a later write arrived first), lacks, held back (by a node of
    version 1.0), silent (no response), and holds or forgotten (present or absent, and older than the node's history).

    \b
    peernode trace color
    peernode trace color --limit 10 --json
    """
    key_bytes, keyspace = fsencode(key), keyspace or "default"
    with context.connect() as node:
        # Raises if the key or keyspace is invalid.
        node.call("kv.scan", keyspace=keyspace, prefix=key_bytes, limit=1)
        (location,) = node.call_many([("keyspace.locate", {"name": keyspace, "key": key_bytes})])
        if not isinstance(location, PeernodeError):
            raise PeernodeError(
                f"the keyspace {keyspace!r} is sharded: a trace would send the key to members without a replica",
                code="invalid",
                hint="to see which members hold the key, run: peernode keyspace locate KEYSPACE KEY",
            )
        traces = collect_reports(node, "trail", keyspace=keyspace, key=b64encode(key_bytes).decode())
    timelines = [timeline for timeline in build_timelines(traces) if version in (None, timeline["version"])][
        -limit:
    ]
    if not timelines:
        hint = "; ".join(missing_report_reason(member) for member, key_trace in traces if key_trace is None)
        which = "any write" if version is None else f"the write {version}"
        raise NotFound(f"no node has a record of {which} to the key {printable(key_bytes)!r}", hint=hint)
    if context.output.is_json:
        context.output.document(jsonable({"key": key_bytes, "keyspace": keyspace, "writes": timelines}))
    else:
        print(
            "\n\n".join(
                "\n".join(map(one_line, format_timeline(timeline, build_timelines(traces))))
                for timeline in timelines
            )
        )


def build_timelines(traces: MemberTraces) -> list[WriteTimeline]:
    """Return a timeline for each write that appears in any node's trace, oldest first."""
    writes = {
        write["version"]: write for _, key_trace in traces if key_trace for write in key_trace["writes"]
    }
    return [
        build_timeline(write, traces)
        for write in sorted(writes.values(), key=lambda write: write["order"][-1])
    ]


def build_timeline(write: Write, traces: MemberTraces) -> WriteTimeline:
    steps = [step for member, key_trace in traces for step in member_steps(write, member, key_trace)]
    steps.sort(key=lambda step: (step["what"] != "taken", step["at_ms"] is None, step["at_ms"] or 0))
    version = write["version"]
    held_by = [member["name"] for member, key_trace in traces if key_trace and key_trace["holds"] == version]
    return WriteTimeline(
        version=version,
        what=write["what"],
        by=write["by"],
        at_ms=write["at_ms"],
        held_by=held_by,
        steps=steps,
    )


def member_steps(write: Write, member: Member, key_trace: KeyTrace | None) -> Iterator[TimelineStep]:
    name = member["name"]
    if key_trace is None:
        yield TimelineStep(node=name, what="silent", at_ms=None, cause=missing_report_reason(member))
        return
    steps: dict[str, TraceStep] = {}
    for step in (step for step in key_trace["steps"] if step["version"] == write["version"]):
        # Keep the first: a superseded write is resent until the version vector covers it.
        steps.setdefault(step["what"], step)
    if not steps.keys() & {"stored", "fetched", "lost"}:
        yield TimelineStep(node=name, what=infer_state(write, key_trace), at_ms=None, cause=None)
    for kind, step in steps.items():
        is_author = kind == "stored" and name == write["by"]
        yield TimelineStep(
            node=name, what="taken" if is_author else kind, at_ms=step["at_ms"], cause=step["cause"]
        )


def infer_state(write: Write, key_trace: KeyTrace) -> str:
    """Infer the state of a write on a node whose trace does not record the write's arrival."""
    if key_trace["holds"] == write["version"]:
        return "holds"
    if write["at_ms"] <= key_trace["since_ms"]:
        return "forgotten"
    if any(supersedes(later, write) for later in key_trace["writes"]):
        return "skipped"
    return "held back" if write["by"] in key_trace["held_back"] else "lacks"


def supersedes(later: Write, write: Write) -> bool:
    """Return whether `later` replaces `write`.

    A counter update replaces only an earlier counter update by the same node. A write to a row of a collection
    replaces only a write to the same row.
    """
    if later.get("row") != write.get("row"):
        return False
    if "count" in (later["what"], write["what"]) and (later["what"], later["by"]) != (
        write["what"],
        write["by"],
    ):
        return False
    return later["order"] > write["order"]


def format_timeline(timeline: WriteTimeline, all_timelines: list[WriteTimeline]) -> Iterator[str]:
    labels = {
        other["version"]: f"{other['by'] or 'the voters'}, {other['what']} at {time_of_day(other)}"
        for other in all_timelines
    }
    holders = f"; now on {', '.join(timeline['held_by'])}" if timeline["held_by"] else ""
    yield (
        f"{timeline['what']} by {timeline['by'] or 'the voters'} at {format_time(timeline['at_ms'])}, "
        f"version {timeline['version']}{holders}"
    )
    width = max(len(step["node"]) for step in timeline["steps"])
    for step in timeline["steps"]:
        delay = "" if step["at_ms"] is None else format_delay(step["at_ms"] - timeline["at_ms"])
        text = STEP_TEXTS.get(step["what"], step["what"]).format(
            cause=labels.get(step["cause"] or "", step["cause"])
        )
        yield f"  {step['node']:<{width}}  {delay:>8}  {text}"


def time_of_day(timeline: WriteTimeline) -> str:
    return format_time(timeline["at_ms"]).partition("T")[2]


def format_delay(ms: int) -> str:
    if abs(ms) < 1000:
        return f"{ms:+} ms"
    return f"{ms / 1000:+.1f} s" if ms < 1_000_000 else f"+{format_age(ms)}"


COMMANDS = {"trace": trace}
