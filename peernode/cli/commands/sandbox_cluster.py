"""The `cluster` commands: run several real daemons on this machine for experiments and fault injection."""

import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import FrameType
from typing import Any

import click

from ...sandbox import ClusterError, LocalCluster
from ...sandbox.cluster import NODES_DEFAULT, NODES_MAX
from ...sandbox.logs import read
from ...sandbox.node import FRONTENDS, TOTAL_LOSS
from ...sandbox.process import INTERRUPTS
from .. import argument_parsers
from ..global_options import Context, Duration, plain_group
from ..output import printable_line

NODES = click.argument("nodes", nargs=-1, required=True, metavar="NODE...", callback=argument_parsers.nodes)
ONE_WAY = click.option("--one-way", is_flag=True, help="Affect only traffic from A to B.")


@plain_group
def cluster() -> None:
    """Run a local test cluster and inject faults.

    The nodes are real daemons on 127.0.0.1, named n1, n2 and so on. They run in the background until `cluster
    down`. They use the same data directories as `run --cluster C --name n1`, so other commands can select them with
    --node n1. Use --cluster NAME to run several separate clusters.

    \b
    peernode cluster up -n 5
    peernode set greeting hello --node n1
    peernode cluster partition n1,n2 n3,n4,n5
    peernode cluster heal
    peernode cluster down --purge
    """


@cluster.subcommand("up")
@click.option(
    "-n",
    "count",
    type=click.IntRange(1, NODES_MAX),
    metavar="N",
    help=f"Number of nodes. Default: {NODES_DEFAULT} for a new cluster, otherwise all existing nodes.",
)
@click.option("--redis", is_flag=True, help="Serve Redis clients on each node, on a separate port.")
@click.option(
    "--redis-cluster", is_flag=True, help="Serve Redis Cluster clients on each node, on a separate port."
)
@click.option(
    "--http",
    is_flag=True,
    help="Serve HTTP (health probes, metrics and keys) on each node, on a separate port.",
)
@click.option(
    "--behind-nat",
    type=click.IntRange(0, NODES_MAX - 1),
    metavar="N",
    help="Simulate NAT for the last N nodes: they can connect to the others, but accept no connections.",
)
@click.option(
    "--leaves",
    type=click.IntRange(0, NODES_MAX),
    default=0,
    metavar="N",
    help="Also start the leaves leaf1 to leafN. Each may read the keyspace `prices`, and write the keys under its "
    "own name, such as leaf1/, in the keyspace `sales`.",
)
@click.option(
    "--conditions",
    multiple=True,
    metavar="[KEYSPACE=]MODE",
    callback=argument_parsers.conditions,
    help="Start the nodes with this option of `run`: strict, available or local. Default: strict.",
)
def up(
    context: Context,
    count: int | None,
    redis: bool,
    redis_cluster: bool,
    http: bool,
    behind_nat: int | None,
    leaves: int,
    conditions: dict[str, str],
) -> None:
    """Start nodes n1 to nN and wait until they are connected.

    Stopped nodes are started, and paused nodes are resumed. Nodes above N and injected faults are left unchanged.
    If the command fails, it stops every node that it started.

    \b
    peernode cluster up
    peernode cluster up -n 5 --json
    peernode cluster up --redis
    peernode cluster up -n 4 --behind-nat 3
    peernode cluster up -n 1 --leaves 2
    """
    local = cluster_of(context)
    with interrupt_once():
        local.up(
            count,
            redis=redis,
            redis_cluster=redis_cluster,
            http=http,
            behind_nat=behind_nat,
            leaves=leaves,
            conditions=[f"{keyspace}={mode}" for keyspace, mode in conditions.items()],
        )
    show(context, local)
    option = "" if local.name == "dev" else f" --cluster {local.name}"
    example = "set leaf1/1001 tea --keyspace sales --node leaf1" if leaves else "set greeting hello --node n1"
    context.note(f"try: peernode {example}{option}; to stop: peernode cluster down{option}")


@cluster.subcommand("status")
def status(context: Context) -> None:
    """Show the nodes, their states and the injected faults.

    A node is running, paused, dead (killed or crashed) or stopped (shut down gracefully). FAULTS shows which of its
    incoming packets are dropped or delayed.
    """
    local = cluster_of(context)
    if not local.nodes():
        raise ClusterError(f"there is no cluster {local.name}", code="no_daemon", hint="peernode cluster up")
    show(context, local)


