"""The `status`, `health` and `ok-to-stop` commands, which report a node's state to operators and their tools."""

import time
from contextlib import suppress

import click

from ...client.errors import NoDaemon, PeernodeError, TimedOut
from ...responses import Clock, ConditionsStatus, LeafStatus, OkToStop
from ...system.python_build import ADVICE
from ...text.site_warning import site_warning
from ..global_options import Context, Duration, client_command
from ..leaf_list import all_leaves
from ..output import format_age, one_line, profile_text
from .status_all import (
    collect_rows,
    key_count_text,
    note_omitted_leaves,
    show_health,
    show_status,
)

RECHECK_S = 0.25
CHECK_TIMEOUT_S = 21.0
"""The timeout of one `ok-to-stop` check, which may wait for silent members and `files` or `sql` commands."""

ALL = click.option(
    "--all", "of_all", is_flag=True, help="Query every member, not only this node. Leaves are omitted."
)


@client_command("status")
@ALL
def status(context: Context, of_all: bool) -> None:
    """Show this node's identity, state, storage and member counts.

    The number of keys covers what the node stores, including its shard replicas. It omits the keyspaces that locks,
    `files` and `sql` use by default. In JSON, this number is `user_keys`.

    \b
    peernode status
    peernode status --json
    peernode status --all
    """
    with context.connect() as node:
        if of_all:
            note_omitted_leaves(node, context.note, "status")
            show_status(context.output, collect_rows(node))
            return
        info = node.status()
    if context.output.is_json:
        context.output.document(info)
        return
    members = ", ".join(f"{count} {state}" for state, count in sorted(info["members"].items()))
    refused = ", ".join(f"{count} {reason}" for reason, count in sorted(info["refused"].items()))
    seeds = ", ".join(
        f"{address} rejects this node: {rejection}" for address, rejection in info["refusing_seeds"].items()
    )
    fields = {
        "name": info["name"],
        "id": info["id"],
        "state": info["state"],
        **leaf_fields(info.get("leaf")),
        "not ready": info["first_sync"],
        "data": "" if info["completeness"] == "current" else info["completeness"],
        "address": info["address"],
        "network": profile_text(info),
        "members": members,
        "seeds": seeds,
        "decider": decider_text(info.get("conditions")),
        "keys": key_count_text(info),
        "shards": f"{info['shard_replicas']} replicas, {info['shard_keys']} keys"
        if info["shard_replicas"]
        else "",
        "digest": info["digest"],
        "tombstones": info["markers"] or "",
        "resurrected": info["written_anew"] or "",
        "store": f"{info['store']}, {info['disk_bytes'] >> 20} MiB, {info['used_bytes'] >> 20} MiB in use",
        "memory": memory_text(info["memory_bytes"], info["memory_target_bytes"]),
        "disk sync": f"{info['sync_ms']:.1f} ms" if info["sync_ms"] else "",
        "cluster": info["cluster_id"],
        "up": format_age(info["uptime_ms"]),
        "clock": clock_text(info["clock"]),
        "loop lag": f"{info['loop_lag_ms']:.1f} ms",
        "refused": refused or "-",
        "version": f"{info['version']} (protocol {info['protocol']})",
        "python": f"{info['python']}, {ADVICE}" if info.get("slow_python") else info.get("python", ""),
        "socket": info["socket"],
        "folder": info["data_dir"],
    }
    context.output.fields({name: value for name, value in fields.items() if value != ""})


def decider_text(conditions: ConditionsStatus | None) -> str:
    if conditions is None:
        return ""
    decider = conditions["decider"] or "none yet"
    backup = f", backup {conditions['backup']}" if conditions["backup"] else ""
    exceptions = "".join(f", {mode} in {name}" for name, mode in conditions["keyspace_modes"].items())
    return f"{decider}{backup} (conditions are {conditions['mode']}{exceptions})"


def leaf_fields(leaf: LeafStatus | None) -> dict[str, str]:
    if leaf is None:
        return {}
    return {
        "leaf of": leaf["user"],
        "member": leaf["member"] or "none is connected",
        "grants": "; ".join(leaf["grants"]) or "none",
        "to upload": f"{leaf['waiting_rows']} rows",
    }


def memory_text(used_bytes: int | None, target_bytes: int) -> str:
    used = f"{used_bytes >> 20} MiB, " if used_bytes else ""
    return f"{used}target {target_bytes >> 20} MiB"


