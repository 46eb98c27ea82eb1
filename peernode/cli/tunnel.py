"""tunnel: a local socket that leads to a cluster on other machines."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from shlex import quote

import click

from .common import Context, client_command


@client_command("tunnel")
@click.option(
    "--ticket", required=True, metavar="T", envvar="PEERNODE_TICKET", help="Of `peernode invite --client`."
)
@click.argument("path", type=click.Path(path_type=Path, dir_okay=False), default="peernode.sock")
def tunnel(context: Context, ticket: str, path: Path) -> None:
    """Open a local socket that leads to the cluster of a ticket, until ^C. No node has to run here.

    PATH is the socket, peernode.sock if not told. Commands find it with --socket PATH or in PEERNODE_SOCKET, programs
    in any language use it like that of a node. The ticket goes on working here after a restart.

    \b
    peernode tunnel --ticket pn1...
    peernode get greeting --socket peernode.sock
    """
    import trio

    from ..tunnel.credential import redeemed
    from ..tunnel.tunnel import serve_until_told

    def ready() -> None:
        context.output.say(f"ready; use it with: --socket {quote(str(path))}; ^C ends it")
        if context.output.is_json:
            context.output.lines([{"event": "ready", "socket": str(path.absolute())}])

    trio.run(partial(serve_until_told, redeemed(ticket), path, ready))


COMMANDS = {"tunnel": tunnel}
