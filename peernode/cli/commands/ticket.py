"""The `invite` and `ticket` commands, which manage the credentials that admit new nodes and remote clients."""

from typing import Any

import click

from ...text.point_in_time import format_time
from .. import argument_parsers
from ..confirmations import call_confirmed, confirm_lockout
from ..global_options import Context, Duration, client_command, plain_group

TTL = click.option(
    "--ttl",
    type=Duration(),
    default="15m",
    metavar="15m",
    help="How long the ticket is valid, at most 7 days.",
)
USES = click.option(
    "--uses", type=click.IntRange(1), default=1, help="How many times the ticket can be used."
)


@client_command("invite")
@TTL
@USES
@click.option("--client", is_flag=True, help="Create a ticket for a remote client instead of a node.")
@click.option("--user", metavar="NAME", help="With --client: give the client only the rights of this user.")
def invite(context: Context, ttl: int, uses: int, client: bool, user: str | None) -> None:
    """Print the command that lets another machine join.

    You can run this on any member. The ticket also works while that member is down.

    With --client, print a ticket for a client on a machine that runs no node. The client can use keys, events,
    locks and the cache, but cannot invite others. Pass the ticket to `peernode tunnel`, or to
    connect_sync(ticket=...) in Python. With --user, the ticket can also enroll a leaf: pass it to
    `peernode run --leaf`.

    \b
    peernode invite
    peernode invite --uses 10 --ttl 1h
    peernode invite --client
    peernode invite --client --user app
    """
    if user is not None and not client:
        raise click.UsageError("--user needs --client, because a node has all rights")
    created = make_ticket(context, ttl, uses, client=client, user=user)
    if client:
        show_client_ticket(context, created, uses)
        return
    line = f"peernode run --ticket {created['ticket']}"
    if context.output.is_json:
        context.output.document({**created, "command": line})
        return
    until = format_time(created["expires_ms"])
    context.output.notice(
        f"valid for 1 node until {until}; run this on the new machine:"
        if uses == 1
        else f"valid for {uses} nodes until {until}; run this on each new machine, "
        "or pass the ticket in PEERNODE_TICKET if it has other users:"
    )
    print(line)


def show_client_ticket(context: Context, created: dict[str, Any], uses: int) -> None:
    if context.output.is_json:
        context.output.document(created)
        return
    clients = "1 client" if uses == 1 else f"{uses} clients"
    context.output.notice(
        f"valid for {clients} until {format_time(created['expires_ms'])}; for usage, see: peernode invite --help"
    )
    print(created["ticket"])


@plain_group
def ticket() -> None:
    """Create, list or revoke the cluster's tickets."""


@ticket.subcommand("create")
@TTL
@USES
def create(context: Context, ttl: int, uses: int) -> None:
    """Create a join ticket and print it.

    `peernode invite` prints the complete join command instead.
    """
    created = make_ticket(context, ttl, uses)
    context.output.answer(created, created["ticket"])


@ticket.subcommand("list")
def list_tickets(context: Context) -> None:
    """List the tickets of all members, and the clients that they have admitted."""
    with context.connect() as node:
        tickets = node.call("ticket.list")
    if context.output.is_json:
        context.output.json_list(tickets)
    else:
        print_tickets(context, tickets)


def print_tickets(context: Context, tickets: list[dict[str, Any]]) -> None:
    """Print a table of tickets, and one of their clients. Users and clients appear only if there are any."""
    header = ["ID", "STATE", "USES LEFT", "USED", "EXPIRES"]
    rows = [
        [t["id"], t["state"], t["uses_left"], len(t["used_by"]), format_time(t["expires_ms"])]
        for t in tickets
    ]
    if any(t.get("user") for t in tickets):
        header.append("USER")
        rows = [[*row, t["user"] or "-"] for row, t in zip(rows, tickets, strict=True)]
    context.output.table(header, rows)
    if clients := [
        (admitted, t["id"], t["user"] or "-") for t in tickets for admitted in t.get("admitted", ())
    ]:
        print()
        context.output.table(("CLIENT", "TICKET", "USER"), clients)


@ticket.subcommand("revoke")
@click.argument("ticket_id", metavar="ID", callback=argument_parsers.version)
def revoke(context: Context, ticket_id: str) -> None:
    """Revoke a ticket, so that it can no longer be used to join.

    The leaves and clients that have joined with a user's ticket lose their access, even if the ticket has expired.
    The command names them first, and on a terminal asks whether to go on. The clients of any other ticket keep their
    access; the command prints how to remove them.

    A ticket that is used up or has expired admits no further machine, and need not be revoked.
    """
    with context.connect() as node:
        confirm_lockout(context, node, ticket_id)
        response = call_confirmed(context, node, "ticket.revoke", id=ticket_id)
    if context.output.is_json:
        context.output.document(response)
    elif "user" in response:
        context.output.notice(
            f"revoked {ticket_id} of the user {response['user']}; its clients have lost their access"
        )
    else:
        context.output.notice(f"revoked {ticket_id}")
        if admitted := response.get("admitted"):
            context.output.notice(
                "the clients that have used this ticket still have access; to remove them, run:"
            )
            for client in admitted:
                context.output.notice(f"peernode revoke {client}")


def make_ticket(
    context: Context, ttl: int, uses: int, *, client: bool = False, user: str | None = None
) -> dict[str, Any]:
    with context.connect() as node:
        created = node.call("ticket.create", ttl_ms=ttl, uses=uses, client=client or None, user=user)
    if (hint := created.get("hint")) and not context.output.is_json:
        context.output.notice(hint)
    return dict(created)


COMMANDS = {"invite": invite, "ticket": ticket}
