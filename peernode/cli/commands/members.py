"""The membership commands: `members`, `join`, `leave`, `forget` and `revoke`."""

import stat
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import Any

import click

from ...client.errors import NoDaemon, NotAllowed, PeernodeError, TimedOut
from ...responses import Member, RosterMember
from ...system import daemon_registry
from ...text.leaves import Leaf
from ...text.pasted_input import as_utf8
from ...text.point_in_time import format_time
from .. import argument_parsers
from ..completion import MEMBERS
from ..confirmations import call_confirmed
from ..global_options import Context, client_command, client_group
from ..leaf_list import away_option
from ..output import EXIT_DEGRADED, format_age, one_line, profile_text
from ..waiting import NOTICE_AFTER_S
from .tags import own_tags
from .watch_members import STATES, is_away, watch

HANDOFF_TIMEOUT_S = 7 * 86_400.0
"""How long `leave` waits for shard replicas to move. The daemon itself waits indefinitely."""
JOIN_TIMEOUT_S, JOIN_POLL_S = 15.0, 0.1
"""How long to wait for a daemon to restart in another cluster, and the polling interval during that wait."""
KEEPS_JOINING = "the daemon keeps trying to join"

KEY_FILE_BYTES_MAX = 10_000
"""The size limit of a cluster key file. A real key has fewer than 200 bytes."""
CLUSTER_KEY = click.option(
    "--key",
    "key_file",
    type=argument_parsers.SecretFileName(path_type=Path),
    metavar="FILE",
    help="Cluster key file. Default: cluster.key in the data directory of the node that handles the command.",
)


@client_command("join")
@click.argument("seeds", nargs=-1, metavar="HOST:PORT...", callback=argument_parsers.seeds)
@click.option("--ticket", metavar="T", help="Ticket printed by `peernode invite`.")
def join(context: Context, seeds: tuple[str, ...], ticket: str | None) -> None:
    """Connect a running node to more members by address.

    The command exits with 7 if another cluster answers at an address. The node keeps trying an address that does
    not answer.

    With --ticket, the node can also move to another cluster, provided that it is the only member of its own and has
    no keys. The command then returns when the node has joined. If the ticket is rejected, the daemon exits, as it
    would at startup.

    \b
    peernode join 10.0.0.5:7755
    peernode join --ticket pn1...
    """
    if not seeds and ticket is None:
        raise click.UsageError("Missing argument 'HOST:PORT...'.")
    with context.connect() as node:
        daemon = next((one for one in daemon_registry.running() if Path(one.socket) == node.path), None)
        response = node.call("cluster.join", seeds=list(seeds), ticket=ticket)
    if "cluster_id" in response:
        with context.waits.waiting(KEEPS_JOINING):
            wait_until_joined(context, response["cluster_id"], daemon)
    context.output.result(
        response, f"connecting to {', '.join(response['seeds'])}; see: peernode members, peernode status"
    )


def wait_until_joined(context: Context, cluster_id: str, daemon: daemon_registry.Registration | None) -> None:
    """Wait until the daemon has restarted as a member of the cluster `cluster_id`.

    The daemon keeps its process id, but does not respond for a while. Raises NotAllowed if the daemon exits, which
    means that its ticket was rejected, and TimedOut if joining takes too long.
    """
    started_s = time.monotonic()
    while (waited_s := time.monotonic() - started_s) < max(JOIN_TIMEOUT_S, context.timeout_s):
        if waited_s >= NOTICE_AFTER_S:
            context.waits.say("the node has restarted, and needs a member of the other cluster to admit it")
        with suppress(NoDaemon, TimedOut), context.connect() as node:
            if node.status()["cluster_id"] == cluster_id and len(node.members()) > 1:
                return
        if daemon is not None and daemon_registry.process_started(daemon.pid) != daemon.started:
            raise NotAllowed(
                "the ticket was refused, and the daemon has exited",
                hint="see the daemon's log for the reason, "
                "then restart it with a new ticket: peernode run --ticket T",
            )
        time.sleep(JOIN_POLL_S)
    raise TimedOut(
        "timed out waiting for the node to join the cluster",
        hint=f"{KEEPS_JOINING}; see its log for the reason",
    )


