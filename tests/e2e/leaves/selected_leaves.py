"""Adds leaves that requests can select."""

from ...waiting import DEADLINE_S, wait_until
from ..access.users import grant_params
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import await_uplink, invite_leaf, start_leaf
from ..harness.patched_daemon import patched

PATIENT = f"--timeout={DEADLINE_S:g}s"


def add_leaf(daemons: Daemons, hub: Daemon, user: str, *options: str, code: str = "") -> Daemon:
    ticket = invite_leaf(hub, user)
    with hub.connect() as owner:
        owner.call("user.grant", name=user, **grant_params("read --topics shop"))
    start_leaf(leaf := daemons(f"box-{user}"), "--ticket", ticket, *options, prefix=patched(code))
    await_uplink(leaf)
    return leaf


def await_row(hub: Daemon, **fields: object) -> None:
    with hub.connect() as node:
        wait_until(lambda: any(fields.items() <= it.items() for it in node.call("leaf.list")["items"]))