def clock_text(clock: Clock) -> str:
    """Describe the problem with this machine's clock, or return "" if there is none."""
    if not clock["suspect"]:
        return ""
    if clock["jump_ms"]:
        return f"suspect: this clock jumped by {clock['jump_ms'] / 1000:+.1f} s while the node was running"
    offsets = ", ".join(f"{name} {ms / 1000:+.1f} s" for name, ms in sorted(clock["offsets_ms"].items()))
    if clock.get("disputed") and offsets:
        return (
            "suspect: this clock differs from other members' clocks, "
            f"and no majority agrees on the time (others: {offsets})"
        )
    text = f"suspect: cluster time differs from this clock by {clock['correction_ms'] / 1000:+.1f} s"
    return f"{text} (others: {offsets})" if offsets else text


@client_command("health")
@click.option(
    "--seen",
    is_flag=True,
    help="Acknowledge past data loss on this node's disk or in a file of `sql keep`, and dismiss the `files` and "
    "`sql` commands that have stopped.",
)
@ALL
def health(context: Context, seen: bool, of_all: bool) -> int:
    """Report whether this node is healthy, and list its known problems.

    The exit code is 0 if the node accepts writes, all members are healthy and have all their data, and no `files` or
    `sql` command on this node is stuck or has stopped. Otherwise it is 8. Leaves with lasting problems only cause a
    warning, and so does a large value that is arriving. Before you stop a node, use `peernode ok-to-stop`.

    \b
    peernode health && echo fine
    """
    with context.connect() as node:
        if seen:
            for problem in node.call("store.seen")["seen"]:
                context.output.notice(f"acknowledged: {one_line(problem)}")
        if of_all:
            note_omitted_leaves(node, context.note, "health")
            rows = collect_rows(node)
            show_health(context.output, rows)
            return 0 if all(row["healthy"] for row in rows) else 8
        report = node.health()
        with suppress(PeernodeError):  # a leaf, or a member that cannot list its leaves yet
            if sites := site_warning(all_leaves(node, with_expected=True)):
                report["warnings"] = [*report.get("warnings", ()), sites]
    if context.output.is_json:
        context.output.document(report)
    else:
        print("healthy" if report["healthy"] else "degraded")
        for reason in (*report["reasons"], *report.get("may_fail", ())):
            print(f"  {one_line(reason)}")
        for warning in report.get("warnings", ()):
            print(f"  warning: {one_line(warning)}")
        if "member_silent_ms" in report:
            print(f"  this leaf last heard its member {format_age(report['member_silent_ms'])} ago")
    return 0 if report["healthy"] else 8


@client_command("ok-to-stop")
@click.option(
    "--wait", type=Duration(), metavar="5m", help="Keep checking for this long. Default: check once."
)
def ok_to_stop(context: Context, wait: int | None) -> int:
    """Check that this node can be stopped without an outage or a lost write.

    The exit code is 0 if every keyspace, shard and majority of voters would stay available, and another member has
    every write that was acknowledged before the command began. Otherwise it is 8, and the reasons are listed.
    That includes the changes that a `files`, `sql sync` or `sql keep --send-only` on this node has yet to send.
    What was configured without redundancy, such as a keyspace with one replica, only causes a warning. So does an
    application under `sql keep`, which the stop will restart, possibly on another machine.

    The command reserves nothing, so stop one node at a time, and check again before the next one.

    \b
    peernode ok-to-stop --wait 10m && systemctl restart peernode
    """
    deadline_s = time.monotonic() + (wait or 0) / 1000
    while True:
        try:
            report = check_stop(context)
        except (NoDaemon, TimedOut) as error:  # the daemon may be starting, or be paused
            if time.monotonic() >= deadline_s:
                raise
            report = {"ok": False, "reasons": [error.message], "warnings": []}
        if report["ok"] or time.monotonic() >= deadline_s:
            break
        context.waits.say("; ".join(report["reasons"]))
        with context.waits.waiting():
            time.sleep(RECHECK_S)
    if context.output.is_json:
        context.output.document(report)
    else:
        print("ok to stop" if report["ok"] else "not ok to stop")
        for line in (*report["reasons"], *(f"warning: {warning}" for warning in report["warnings"])):
            print(f"  {one_line(line)}")
        if not report["ok"]:
            context.output.notice("if waiting does not help, `peernode health` lists the remedies")
    return 0 if report["ok"] else 8


def check_stop(context: Context) -> OkToStop:
    with context.connect() as node:
        node.timeout_s = context.timeout_s if context.has_timeout else CHECK_TIMEOUT_S
        report: OkToStop = node.call("node.ok_to_stop")
    return report


COMMANDS = {"status": status, "health": health, "ok-to-stop": ok_to_stop}
