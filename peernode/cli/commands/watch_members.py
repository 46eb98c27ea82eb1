"""The `members watch` command, which prints each membership change or runs a child process for it."""

from __future__ import annotations

from typing import Any

import click

from ...bridges.child_command import run_to_completion
from ...text.point_in_time import format_time
from ..global_options import Context, client_command
from ..output import one_line

STATES = ("alive", "stalled", "suspect", "dead", "left")

FIELDS = ("name", "id", "address", "state", "why")
"""The member fields passed to the user's command as PEERNODE_MEMBER_NAME, PEERNODE_MEMBER_ID and so on."""


@client_command("watch")
@click.option(
    "--state",
    "states",
    multiple=True,
    type=click.Choice(STATES),
    help="Report only changes to this state.",
)
@click.argument("command", nargs=-1, metavar="[-- CMD...]")
def watch(context: Context, states: tuple[str, ...], command: tuple[str, ...]) -> None:
    """Print membership changes until interrupted.

    Each line includes the time and the reason. If the daemon restarts, the command prints a notice, waits for it,
    and resumes with the changes made in the meantime.

    With CMD, run CMD for each change, one at a time. CMD receives the environment variables PEERNODE_MEMBER_NAME,
    PEERNODE_MEMBER_STATE, PEERNODE_MEMBER_WHY, PEERNODE_MEMBER_ID and PEERNODE_MEMBER_ADDRESS. If CMD fails, the
    failure is reported and the next change is processed.

    \b
    peernode members watch
    peernode members watch --state dead -- sh -c 'mail -s "$PEERNODE_MEMBER_NAME is dead" me < /dev/null'
    """
    with context.connect_persistent() as node, node.members_subscribe() as notices:
        context.output.notice("watching; press Ctrl-C to stop")
        for notice in context.stream(notices.hear):
            if notice.method == "lagged":
                lost = notice.params["lost"]
                context.output.notice(
                    f"{lost} changes were lost because this command read them too slowly; see: peernode members"
                )
            elif not states or notice.params["state"] in states:
                handle_change(context, notice.params, list(command))


def handle_change(context: Context, change: dict[str, Any], command: list[str]) -> None:
    fields = {name: change[name] for name in (*FIELDS, "run", "at_ms")}
    if command:
        run_handler(context, fields, command)
    elif context.output.is_json:
        context.output.lines([fields])
    else:
        texts = [one_line(fields[name]) for name in ("name", "state", "why")]
        print(format_time(fields["at_ms"]), *texts, sep="  ", flush=True)


def run_handler(context: Context, change: dict[str, Any], command: list[str]) -> None:
    variables = {f"PEERNODE_MEMBER_{name.upper()}": change[name] for name in FIELDS}
    result = run_to_completion(command, variables)
    if result.returncode:
        context.output.notice(
            f"{command[0]} failed for {change['name']}, {change['state']}: exit {result.returncode}"
        )