@cluster.subcommand("kill")
@NODES
def kill(context: Context, nodes: tuple[str, ...]) -> None:
    """Kill nodes with SIGKILL, to simulate a crash."""
    cluster_of(context).kill(nodes)
    show_result(context, f"killed {', '.join(nodes)}")


@cluster.subcommand("pause")
@NODES
def pause(context: Context, nodes: tuple[str, ...]) -> None:
    """Pause nodes with SIGSTOP until `cluster resume`.

    The kernel still acknowledges packets sent to a paused node, as it does for a process that is swapping or
    stopped in a debugger.
    """
    cluster_of(context).pause(nodes)
    show_result(context, f"paused {', '.join(nodes)}")


@cluster.subcommand("resume")
@NODES
def resume(context: Context, nodes: tuple[str, ...]) -> None:
    """Resume paused nodes with SIGCONT."""
    cluster_of(context).resume(nodes)
    show_result(context, f"resumed {', '.join(nodes)}")


@cluster.subcommand("restart")
@NODES
def restart(context: Context, nodes: tuple[str, ...]) -> None:
    """Restart nodes, or start them if they are not running.

    A running node is first stopped with SIGTERM. Each node keeps its data, its address and its injected faults.
    """
    with interrupt_once():
        cluster_of(context).restart(nodes)
    show_result(context, f"restarted {', '.join(nodes)}")


class Percent(click.ParamType[int]):
    """The click type for a whole percentage, written as `20%` or `20`."""

    name = "percent"

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> int:
        number = str(value).removesuffix("%")
        if not number.isdecimal() or not 0 <= int(number) <= TOTAL_LOSS:
            self.fail(
                f"{value!r} is not a valid percentage; use a whole number from 1% to 100%", param, context
            )
        return int(number)


@cluster.subcommand("cut")
@click.argument("one", metavar="A", callback=argument_parsers.node)
@click.argument("other", metavar="B", callback=argument_parsers.node)
@ONE_WAY
@click.option(
    "--loss",
    type=Percent(),
    default=TOTAL_LOSS,
    metavar="20%",
    help="Percentage of packets to drop, chosen at random.",
)
def cut(context: Context, one: str, other: str, one_way: bool, loss: int) -> None:
    """Drop packets between nodes A and B.

    By default, all packets are dropped in both directions, before the kernel acknowledges them. The fault lasts
    until `cluster heal`. On some kernels, a --loss below 100% needs a cluster that was started as root.

    \b
    peernode cluster cut n1 n2
    peernode cluster cut n1 n2 --one-way     (n2 receives nothing from n1)
    peernode cluster cut n1 n2 --loss 20%
    """
    cluster_of(context).cut(one, other, one_way=one_way, loss=loss)
    show_result(
        context,
        f"cut {one} from {other} (100% packet loss)"
        if loss == TOTAL_LOSS
        else f"{loss}% packet loss between {one} and {other}",
    )


@cluster.subcommand("slow")
@click.argument("one", metavar="A", callback=argument_parsers.node)
@click.argument("other", metavar="B", callback=argument_parsers.node)
@click.argument("delay", type=Duration(), metavar="DELAY")
@ONE_WAY
def slow(context: Context, one: str, other: str, delay: int, one_way: bool) -> None:
    """Add latency between nodes A and B.

    Each direction is delayed by DELAY, so a round trip takes twice DELAY longer. Only data is delayed. Connection
    setup, connection refusals and TCP acknowledgments are not.

    \b
    peernode cluster slow n1 n2 50ms
    """
    cluster_of(context).slow(one, other, delay, one_way=one_way)
    show_result(context, f"{delay} ms of added delay between {one} and {other}")


@cluster.subcommand("partition")
@click.argument("groups", nargs=-1, required=True, metavar="A,B C...")
def partition(context: Context, groups: tuple[str, ...]) -> None:
    """Partition the network into groups of nodes.

    Nodes can reach only the nodes in their own group. Nodes that are not listed form one more group, so that no
    node bridges two groups. The partition replaces all earlier faults.

    \b
    peernode cluster partition n1,n2 n3,n4,n5
    peernode cluster partition n1          (n1 alone, the others together)
    """
    cluster_of(context).partition(
        [[name.lower() for name in argument_parsers.split_list(group)] for group in groups]
    )
    show_result(context, f"partitioned {' | '.join(groups)}")


