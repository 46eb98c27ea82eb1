"""cluster: several real daemons on this machine, to try things out and to break them on purpose."""

from __future__ import annotations

import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import FrameType
from typing import Any

import click

from ..sandbox import ClusterError, LocalCluster
from ..sandbox.cluster import NODES_DEFAULT, NODES_MAX
from ..sandbox.logs import read
from ..sandbox.node import CUT, FACES
from ..sandbox.process import INTERRUPTS
from .common import Context, Duration, NumberType, client_command, plain_group
from .input import typed
from .output import plain

NODES = click.argument("nodes", nargs=-1, required=True, metavar="NODE...", callback=typed.nodes)
ONE_WAY = click.option("--one-way", is_flag=True, help="Only from A to B.")


@plain_group
def cluster() -> None:
    """Several real daemons on this machine: n1, n2, ... on 127.0.0.1.

    They go on after the command that started them; `cluster down` ends them. Their folders are those of
    `run --cluster C --name n1`, so --node n1 finds them. --cluster NAME keeps several clusters apart.

    \b
    peernode cluster up -n 5
    peernode set greeting hello --node n1
    peernode cluster partition n1,n2 n3,n4,n5
    peernode cluster heal
    peernode cluster down --purge
    """


@client_command("up")
@click.option(
    "-n",
    "count",
    type=click.IntRange(1, NODES_MAX),
    metavar="N",
    help=f"How many. Default: {NODES_DEFAULT}, later all.",
)
@click.option("--redis", is_flag=True, help="Each also serves clients of Redis, at a port of its own.")
@click.option("--http", is_flag=True, help="The same for HTTP: probes, metrics, keys.")
def up(context: Context, count: int | None, redis: bool, http: bool) -> None:
    """Let n1 to nN run and see each other.

    Starts what does not run and resumes what is paused; nodes beyond N stay as they are, and so do faults. When it
    fails, nothing that it started goes on.

    \b
    peernode cluster up
    peernode cluster up -n 5 --json
    peernode cluster up --redis
    """
    local = cluster_of(context)
    with one_interrupt():
        local.up(count, redis=redis, http=http)
    show(context, local)
    option = "" if local.name == "dev" else f" --cluster {local.name}"
    context.note(f"try: peernode set greeting hello --node n1{option}; end: peernode cluster down{option}")


@client_command("status")
def status(context: Context) -> None:
    """The nodes, their states, and the faults between them.

    A node is running, paused, dead (killed or crashed) or stopped (it said goodbye). Its faults say which packets
    from others it loses, or gets late.
    """
    local = cluster_of(context)
    if not local.nodes():
        raise ClusterError(f"there is no cluster {local.name}", code="no_daemon", hint="peernode cluster up")
    show(context, local)


@client_command("kill")
@NODES
def kill(context: Context, nodes: tuple[str, ...]) -> None:
    """SIGKILL: no goodbye."""
    local = cluster_of(context)
    local.kill(nodes)
    tell(context, local, f"killed {', '.join(nodes)}")


@client_command("pause")
@NODES
def pause(context: Context, nodes: tuple[str, ...]) -> None:
    """SIGSTOP: it stands still, until `resume`.

    Its kernel goes on acknowledging what it is sent, as when a process swaps or a debugger holds it.
    """
    local = cluster_of(context)
    local.pause(nodes)
    tell(context, local, f"paused {', '.join(nodes)}")


@client_command("resume")
@NODES
def resume(context: Context, nodes: tuple[str, ...]) -> None:
    """SIGCONT."""
    local = cluster_of(context)
    local.resume(nodes)
    tell(context, local, f"resumed {', '.join(nodes)}")


@client_command("restart")
@NODES
def restart(context: Context, nodes: tuple[str, ...]) -> None:
    """SIGTERM where it is alive, then start.

    It starts on the same data, with the same address, and is cut from the same nodes.
    """
    local = cluster_of(context)
    with one_interrupt():
        local.restart(nodes)
    tell(context, local, f"restarted {', '.join(nodes)}")


class Percent(NumberType):
    """A percentage: `20%` or `20`."""

    name = "percent"

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> int:
        number = str(value).removesuffix("%")
        if not number.isdecimal() or not 0 <= int(number) <= CUT:
            self.fail(f"{value!r} is no share; write 1% to 100%", param, context)
        return int(number)


@client_command("cut")
@click.argument("one", metavar="A", callback=typed.node)
@click.argument("other", metavar="B", callback=typed.node)
@ONE_WAY
@click.option("--loss", type=Percent(), default=CUT, metavar="20%", help="Only so many of them, by lot.")
def cut(context: Context, one: str, other: str, one_way: bool, loss: int) -> None:
    """Lose every packet between A and B.

    They are dropped in both directions, before the kernel acknowledges them, until `cluster heal`.

    \b
    peernode cluster cut n1 n2
    peernode cluster cut n1 n2 --one-way     (n2 no longer hears n1)
    peernode cluster cut n1 n2 --loss 20%
    """
    local = cluster_of(context)
    local.cut(one, other, one_way=one_way, loss=loss)
    tell(
        context,
        local,
        f"cut {one} from {other}" if loss == CUT else f"{loss}% lost between {one} and {other}",
    )


