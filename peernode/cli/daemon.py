"""run and init: the commands that start the daemon. Its libraries load only when they are called."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ..options import RunOptions
from .common import JSON, OUTPUT, Context, Inheriting, client_command
from .input import settings, typed
from .output import tell_error


@click.command("run", cls=Inheriting, params=[OUTPUT, JSON])
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    metavar="F",
    envvar="PEERNODE_CONFIG",
    is_eager=True,
    expose_value=False,
    callback=settings.load,
    help="A TOML file with any of these options.",
)
@click.option(
    "--name",
    metavar="N",
    envvar="PEERNODE_NAME",
    callback=typed.node,
    help="Its name, for --node. Default: the host's.",
)
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    metavar="H:P",
    envvar="PEERNODE_SEED",
    callback=typed.seeds,
    help="A member to join through.",
)
@click.option("--ticket", metavar="T", envvar="PEERNODE_TICKET", help="What `peernode invite` printed.")
@click.option(
    "--listen", metavar="H:P", envvar="PEERNODE_LISTEN", help="For peers. Default: all, port 7755 or next."
)
@click.option("--advertise", metavar="H:P", envvar="PEERNODE_ADVERTISE", help="Where peers reach this node.")
@click.option("--data-dir", type=click.Path(path_type=Path), metavar="D", help="The node's folder.")
@click.option("--socket", type=click.Path(path_type=Path), metavar="S", help="The local socket's path.")
@click.option("--socket-group", metavar="G", help="A group that may use keys, events and the cache.")
@click.option(
    "--redis",
    is_flag=False,
    flag_value="127.0.0.1",
    metavar="[H:P]",
    help="Serve clients of Redis. Default: port 6379.",
)
@click.option(
    "--redis-password-file", type=click.Path(path_type=Path), metavar="F", help="What they have to say."
)
@click.option(
    "--redis-db",
    "redis_databases",
    multiple=True,
    metavar="N=KEYSPACE",
    callback=typed.databases,
    help="Another keyspace for a database. Default: redis, redis/1 ...",
)
@click.option(
    "--redis-locks", multiple=True, metavar="PATTERN", help="Keys that are locks of the cluster: 'lock:*'."
)
@click.option(
    "--http",
    is_flag=False,
    flag_value="127.0.0.1",
    metavar="[H:P]",
    help="Serve probes, metrics and keys. Default: port 7750.",
)
@click.option(
    "--http-token-file", type=click.Path(path_type=Path), metavar="F", help="What its clients have to say."
)
@click.option("--http-host", "http_hosts", multiple=True, metavar="NAME", help="A name under which they ask.")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="K=V",
    callback=typed.tags,
    help="Told to all members, such as zone=a.",
)
@click.option("--witness", is_flag=True, help="Only vote: the third of two machines. It serves no keys.")
@click.option("--no-voter", is_flag=True, help="Never be picked to decide about coordinated keyspaces.")
@click.option(
    "--cluster",
    default="dev",
    metavar="NAME",
    callback=typed.node,
    help="Which folder of daemons. Default: dev.",
)
@click.option("--log-level", type=click.Choice(["debug", "info", "warning", "error"]), default="info")
def run(output: str | None, no_voter: bool, **given: Any) -> int:
    """Run a node in the foreground. No option is needed.

    An empty folder and no seed: a new cluster. With --seed: joins that cluster, without a ticket where a
    daemon of the same user runs on this machine, elsewhere with one (peernode invite). Ctrl-C says goodbye.
    With --json the `ready` line is an object, and so is the error when it cannot start or go on.

    \b
    peernode run
    peernode run --name b --seed 127.0.0.1:7755
    """
    from .. import daemon

    is_json = output in ("json", "jsonl")
    places = settings.places_in(click.get_current_context())
    return daemon.run(RunOptions(**given, votes=not no_voter, is_json=is_json, places=places))


@client_command("init")
@click.option("--name", metavar="N", callback=typed.node, help="The node's name. Default: the host's.")
@click.option("--data-dir", type=click.Path(path_type=Path), metavar="D", help="The node's folder.")
def init(context: Context, name: str | None, data_dir: Path | None) -> int:
    """Make a cluster in an empty folder, as `run` does, without starting.

    \b
    peernode init --name a
    """
    from .. import daemon
    from ..daemon.last_words import StartError

    try:
        path = daemon.init(RunOptions(name=name, cluster=context.cluster or "dev", data_dir=data_dir))
    except StartError as error:
        tell_error(context.output, "invalid", str(error), error.hint)
        return error.code
    if context.output.is_json:
        context.output.document({"data_dir": str(path)})
    else:
        print(path)
    return 0


COMMANDS = {"run": run, "init": init}