@cluster.subcommand("heal")
@click.argument("nodes", nargs=-1, metavar="[NODE...]", callback=argument_parsers.nodes)
def heal(context: Context, nodes: tuple[str, ...]) -> None:
    """Remove injected partitions, packet loss and delays.

    Without NODE, all faults are removed. With one NODE, the faults of that node are removed. With several, the
    faults between those nodes are removed.

    \b
    peernode cluster heal
    peernode cluster heal n1 n2
    """
    cluster_of(context).heal(nodes)
    show_result(context, "healed")


@cluster.subcommand("logs")
@click.argument("nodes", nargs=-1, metavar="[NODE...]", callback=argument_parsers.nodes)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until interrupted.")
def logs(context: Context, nodes: tuple[str, ...], follow: bool) -> None:
    """Print the logs of the given nodes, or of all nodes."""
    log_files = cluster_of(context).logs(nodes)
    width = max(map(len, log_files)) if len(log_files) > 1 else 0
    for line in read(log_files, follow=follow):
        if context.output.is_json:
            context.output.lines([line._asdict()])
        else:
            text = printable_line(line.text)
            print(f"{line.node:<{width}}  {text}" if width else text, flush=follow)


@cluster.subcommand("down")
@click.option("--purge", is_flag=True, help="Also delete the nodes' data directories.")
def down(context: Context, purge: bool) -> None:
    """Stop all nodes and remove all injected faults.

    Paused nodes are stopped too. Unless you use --purge, `cluster up` starts the nodes again with the same data.
    """
    local = cluster_of(context)
    local.down(purge=purge)
    show_result(
        context,
        "stopped all nodes and deleted their data directories"
        if purge
        else f"stopped all nodes; their data is in {local.directory}",
    )


def cluster_of(context: Context) -> LocalCluster:
    return LocalCluster(context.cluster or "dev", context.note)


def show_result(context: Context, message: str) -> None:
    """Print the state of the whole cluster if the output format is JSON, and otherwise `message`."""
    if context.output.is_json:
        show(context, cluster_of(context))
    else:
        context.output.notice(message)


def show(context: Context, local: LocalCluster) -> None:
    nodes = local.nodes()
    if context.output.is_json:
        context.output.json_list(nodes, {"cluster": local.name, "dir": str(local.directory), "nodes": nodes})
    else:
        frontends = [frontend for frontend in FRONTENDS if any(node.get(frontend) for node in nodes)]
        rows = [
            (
                node["name"],
                node["state"],
                node["pid"] or "-",
                (node["address"] or "-") + " (NAT)" * node["behind_nat"],
                *(node.get(frontend) or "-" for frontend in frontends),
                faults_text(node["faults"]),
            )
            for node in nodes
        ]
        columns = ("NAME", "STATE", "PID", "ADDRESS", *map(str.upper, frontends), "FAULTS")
        context.output.table(columns, rows)


def faults_text(faults: Mapping[str, Mapping[str, int]]) -> str:
    """Format a node's injected faults, such as `100% lost from n1, 20% lost from n2, n3 50ms late`."""
    phrases = []
    for peer, fault in faults.items():
        if fault["loss"]:
            phrases.append(f"{fault['loss']}% lost from {peer}")
        if fault["late_ms"]:
            phrases.append(f"{peer} {fault['late_ms']}ms late")
    return ", ".join(phrases) or "-"


@contextmanager
def interrupt_once() -> Iterator[None]:
    """Raise KeyboardInterrupt on the first Ctrl-C, SIGTERM or SIGHUP, and ignore later signals.

    A second signal must not interrupt the cleanup that stops the daemons already started.
    """
    signals = [
        signum
        for signum in INTERRUPTS
        if signal.getsignal(signum) is not signal.SIG_IGN  # ignored signals stay ignored (nohup)
    ]

    def interrupt(number: int, frame: FrameType | None) -> None:
        for signum in signals:
            signal.signal(signum, signal.SIG_IGN)
        raise KeyboardInterrupt

    previous_handlers = [signal.signal(signum, interrupt) for signum in signals]
    try:
        yield
    finally:
        for signum, handler in zip(signals, previous_handlers, strict=True):
            signal.signal(signum, handler)


COMMANDS = {"cluster": cluster}
