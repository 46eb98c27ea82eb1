"""The `members watch` command, which prints each membership change or runs a child process for it."""

import time
from collections.abc import Iterator, Mapping
from functools import partial
from math import inf
from typing import Any

import click

from ...child_command import run_to_completion
from ...client import Client, NoDaemon, PeernodeError, TimedOut
from ...responses import RosterMember
from ...text.leaves import Leaf
from ...text.point_in_time import format_time
from ..global_options import ClientCommand, Context, client_command
from ..leaf_list import Patience, all_leaves, away_option, problem_text, problems_option
from ..output import one_line
from ..polling import poll
from ..site_alerts import COMMAND_MAX_S, Outbox, SiteAlerts, poll_sites

STATES = ("alive", "stalled", "suspect", "dead", "left")

FIELDS = ("name", "id", "address", "state", "why")
"""The member fields passed to the user's command as PEERNODE_MEMBER_NAME, PEERNODE_MEMBER_ID and so on."""

POLL_MIN_S, POLL_MAX_S = 0.25, 5.0
"""The shortest and the longest interval at which --away and --problems poll the daemon.

Within this range, the interval is a tenth of the duration that was given to the option.
"""


class WatchCommand(ClientCommand):
    """The command `members watch`, which does not accept --state together with --away or --problems.

    It checks that while parsing, so that `peernode service` rejects such a combination too.
    """

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        rest = super().parse_args(context, args)
        if not context.resilient_parsing:
            has_away, has_problems = (context.params[name] is not None for name in ("away_ms", "problem_ms"))
            if context.params["states"] and (has_away or has_problems):
                option = "--away" if has_away else "--problems"
                raise click.UsageError(
                    f"{option} reports members in any state, so it cannot be used with --state", context
                )
        return rest


@client_command("watch", WatchCommand)
@click.option(
    "--state",
    "states",
    multiple=True,
    type=click.Choice(STATES),
    help="Report only changes to this state.",
)
@away_option(
    help="Report instead when a member or a leaf has been away for longer than this, and when it returns. With "
    "--problems, this is the limit for absences, and that one applies to all other problems.",
)
@problems_option(
    help="Report instead when a member or a leaf has been away or has had any problem for longer than this, and "
    "when it is fine again.",
)
@click.argument("command", nargs=-1, metavar="[-- CMD...]")
def watch(
    context: Context,
    states: tuple[str, ...],
    away_ms: int | None,
    problem_ms: int | None,
    command: tuple[str, ...],
) -> None:
    """Print membership changes until interrupted.

    Each line includes the time and the reason. If the daemon restarts, the command prints a notice, waits for it,
    and resumes with the changes made in the meantime.

    With CMD, run CMD for each change, one at a time. CMD receives the environment variables PEERNODE_MEMBER_NAME,
    PEERNODE_MEMBER_STATE, PEERNODE_MEMBER_WHY, PEERNODE_MEMBER_ID and PEERNODE_MEMBER_ADDRESS. If CMD fails, the
    failure is reported and the next change is processed.

    With --away, the state is `away` or `returned`, and CMD also receives PEERNODE_MEMBER_LAST_SEEN. Each absence
    is reported once, even if the daemon restarts. At its start, the command reports the members and leaves that are
    already away. A leaf is reported under the name of its user, and without an address.

    --problems works likewise. The state is `problem` or `fine`, and PEERNODE_MEMBER_PROBLEM has the duration and the
    causes on one line. A further cause that lasts is reported too, and so is a daemon that does not answer. CMD is
    killed after two minutes, and is repeated until it succeeds.

    Give both options if sites are switched off at times. The states are those of --problems. A leaf that is away, or
    a member that was stopped, is then reported only after the time of --away. A member that has died is a problem.

    \b
    peernode members watch
    peernode members watch --state dead -- sh -c 'mail -s "$PEERNODE_MEMBER_NAME is dead" me < /dev/null'
    peernode members watch --problems 10m --away 2d -- ./notify.sh
    """
    if problem_ms is not None:
        watch_problems(context, Patience(problem_ms, away_ms), list(command))
        return
    if away_ms is not None:
        watch_absences(context, away_ms, list(command))
        return
    with context.connect_persistent() as node, node.members_subscribe() as notices:
        context.output.notice("watching; press Ctrl-C to stop")
        for notice in context.stream(notices.hear):
            if notice.method == "lagged":
                lost = notice.params["lost"]
                context.output.notice(
                    f"{lost} changes were lost because this command read them too slowly; see: peernode members"
                )
            elif not states or notice.params["state"] in states:
                change = {name: notice.params[name] for name in (*FIELDS, "run", "at_ms")}
                report(context, change, list(command), {})