@client_command("leave")
@click.option(
    "--force", is_flag=True, help="Leave even if shards or blobs then have too few copies, or none."
)
@click.option("--cancel", is_flag=True, help="Stop handing off shards, and stay in the cluster.")
def leave(context: Context, force: bool, cancel: bool) -> None:
    """Leave the cluster gracefully and stop the daemon.

    The command returns once the node has handed over any writes that only it has, and notified the other members.
    If it is the writer under `sql keep`, the application is stopped first, and a standby takes over. The node rejoins
    the cluster on the next `peernode run`.

    If the node holds replicas of sharded keyspaces, the command waits until other members have taken them over. It
    is refused if too few eligible members would remain. Interrupting the command does not stop the handoff, but
    --cancel does. It is also refused while the remaining members lack writes or blobs that this node has, or a
    complete copy.

    \b
    peernode leave --node b
    """
    with context.connect() as node:
        is_only_hub = not cancel and is_needed_by_sites(node.members())
        if cancel:
            node.call("cluster.leave", cancel=True)
        else:
            if (replicas := node.status()["shard_replicas"]) and not context.output.is_json:
                context.output.notice(f"shard replicas to hand off first: {replicas}")
            if not context.has_timeout:
                node.timeout_s = HANDOFF_TIMEOUT_S
            node.call("cluster.leave", force=force or None, wait=True)
    context.output.result({"leaving": not cancel}, "staying" if cancel else "leaving")
    if is_only_hub:
        context.output.notice(
            "warning: this was the only hub, so the members behind NAT cannot reach each other now; start it again, "
            "or start a new hub at the same address, with the cluster secret or a ticket from one of them"
        )


