"""The `tunnel` command, which serves a local socket that forwards requests to a remote cluster."""

from functools import partial
from pathlib import Path
from shlex import quote

import click
lazy import trio

from ...system.service_manager import Stage, report_stage
from .. import argument_parsers
from ..global_options import Context, client_command
from ..log_timestamps import with_timestamps
lazy from ...client.tunnel.client_certificate import credential_for_sync
lazy from ...client.tunnel.tunnel import serve_until_signal


@client_command("tunnel")
@click.option(
    "--ticket",
    required=True,
    metavar="T",
    envvar="PEERNODE_TICKET",
    help="Client ticket, created by `peernode invite --client`.",
)
@click.argument(
    "path", type=argument_parsers.FileName(path_type=Path, dir_okay=False), default="peernode.sock"
)
def tunnel(context: Context, ticket: str, path: Path) -> None:
    """Open a local socket that forwards requests to a remote cluster.

    The ticket identifies the cluster, and no node has to run on this machine. The tunnel runs until interrupted,
    and can be restarted on this machine with the same ticket.

    PATH is the socket to create, by default peernode.sock. Pass it to other commands with --socket PATH or
    PEERNODE_SOCKET. Clients in any language can use it like a node's socket. If PEERNODE_PASSWORD_FILE is set, the
    tunnel logs each of them in with that password.

    \b
    peernode tunnel --ticket pn1...
    peernode get greeting --socket peernode.sock
    """
    context = with_timestamps(context)

    def ready() -> None:
        report_stage(Stage.RUNNING)
        context.output.notice(
            f"the tunnel is ready; use it with: --socket {quote(str(path))}; press Ctrl-C to close the tunnel"
        )
        if context.output.is_json:
            context.output.lines([{"event": "ready", "socket": str(path.absolute())}])

    trio.run(partial(serve_until_signal, credential_for_sync(ticket), path, ready))


COMMANDS = {"tunnel": tunnel}
