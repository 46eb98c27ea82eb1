"""Confirmations of a change of access: by the operator before it, and by the other members within `--timeout`."""

import sys
from contextlib import suppress
from typing import Any

import click

from ..client import Client, PeernodeError
from ..client.errors import NotAllowed
from ..text.terminal import one_line
from .global_options import Context
from .leaf_list import all_leaves

WAIT_SHARE = 0.8
"""The part of `--timeout` that the node spends waiting for other members. The rest is left for its response."""


def confirm_lockout(context: Context, node: Client, ticket_id: str, user: str | None = None) -> None:
    """Warn if revoking a ticket would lock out the leaves and clients that have joined with it.

    On a terminal, also ask, and raise PeernodeError unless the operator agrees. With `user`, only that user's
    tickets count.
    """
    tickets, names = [], {}
    with suppress(NotAllowed):  # the revocation itself then says why
        tickets = [row for row in node.call("ticket.list") if row["id"] == ticket_id.strip().lower()]
    for ticket in tickets:
        if not (ticket.get("user") and ticket.get("admitted")) or user not in (None, ticket["user"]):
            continue
        with suppress(PeernodeError):  # a witness lists no leaves
            names = {leaf["id"]: leaf["name"] or leaf["user"] for leaf in all_leaves(node)}
        clients = ", ".join(
            f"the leaf {names[client]} ({client[:8]})" if client in names else f"the client {client[:8]}"
            for client in ticket["admitted"]
        )
        warning = (
            f"warning: revoking this ticket of the user {ticket['user']} locks out all who have joined with it, "
            f"until they are given a new one: {clients}"
        )
        if not (sys.stdin.isatty() and sys.stderr.isatty()):
            context.note(warning)
        elif not click.confirm(f"{one_line(warning)}\nRevoke it?", err=True):
            hint = "a ticket that is used up or has expired admits no further machine, and can stay"
            raise PeernodeError("the ticket was not revoked", code="conflict", hint=hint)


def confirmation_wait_ms(context: Context) -> int:
    return max(1, round(context.timeout_s * 1000 * WAIT_SHARE))


def call_confirmed(context: Context, node: Client, method: str, **params: object) -> dict[str, Any]:
    """Call a method that waits until the other members have confirmed its change."""
    return dict(node.call(method, **params, wait_ms=confirmation_wait_ms(context)))