def is_needed_by_sites(members: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the first member is a hub, other members are behind NAT, and no other hub is alive."""
    own, *others = members
    has_sites = any(other["behind_nat"] and other["state"] != "left" for other in others)
    has_other_hub = any(not other["behind_nat"] and other["state"] == "alive" for other in others)
    return has_sites and not has_other_hub and not own["behind_nat"]


@client_command("forget")
@click.argument("name", metavar="NAME", callback=argument_parsers.node, shell_complete=MEMBERS)
def forget(context: Context, name: str) -> None:
    """Remove a dead or departed member from all member lists.

    `members --away` stops listing the member too. The member rejoins automatically if it starts again.

    \b
    peernode forget b
    """
    with context.connect() as node:
        removed = node.call("cluster.forget", name=name)
    context.output.result(removed, f"forgot {removed['name']} ({removed['id'][:8]})")
    warn_of_only_copies(context, removed, "start it again to get them back")


def warn_of_only_copies(context: Context, removed: dict[str, Any], remedy: str) -> None:
    if context.output.is_json:
        return
    for shards in removed.get("only_copies", ()):
        context.output.notice(
            f"warning: {removed['name']} has the only copy of {one_line(shards)}; {remedy}, "
            "or give the keys up with: peernode keyspace rebalance NAME --force"
        )


@client_command("revoke")
@click.argument("name", metavar="NAME", callback=argument_parsers.node, shell_complete=MEMBERS)
@CLUSTER_KEY
@click.option(
    "--with-invited",
    is_flag=True,
    help="Also ban the members, leaves and clients that this member admitted. A thief may have added some.",
)
def revoke(context: Context, name: str, key_file: Path | None, with_invited: bool) -> None:
    """Ban a member from the cluster permanently.

    All nodes disconnect from the member, and its identity key can never join again. The data that it wrote is kept.
    This command requires the cluster key. The first node generated that key and printed its path when it created
    the cluster. Leaves and remote clients that the member admitted keep their access if their ticket named a user.

    Exit code 5 means that some members have not confirmed the ban yet. Repeat the command to wait again.

    \b
    peernode revoke b
    peernode revoke b --key /media/stick/cluster.key
    """
    key = read_key_file(key_file) if key_file is not None else None
    with context.connect() as node:
        try:
            revoked = call_confirmed(
                context, node, "cluster.revoke", name=name, key=key, with_invited=with_invited or None
            )
        except TimedOut as error:
            if "revoked" in error.details and not context.output.is_json:
                warn_of_remains(context, error.details["revoked"])
            raise
    if context.output.is_json:
        context.output.document(revoked)
        return
    suffix = ", along with all members that it admitted" if with_invited else ""
    context.output.notice(f"revoked {revoked['name']} ({revoked['id'][:8]}) permanently{suffix}")
    warn_of_remains(context, revoked)


def warn_of_remains(context: Context, revoked: dict[str, Any]) -> None:
    warn_of_only_copies(context, revoked, "restore a backup")
    for secret in revoked.get("secrets", ()):
        context.output.notice(
            f"warning: {revoked['name']} may know the secret {secret[:8]}, which still admits new nodes; "
            f"run `peernode secret retire {secret[:8]} --key FILE`, and then create a new secret"
        )
    if users := revoked.get("locked_out"):
        context.output.notice(
            f"warning: leaves or remote clients of these users are locked out: {', '.join(users)}; "
            "give each a new ticket from `peernode invite --client --user NAME`"
        )
    if users := revoked.get("kept"):
        context.output.notice(
            f"the leaves and remote clients of these users keep their access: {', '.join(users)}; "
            f"if {revoked['name']} was stolen, check them with `peernode user log`"
        )
    if revoked["invited"]:
        context.output.notice(
            "the members that the revoked member admitted remain in the cluster: "
            f"{', '.join(revoked['invited'])}; check that you recognize them"
        )


def read_key_file(file: Path) -> bytes:
    """Read a cluster key file. Raises PeernodeError if it is too large or accessible to other users."""
    info = file.stat()
    if info.st_size > KEY_FILE_BYTES_MAX:
        raise PeernodeError(
            f"{file} is too large to be a cluster key: it has {info.st_size} bytes", code="invalid"
        )
    if stat.S_IMODE(info.st_mode) & 0o077:
        raise NotAllowed(
            f"the key file {file} is accessible to other users",
            hint=f"restrict its permissions: chmod 600 {quote(str(file))}",
        )
    return as_utf8(file.read_bytes())


@client_group("members")
@click.option("--state", type=click.Choice(STATES), help="List only members in this state.")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="K[=V]",
    help="List only members with this tag. All given tags must match.",
)
@away_option(
    help="List only members that have been away for longer than this, and exit with 8 if there are any. "
    "For leaves, use `peernode leaf list --away`.",
)
def members(context: Context, state: str | None, tags: tuple[str, ...], away_ms: int | None) -> int:
    """List all known members, starting with this node.

    The WHY column gives the reason for each member's state. Use `members watch` to follow changes.

    --away also lists stopped members, and those that have been gone for so long that the member list has dropped
    them. The time during which this node was down or cut off does not count toward a member's absence. If this node
    is cut off from the other members, it lists itself as away.

    \b
    peernode members
    peernode members --state dead --json
    peernode members --away 10m
    peernode members watch -- ./notify.sh
    """
    if away_ms is not None:
        return list_away(context, state, tags, away_ms)
    with context.connect() as node:
        if tags:
            node.status()  # refuses a user from whom tags are hidden, and who would get an empty list
        selected = [m for m in node.members() if matches(m, state, tags)]
        may_fail: list[str] = []
        if any("witness" in member["roles"] for member in selected):
            with suppress(NotAllowed):  # the list itself needs no grant
                may_fail = node.health().get("may_fail", [])
    output = context.output
    if output.is_json:
        output.json_list(selected)
    else:
        now_ms = int(time.time() * 1000)
        rows = [member_row(member, now_ms) for member in selected]
        header: tuple[str, ...] = ("NAME", "STATE", "FOR", "ADDRESS", "ID", "RTT", "TAGS", "WHY")
        if len({member["version"] for member in selected if member["state"] != "left"}) > 1:
            header = (*header[:-1], "VERSION", header[-1])
            rows = [
                (*row[:-1], member["version"], row[-1]) for row, member in zip(rows, selected, strict=True)
            ]
        output.table(header, rows)
        for line in may_fail:
            output.notice(line)
    return 0


def list_away(context: Context, state: str | None, tags: tuple[str, ...], away_ms: int) -> int:
    with context.connect() as node:
        if tags:
            node.status()  # as in `members`
        away = [
            member for member in node.roster() if is_away(member, away_ms) and matches(member, state, tags)
        ]
    output = context.output
    if output.is_json:
        output.json_list(away)
    elif away:
        output.table(("NAME", "STATE", "AWAY", "LAST SEEN", "ID", "TAGS", "WHY"), list(map(away_row, away)))
    else:
        output.notice("no member is known to have been away for that long")
    return EXIT_DEGRADED if away else 0


def away_row(member: RosterMember) -> tuple[object, ...]:
    seen_ms = member["last_seen_ms"]
    seen = "-" if seen_ms is None else format_time(seen_ms)
    away = format_age(member["away_ms"])
    return (member["name"], member["state"], away, seen, member["id"][:8], tags_text(member), member["why"])


def tags_text(member: Member | RosterMember | Leaf) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(member["tags"].items())) or "-"


def matches(member: Member | RosterMember, state: str | None, tags: tuple[str, ...]) -> bool:
    member_tags = {text for key, value in member["tags"].items() for text in (key, f"{key}={value}")}
    return state in (None, member["state"]) and {*map(argument_parsers.to_nfc, member_tags)}.issuperset(
        map(argument_parsers.to_nfc, tags)
    )


def member_row(member: Member, now_ms: int) -> tuple[object, ...]:
    rtt = "-" if member["rtt_ms"] is None else f"{member['rtt_ms']:.1f}ms"
    since = format_age(now_ms - member["since_ms"])
    name = member["name"]
    state = member["state"]
    address = member["address"]
    notes = ["witness"] * ("witness" in member["roles"]) + ["behind NAT"] * member["behind_nat"]
    reason = "; ".join(filter(None, (*notes, profile_text(member), member["why"])))
    return (name, state, since, address, member["id"][:8], rtt, tags_text(member), reason)


members.add_command(watch)

COMMANDS = {
    "forget": forget,
    "join": join,
    "leave": leave,
    "members": members,
    "revoke": revoke,
    "tags": own_tags,
}
