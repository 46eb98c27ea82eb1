"""The `run` and `init` commands. They import the daemon and its libraries only when they are invoked."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click

from peernode.protocol.network_profile import DEAD_AFTER_MAX_S, DEAD_AFTER_MIN_S, Network

from ...limits import MEMORY_BYTES_MIN
from ...run_options import RunOptions
from ...text.pasted_input import normalize_pasted
from ...text.progress import size_text
from .. import argument_parsers
from ..formats import daemon_config, daemon_environment
from ..global_options import JSON, OUTPUT, Context, Duration, Size, client_command
from ..output import print_error


def parse_network(context: click.Context, parameter: click.Parameter, value: str) -> Network:
    try:
        return Network(normalize_pasted(value).lower())
    except ValueError:
        text = f"{value!r} is not a network profile; use lan, wan (the internet) or metered (a mobile link)"
        raise click.BadParameter(text, context, parameter) from None


file_option = partial(click.option, type=argument_parsers.FileName(path_type=Path), metavar="FILE")
"""Declares an option that names a file."""
port_option = partial(click.option, is_flag=False, flag_value="127.0.0.1", metavar="[HOST:PORT]")
"""Declares an option that opens a port for clients. Without a value, it listens on the loopback address."""
DATA_DIR = click.option(
    "--data-dir",
    type=argument_parsers.FileName(path_type=Path),
    metavar="DIR",
    help="Directory for the node's identity and database. Default: $PEERNODE_HOME/CLUSTER/NAME.",
)


def check_dead_after(context: click.Context, parameter: click.Parameter, value: int | None) -> int | None:
    if value is not None and not DEAD_AFTER_MIN_S <= value / 1000 <= DEAD_AFTER_MAX_S:
        text = (
            f"{value / 1000:g} s is out of range; use {DEAD_AFTER_MIN_S:g}s to {DEAD_AFTER_MAX_S / 3600:g}h, "
            "or omit it to get the time of --network"
        )
        raise click.BadParameter(text, context, parameter)
    return value


def check_memory(context: click.Context, parameter: click.Parameter, size: int | None) -> int | None:
    if size is not None and size < MEMORY_BYTES_MIN:
        text = (
            f"{size_text(size)} is too little for a node; use at least {MEMORY_BYTES_MIN >> 20}MiB, "
            "or omit it to follow the memory of the machine"
        )
        raise click.BadParameter(text, context, parameter)
    if size is not None and size >= 1 << 60:
        raise click.BadParameter(
            "no machine has that much memory; use a size such as 1GiB", context, parameter
        )
    return size


class RunCommand(daemon_environment.EnvironmentCommand):
    """The `run` command, whose help groups the options by subject."""

    option_sections: Mapping[str, str] = {
        "This node": "--config --name --cluster --data-dir --tag --memory --log-level",
        "Joining a cluster": "--seed --ticket --secret-file --expect",
        "Role in the cluster": "--leaf --witness --no-voter --conditions",
        "Network": "--listen --advertise --network --dead-after --no-relay --no-compression",
        "Clients and logins": "--socket --socket-group --require-user --tls-cert --tls-key --no-tls",
        "Redis": "--redis --redis-password-file --redis-db --redis-locks --redis-cluster --redis-cluster-advertise",
        "HTTP and the dashboard": "--http --http-token-file --http-host",
        "DNS": "--dns --dns-domain",
    }


@click.command("run", cls=RunCommand, params=[OUTPUT, JSON])
@file_option(
    "--config",
    is_eager=True,
    expose_value=False,
    callback=daemon_config.load,
    help="Read options from this TOML file. The command line and environment variables override it.",
)
@click.option(
    "--name",
    metavar="NAME",
    callback=argument_parsers.node,
    help="Name of the node, which other commands select with --node. Default: the host name.",
)
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    metavar="HOST:PORT",
    callback=argument_parsers.seeds,
    help="Join a cluster through the member at this address.",
)
@click.option(
    "--ticket",
    metavar="TICKET",
    help="Join a cluster with this ticket from `peernode invite`.",
)
@click.option(
    "--leaf",
    is_flag=True,
    help="Run as a leaf: a node that is not a member, and stores only the keys granted to one user. Its first "
    "start needs a --ticket from `invite --client --user`. It opens no port for other nodes.",
)
@file_option(
    "--secret-file",
    help="Join or form a cluster with the secret in this file, from `peernode secret create`.",
)
@click.option(
    "--expect",
    type=click.IntRange(1),
    metavar="N",
    help="With --secret-file: the total number of nodes. They form a new cluster once all have met. "
    "Default: only join an existing cluster.",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Address to listen on for other nodes. Default: all interfaces, port 7755 or the next free port.",
)
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="Address that other nodes use to connect to this node, for example through NAT. "
    "Default: detected automatically.",
)
@DATA_DIR
@click.option(
    "--socket",
    type=argument_parsers.FileName(path_type=Path),
    metavar="PATH",
    help="Path of the Unix socket for local clients. Default: normally `sock` in the data directory.",
)
@click.option(
    "--socket-group",
    metavar="GROUP",
    help="Let this Unix group use keys, events and the cache through the socket. "
    "Default: only the node's user and root can connect.",
)
@click.option(
    "--require-user",
    is_flag=True,
    help="Serve only clients that log in as a user. The owner of the socket and the HTTP probes are exempt.",
)
@port_option(
    "--redis",
    help="Serve Redis clients on this address, or on 127.0.0.1:6379 if it is omitted. Default: off.",
)
@port_option(
    "--redis-cluster",
    help="Serve Redis Cluster clients on this address, or on 127.0.0.1:6380 if it is omitted. "
    "The keyspace of database 0 must be sharded. Default: off.",
)
@click.option(
    "--redis-cluster-advertise",
    metavar="HOST:PORT",
    help="The address at which Redis Cluster clients reach this node. Default: that of --redis-cluster.",
)
@file_option(
    "--redis-password-file",
    help="Require Redis clients to authenticate with the password on the first line of this file.",
)
@click.option(
    "--redis-db",
    "redis_databases",
    multiple=True,
    metavar="N=KEYSPACE",
    callback=argument_parsers.databases,
    help="Store Redis database N in this keyspace. Default: `redis` for database 0, otherwise `redis/N`.",
)
@click.option(
    "--redis-locks",
    multiple=True,
    metavar="PATTERN",
    help="Treat Redis keys that match this pattern, such as 'lock:*', as cluster-wide locks.",
)
@port_option(
    "--http",
    help="Serve health probes, metrics, keys and the dashboard over HTTP on this address, "
    "or on 127.0.0.1:7750 if it is omitted. Other Unix users need --socket-group, a password or the token. "
    "Default: off.",
)
@file_option(
    "--http-token-file",
    help="Require HTTP clients to authenticate with the bearer token in this file.",
)
@click.option(
    "--http-host",
    "http_hosts",
    multiple=True,
    metavar="NAME",
    help="Also accept HTTP requests with this name in the Host header.",
)
@port_option(
    "--dns",
    help="Answer DNS queries for services and members on this address, or on 127.0.0.1:8600 if it is omitted. "
    "The port has no login. Default: off.",
)
@click.option(
    "--dns-domain", metavar="DOMAIN", help="The zone that --dns serves. Default: peernode.internal."
)
@file_option(
    "--tls-cert",
    help="Serve Redis and HTTP clients only over TLS, with the certificate chain in this PEM file. "
    "It is reloaded when it changes.",
)
@file_option(
    "--tls-key",
    help="The unencrypted private key of --tls-cert, as a PEM file.",
)
@click.option(
    "--no-tls",
    is_flag=True,
    help="With --require-user: serve Redis and HTTP clients on other machines without TLS, "
    "for example behind a proxy that provides it.",
)
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="KEY=VALUE",
    callback=argument_parsers.tags,
    help="Advertise this tag, such as zone=a, to all members.",
)
@click.option(
    "--witness",
    is_flag=True,
    help="Run a node that votes but serves no keys, as the tie-breaker for a two-machine cluster.",
)
@click.option(
    "--no-voter",
    is_flag=True,
    help="Never choose this node automatically as a voter of a coordinated or primary keyspace.",
)
@click.option(
    "--conditions",
    multiple=True,
    metavar="[KEYSPACE=]MODE",
    callback=argument_parsers.conditions,
    help="What to do with a request that depends on stored data, such as SET NX, while the member that decides "
    "those cannot be reached. `strict` refuses it, `available` decides it on this node, and `local` always does. "
    "Default: strict.",
)
@click.option(
    "--no-relay",
    is_flag=True,
    help="Never carry traffic between members that cannot dial each other.",
)
@click.option(
    "--no-compression",
    is_flag=True,
    help="Never compress the traffic between this node and other members. By default, a connection is compressed "
    "if either end has --network wan or metered.",
)
@click.option(
    "--network",
    default="lan",
    metavar="lan|wan|metered",
    callback=parse_network,
    help="The kind of link that this node has. An outage of 15s (wan) or 2m (metered) is not a death, and a "
    "metered node sends as little as it can.",
)
@click.option(
    "--dead-after",
    "dead_after_ms",
    type=Duration(),
    metavar="T",
    callback=check_dead_after,
    help="The longest outage of this node that is not a death, from 2s to 24h. Default: that of --network.",
)
@click.option(
    "--memory",
    "memory_bytes",
    type=Size(),
    metavar="SIZE",
    callback=check_memory,
    help=f"The memory target from which all caches are sized, at least {MEMORY_BYTES_MIN >> 20}MiB. Default: a "
    "quarter of the machine's memory, and at most half of the cgroup's limit.",
)
@click.option(
    "--cluster",
    default="dev",
    metavar="NAME",
    callback=argument_parsers.node,
    help="Local name of the cluster: the subdirectory of $PEERNODE_HOME that holds its nodes.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    help="Lowest severity to log.",
)
def run(output: str | None, no_voter: bool, **given: Any) -> int:
    """Run a node in the foreground. No options are required.

    With an empty data directory and no seed, ticket or secret, the node creates a new cluster. With --seed, it joins
    that member's cluster. Joining requires a secret or a ticket from `peernode invite`, unless the member runs on
    this machine as the same user. Ctrl-C stops the node cleanly, and the next `run` rejoins.

    With --json, the `ready` line and any fatal error are printed as JSON objects.

    Every option has an environment variable. In a variable, separate repeated values with commas, and write true or
    false for an option without a value.

    \b
    peernode run
    peernode run --name b --seed 127.0.0.1:7755
    peernode run --secret-file cluster.secret --seed nodes.internal --expect 3
    peernode run --leaf --ticket TICKET --network metered
    """
    from ... import daemon
    from ...daemon.console import print_notice

    context = click.get_current_context()
    print_notice(*daemon_environment.typo_warnings(context.command))
    is_json = output in ("json", "jsonl")
    locations = daemon_config.setting_locations(context) | daemon_environment.variables_in_use(context)
    return daemon.run(RunOptions(**given, votes=not no_voter, is_json=is_json, places=locations))


@client_command("init")
@click.option(
    "--name", metavar="NAME", callback=argument_parsers.node, help="Name of the node. Default: the host name."
)
@DATA_DIR
def init(context: Context, name: str | None, data_dir: Path | None) -> int:
    """Create a cluster in an empty data directory, as `run` does, without starting the node.

    Like `run`, it reads PEERNODE_NAME, PEERNODE_CLUSTER, PEERNODE_DATA_DIR and PEERNODE_CONFIG.

    \b
    peernode init --name a
    """
    from ... import daemon
    from ...daemon.fatal_errors import StartError

    try:
        path = daemon.init(options_of_run(context, name, data_dir))
    except StartError as error:
        print_error(context.output, "invalid", str(error), error.hint)
        return error.code
    context.output.answer({"data_dir": str(path)}, path)
    return 0


def options_of_run(context: Context, name: str | None, data_dir: Path | None) -> RunOptions:
    """Return the options that select a data directory, with the defaults that `run` would use."""
    defaults = run.make_context("run", []).params
    given = {"name": name, "cluster": context.cluster or None, "data_dir": data_dir}
    options: dict[str, Any] = {key: defaults[key] if value is None else value for key, value in given.items()}
    return RunOptions(**options)


COMMANDS = {"run": run, "init": init}