@client_command("slow")
@click.argument("one", metavar="A", callback=typed.node)
@click.argument("other", metavar="B", callback=typed.node)
@click.argument("delay", type=Duration(), metavar="DELAY")
@ONE_WAY
def slow(context: Context, one: str, other: str, delay: int, one_way: bool) -> None:
    """Delay what A and B send to each other.

    Each direction by DELAY, so an answer takes twice as long. Only data is delayed: that a connection is accepted,
    refused or acknowledged is seen at once.

    \b
    peernode cluster slow n1 n2 50ms
    """
    local = cluster_of(context)
    local.slow(one, other, delay, one_way=one_way)
    tell(context, local, f"{delay} ms more between {one} and {other}")


@client_command("partition")
@click.argument("groups", nargs=-1, required=True, metavar="A,B C...")
def partition(context: Context, groups: tuple[str, ...]) -> None:
    """Cut every pair across groups, and no other.

    Earlier faults end. Nodes that are not named are together a further group, so that nobody connects two sides.

    \b
    peernode cluster partition n1,n2 n3,n4,n5
    peernode cluster partition n1          (n1 alone, the others together)
    """
    local = cluster_of(context)
    local.partition([[name.lower() for name in typed.listed(group)] for group in groups])
    tell(context, local, f"partitioned {' | '.join(groups)}")


@client_command("heal")
@click.argument("nodes", nargs=-1, metavar="[NODE...]", callback=typed.nodes)
def heal(context: Context, nodes: tuple[str, ...]) -> None:
    """End cuts, losses and delays.

    All of them; those of one node; or those between the nodes named.

    \b
    peernode cluster heal
    peernode cluster heal n1 n2
    """
    local = cluster_of(context)
    local.heal(nodes)
    tell(context, local, "healed")


@client_command("logs")
@click.argument("nodes", nargs=-1, metavar="[NODE...]", callback=typed.nodes)
@click.option("-f", "--follow", is_flag=True, help="Go on with what is added, until Ctrl-C.")
def logs(context: Context, nodes: tuple[str, ...], follow: bool) -> None:
    """What the daemons said, all or those named."""
    found = cluster_of(context).logs(nodes)
    width = max(map(len, found)) if len(found) > 1 else 0
    for line in read(found, follow=follow):
        if context.output.is_json:
            context.output.lines([line._asdict()])
        else:
            text = plain(line.text)
            print(f"{line.node:<{width}}  {text}" if width else text, flush=follow)


@client_command("down")
@click.option("--purge", is_flag=True, help="Remove the nodes' folders too.")
def down(context: Context, purge: bool) -> None:
    """End all nodes and all faults.

    Paused nodes too. `up` starts them again on the same data.
    """
    local = cluster_of(context)
    local.down(purge=purge)
    tell(context, local, "ended, and their folders removed" if purge else f"ended; data in {local.folder}")


def cluster_of(context: Context) -> LocalCluster:
    return LocalCluster(context.cluster or "dev", context.note)


def tell(context: Context, local: LocalCluster, done: str) -> None:
    """Print the whole cluster as JSON, or one line for people."""
    if context.output.is_json:
        show(context, local)
    else:
        context.output.say(done)


def show(context: Context, local: LocalCluster) -> None:
    nodes = local.nodes()
    if context.output.form == "json":
        context.output.document({"cluster": local.name, "dir": str(local.folder), "nodes": nodes})
    elif context.output.form == "jsonl":
        context.output.lines(nodes)
    else:
        faces = [face for face in FACES if any(node.get(face) for node in nodes)]
        rows = [
            (
                node["name"],
                node["state"],
                node["pid"] or "-",
                node["address"] or "-",
                *(node.get(face) or "-" for face in faces),
                faults_text(node["faults"]),
            )
            for node in nodes
        ]
        columns = ("NAME", "STATE", "PID", "ADDRESS", *map(str.upper, faces), "FAULTS")
        context.output.table(columns, rows)


def faults_text(faults: Mapping[str, Mapping[str, int]]) -> str:
    """The faults of a node in words: `deaf to n1, 20% lost from n2, n3 50ms late`."""
    said = []
    for peer, fault in faults.items():
        if fault["loss"]:
            said.append(f"deaf to {peer}" if fault["loss"] == CUT else f"{fault['loss']}% lost from {peer}")
        if fault["late_ms"]:
            said.append(f"{peer} {fault['late_ms']}ms late")
    return ", ".join(said) or "-"


@contextmanager
def one_interrupt() -> Iterator[None]:
    """While a cluster starts, heed only the first Ctrl-C, SIGTERM or SIGHUP: what was started has to be ended."""
    signals = [
        each
        for each in INTERRUPTS
        if signal.getsignal(each) is not signal.SIG_IGN  # as under nohup
    ]

    def interrupt(number: int, frame: FrameType | None) -> None:
        for each in signals:
            signal.signal(each, signal.SIG_IGN)
        raise KeyboardInterrupt

    before = [signal.signal(each, interrupt) for each in signals]
    try:
        yield
    finally:
        for each, handler in zip(signals, before, strict=True):
            signal.signal(each, handler)


for command in (up, status, kill, pause, resume, restart, cut, slow, partition, heal, logs, down):
    cluster.add_command(command)

COMMANDS = {"cluster": cluster}
