"""publish, subscribe, request, reply: events by topic, from any node to every node, and answers to them."""

from __future__ import annotations

import subprocess
import sys
from itertools import islice
from shlex import quote

import click

from ..bridges.children import run_for
from ..client.answers import Event, Reply
from ..client.errors import NotFound, PeernodeError
from ..jsonable import as_json, jsonable
from .common import Context, client_command
from .keys import content_of, encoded
from .output import one_line, printable


@client_command("publish")
@click.argument("topic")
@click.argument("data", default="")
@click.option("--acks", type=click.IntRange(0, 1), help="0: do not wait until another member has it.")
def publish(context: Context, topic: str, data: str, acks: int | None) -> None:
    """Tell every subscriber in the cluster. DATA of - is read from standard input.

    It returns when one other member holds the event; on a node that is alone, at once. Exit 5 when none has said so
    in time: the event is kept, and members hear it when they can be reached.

    \b
    peernode publish user.created '{"name": "Ada"}'
    """
    content = content_of(data)
    with context.connect() as node:
        published = node.publish(topic, content, acks=acks)
    if context.output.is_json:
        context.output.document({"id": published})
    else:
        context.output.done(f"ok {published}", published)


@client_command("subscribe")
@click.argument("pattern")
@click.argument("command", nargs=-1, metavar="[-- CMD...]")
@click.option("--replay", is_flag=True, help="Begin with the last events, as far as they are remembered.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="End after N events.")
def subscribe(
    context: Context, pattern: str, command: tuple[str, ...], replay: bool, count: int | None
) -> None:
    """Print every event whose topic matches PATTERN, in the order of each publisher, until it is ended.

    In PATTERN * stands for any characters, dots too, ? for one, and \\ takes the next as it is. What this
    node itself has to tell is there under 'peernode.*': peernode.member.dead and so on. Where events were lost
    that is said before the next one; with --json the next one has their number, as lost. When the daemon is
    restarted it waits for it, says so, and goes on with what came meanwhile.

    --timeout 10s ends it after that time, with exit 5.

    With CMD it runs that for each event, one after the other; CMD finds the data on its standard input, and
    PEERNODE_EVENT_TOPIC, _ORIGIN, _RUN and _SEQ. When CMD fails that is said, and the next event comes all the same.

    \b
    peernode subscribe 'user.*'
    peernode subscribe 'deploy.*' -- sh -c './deploy "$PEERNODE_EVENT_TOPIC"'
    """
    with context.connect_to_listen() as node, node.subscribe(pattern, replay=replay) as events:
        context.output.say("listening; ^C ends it")
        for event in islice(context.stream(events.hear), count):
            if event.lost:
                context.output.say(f"{event.lost} events were lost before this one")
            if command:
                run(context, event, list(command))
            else:
                show(context, event)


def show(context: Context, event: Event) -> None:
    if context.output.is_json:
        named = {"topic": event.topic, **as_json("data", event.data), "origin": event.origin}
        lost = {"lost": event.lost} if event.lost else {}
        context.output.lines([{**named, "run": event.run, "seq": event.seq, **lost}])
    elif context.output.form == "raw":
        sys.stdout.buffer.write(event.data + b"\n")
        sys.stdout.buffer.flush()
    else:
        print(one_line(event.topic), printable(event.data), sep="  ", flush=True)


def run(context: Context, event: Event, command: list[str]) -> None:
    done = run_for(command, variables_of(event), event.data)
    if done.returncode:
        context.output.say(f"{command[0]} failed for {event.topic}: exit {done.returncode}")


def variables_of(event: Event) -> dict[str, object]:
    about = {"TOPIC": event.topic, "ORIGIN": event.origin, "RUN": event.run, "SEQ": event.seq}
    return {f"PEERNODE_EVENT_{name}": value for name, value in about.items()}


@client_command("request")
@click.argument("topic")
@click.argument("data", default="")
@click.option("--want", type=click.IntRange(1), metavar="N", help="So many answers are enough.")
def request(context: Context, topic: str, data: str, want: int | None) -> None:
    """Ask everybody who runs `reply` for this topic, on any node, and print their answers.

    It ends when all have answered, or as many as --want, or when --timeout is over. Exit 5 when there are fewer good
    answers than --want, or none.

    \b
    peernode request uptime
    peernode request --want 1 --timeout 1s build.status main
    """
    with context.connect() as node:
        replies = node.request(topic, encoded(data), want=want)
    if context.output.is_json:
        context.output.document([jsonable(reply_view(reply)) for reply in replies])
    else:
        for reply in replies:
            text = (
                printable(reply.data) if reply.data is not None else f"failed: {one_line(reply.error or '')}"
            )
            print(reply.origin, text, sep="  ")
    good = sum(reply.data is not None for reply in replies)
    if good < (want or 1):
        text = f"{good} answered" if want else "nobody answered"
        hint = f"who should answer runs, on any node: peernode reply {quote(topic)} -- CMD"
        raise PeernodeError(text, code="unavailable", hint=hint)


def reply_view(reply: Reply) -> dict[str, object]:
    """A reply as JSON, without empty fields."""
    return {name: value for name, value in reply._asdict().items() if value is not None}


@client_command("reply")
@click.argument("topic")
@click.argument("command", nargs=-1, required=True, metavar="-- CMD...")
@click.option("--count", type=click.IntRange(1), metavar="N", help="End after N answers.")
def reply(context: Context, topic: str, command: tuple[str, ...], count: int | None) -> None:
    """Answer each `request` for TOPIC, which may be a pattern, with what CMD prints, until it is ended.

    CMD finds the data of the request on its standard input, and PEERNODE_EVENT_TOPIC and so on, as with `subscribe`.
    One line end behind its answer is left out. When it fails the asker is told.

    \b
    peernode reply uptime -- uptime -p
    """
    with context.connect_to_listen() as node, node.subscribe(topic, answers=True) as requests:
        context.output.say("answering; ^C ends it")
        for event in islice(context.stream(requests.hear), count):
            done = run_for(list(command), variables_of(event), event.data, stdout=subprocess.PIPE)
            error = f"exit {done.returncode}" if done.returncode else None
            if error:
                context.output.say(f"{command[0]} failed for {event.topic}: {error}")
            try:
                requests.reply(event, None if error else done.stdout.removesuffix(b"\n"), error=error)
            except NotFound:
                context.output.say(f"nobody waits any more for an answer to {event.topic}")


COMMANDS = {"publish": publish, "subscribe": subscribe, "request": request, "reply": reply}