def watch_absences(context: Context, away_ms: int, command: list[str]) -> None:
    context.connect_persistent().close()  # waits for the daemon to start
    context.output.notice("watching; press Ctrl-C to stop")
    interval_s = min(max(away_ms / 10_000, POLL_MIN_S), POLL_MAX_S)
    reported: dict[str, str] = {}
    for roster in poll(context, partial(roster_with_leaves, context, set()), lambda _: interval_s):
        for member, state in absence_changes(roster, away_ms, reported):
            seen_ms = member["last_seen_ms"]
            change = {**member, "state": state, "at_ms": int(time.time() * 1000)}
            report(context, change, command, {"last_seen": "" if seen_ms is None else format_time(seen_ms)})


def watch_problems(context: Context, patience: Patience, command: list[str]) -> None:
    def deliver(change: dict[str, Any]) -> bool:
        last_seen = "" if change["last_seen_ms"] is None else format_time(change["last_seen_ms"])
        return report(
            context, change, command, {"problem": change["why"], "last_seen": last_seen}, COMMAND_MAX_S
        )

    shortest_ms = min(limit_ms for limit_ms in patience if limit_ms is not None)
    interval_s = min(max(shortest_ms / 10_000, POLL_MIN_S), POLL_MAX_S)
    alerts, outbox = SiteAlerts(patience), Outbox(deliver, 4 * interval_s)
    for sites in poll_sites(context, interval_s, patience.problem_ms / 1000):
        for site, state in alerts.changes(sites, time.monotonic()):
            problem = problem_text(site, patience) if state == "problem" else ""
            outbox.add({**site, "state": state, "why": problem, "at_ms": int(time.time() * 1000)})
        outbox.flush()


def roster_with_leaves(context: Context, refusals: set[str], node: Client) -> list[RosterMember]:
    """Return the roster, and the leaves in the same form. Each new reason for omitting the leaves is printed."""
    leaves = []
    try:
        leaves = [leaf for leaf in all_leaves(node) if not leaf.get("replaced")]
    except NoDaemon, TimedOut:
        raise
    except PeernodeError as refusal:  # as on a witness, or without the grant `read --status`
        if refusal.code not in refusals:
            refusals.add(refusal.code)
            context.output.notice(f"not watching leaves: {refusal.message}")
    return [*node.roster(), *map(as_roster_member, leaves)]


def as_roster_member(leaf: Leaf) -> RosterMember:
    return {
        "name": leaf["user"],
        "id": leaf["id"],
        "address": "",
        "state": "alive" if leaf["connected"] else "left",
        "why": f"a leaf, last connected to {leaf['member']}",
        "tags": leaf["tags"],
        "version": leaf["version"],
        "self": False,
        "present": leaf["connected"],
        "last_seen_ms": leaf["last_contact_ms"],
        "away_ms": leaf["away_ms"],
    }


def absence_changes(
    roster: list[RosterMember], away_ms: int, reported: dict[str, str]
) -> Iterator[tuple[RosterMember, str]]:
    """Yield (member, "away" or "returned") for each change since the last call.

    `reported` maps the id of each member that was reported as away to its name, and is updated. A machine that was
    reinstalled returns with another id, so it is matched by name. A member that was removed is not reported again.
    """
    by_id = {member["id"]: member for member in roster}
    present_by_name = {member["name"]: member for member in roster if member["present"]}
    for node, name in list(reported.items()):
        member = by_id.get(node) or present_by_name.get(name)
        if member is None or member["present"]:
            del reported[node]
            if member is not None:
                yield member, "returned"
    for member in roster:
        if is_away(member, away_ms) and member["id"] not in reported:
            reported[member["id"]] = member["name"]
            yield member, "away"


def is_away(member: RosterMember, for_ms: int) -> bool:
    return member["away_ms"] > for_ms


def report(
    context: Context,
    change: dict[str, Any],
    command: list[str],
    extra: Mapping[str, str],
    kill_after_s: float = inf,
) -> bool:
    """Print a change, or run the user's command with its `FIELDS` and `extra`. Return whether that has succeeded."""
    if command:
        fields = {**{name: change[name] for name in FIELDS}, **extra}
        variables = {f"PEERNODE_MEMBER_{name.upper()}": value for name, value in fields.items()}
        if code := run_to_completion(command, variables, kill_after_s=kill_after_s).returncode:
            context.output.notice(f"{command[0]} failed for {change['name']}, {change['state']}: exit {code}")
            return False
    elif context.output.is_json:
        context.output.lines([change])
    else:
        texts = [one_line(change[name]) for name in ("name", "state", "why")]
        print(format_time(change["at_ms"]), *texts, sep="  ", flush=True)
    return True
