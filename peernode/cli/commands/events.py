"""The `publish` and `subscribe` commands: cluster-wide messaging by topic."""

import sys
from itertools import islice

import click

from ...child_command import run_to_completion
from ...client.answers import Event
from ...text.json_bytes import as_json
from ..global_options import Context, client_command
from ..output import one_line, printable
from .kv_crud import read_value


@client_command("publish")
@click.argument("topic")
@click.argument("data", default="")
@click.option(
    "--acks",
    type=click.IntRange(0, 1),
    help="Number of other members that must receive the event before the command returns. Default: 1.",
)
def publish(context: Context, topic: str, data: str, acks: int | None) -> None:
    """Publish an event to all subscribers of TOPIC in the cluster.

    If DATA is -, it is read from standard input.

    The command returns when one other member has the event, or immediately if no other member is connected. It
    exits with code 5 if no member acknowledges the event in time. The event is then kept, and is delivered when the
    members become reachable.

    \b
    peernode publish user.created '{"name": "Ada"}'
    """
    content = read_value(data)
    with context.connect() as node:
        published = node.publish(topic, content, acks=acks)
    context.output.result({"id": published}, f"ok {published}", published)


@client_command("subscribe")
@click.argument("pattern")
@click.argument("command", nargs=-1, metavar="[-- CMD...]")
@click.option("--replay", is_flag=True, help="Start with the recent events that the node still has.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N events.")
def subscribe(
    context: Context, pattern: str, command: tuple[str, ...], replay: bool, count: int | None
) -> None:
    """Print events whose topic matches PATTERN, until interrupted.

    Events from the same publisher arrive in order. In PATTERN, * matches any characters including dots, ? matches
    one character, and \\ escapes the next character. The node publishes its own events under 'peernode.*', for
    example peernode.member.dead.

    If events were lost, a notice is printed before the next event. With --json, that event has their count in the
    field "lost". If the daemon restarts, the command prints a notice, waits for it, and resumes with the events
    published in the meantime. With --timeout, it exits with code 5 after that time.

    With CMD, run CMD for each event, one at a time. CMD receives the data on standard input, and the environment
    variables PEERNODE_EVENT_TOPIC, PEERNODE_EVENT_ORIGIN, PEERNODE_EVENT_RUN and PEERNODE_EVENT_SEQ. If CMD fails,
    the failure is reported and the next event is processed.

    \b
    peernode subscribe 'user.*'
    peernode subscribe 'deploy.*' -- sh -c './deploy "$PEERNODE_EVENT_TOPIC"'
    """
    with context.connect_persistent() as node, node.subscribe(pattern, replay=replay) as events:
        context.output.notice("listening; press Ctrl-C to stop")
        for event in islice(context.stream(events.hear), count):
            if event.lost and events.is_loss_uncertain:
                events_lost = "events" if event.lost == 1 else f"{event.lost} events"
                context.output.notice(f"{events_lost} may have been lost before this event arrived")
            elif event.lost:
                context.output.notice(f"{event.lost} events were lost before this event arrived")
            if command:
                run_handler(context, event, list(command))
            else:
                show(context, event)


def show(context: Context, event: Event) -> None:
    if context.output.is_json:
        fields = {"topic": event.topic, **as_json("data", event.data), "origin": event.origin}
        lost = {"lost": event.lost} if event.lost else {}
        context.output.lines([{**fields, "run": event.run, "seq": event.seq, **lost}])
    elif context.output.form == "raw":
        sys.stdout.buffer.write(event.data + b"\n")
        sys.stdout.buffer.flush()
    else:
        print(one_line(event.topic), printable(event.data), sep="  ", flush=True)


def run_handler(context: Context, event: Event, command: list[str]) -> None:
    result = run_to_completion(command, event_environment(event), event.data)
    if result.returncode:
        context.output.notice(f"{command[0]} failed for {event.topic}: exit {result.returncode}")


def event_environment(event: Event) -> dict[str, object]:
    fields = {"TOPIC": event.topic, "ORIGIN": event.origin, "RUN": event.run, "SEQ": event.seq}
    return {f"PEERNODE_EVENT_{name}": value for name, value in fields.items()}


COMMANDS = {"publish": publish, "subscribe": subscribe}
