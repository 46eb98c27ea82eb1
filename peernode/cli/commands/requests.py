"""The `request` and `reply` commands: run a command on all or on selected members, and report on each."""

from collections import Counter
from contextlib import nullcontext
from itertools import islice
from math import inf
from os import fsencode
from shlex import quote

import click

from ...bridges.responder_presence import expected_responder
from ...child_command import run_capturing
from ...client import Client
from ...client.answers import Event, MemberResult, MemberResults, Replies, Reply
from ...client.errors import NotFound, PeernodeError
from ...client.events import Events
from ...client.limits import VALUE_BYTES_MAX
from ...text.cut_output import CUT_MARK, cut_output, is_cut
from ...text.json_bytes import jsonable
from .. import argument_parsers
from ..global_options import Context, Duration, client_command
from ..output import EXIT_DEGRADED, Output, one_line, printable_line
from ..request_data import has_unread_input, invocation, read_data
from .events import event_environment


def selecting_tags(
    context: click.Context, parameter: click.Parameter, values: tuple[str, ...]
) -> dict[str, str]:
    """Parse the `--tag` options of a request. Raises `BadParameter` if one key has two different values."""
    tags = argument_parsers.tags(context, parameter, values)
    if len(tags) < len(set(values)):
        text = "a member must match all tags, so a key can have only one value; send a request for each"
        raise click.BadParameter(text, context, parameter)
    return tags


@client_command("request")
@click.argument("topic")
@click.argument("data", default="")
@click.option(
    "--file",
    metavar="PATH",
    type=argument_parsers.FileName(allow_dash=True),
    help="Send this file as DATA, or standard input for -. A script loses its CRLF line ends and byte order mark.",
)
@click.option(
    "--want",
    type=click.IntRange(1),
    metavar="N",
    help="Return after N replies. Default: wait for all responders.",
)
@click.option("--to", multiple=True, metavar="NAME", help="Select this member or leaf, by name or id.")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="K=V",
    callback=selecting_tags,
    help="Select the members and leaves with this tag. All given tags must match.",
)
@click.option(
    "--all",
    "everyone",
    is_flag=True,
    help="Select all members, including this node, and all leaves that may read TOPIC.",
)
@click.option(
    "--batch",
    type=click.IntRange(1),
    metavar="N",
    help="Run on N selected members at a time, and stop after a batch in which one does not succeed.",
)
@click.option(
    "--skip-away",
    is_flag=True,
    help="Do not wait for absent members, and let no batch stop at them. The exit code is still 8.",
)
def request(
    context: Context,
    topic: str,
    data: str,
    file: str | None,
    want: int | None,
    to: tuple[str, ...],
    tags: dict[str, str],
    everyone: bool,
    batch: int | None,
    skip_away: bool,
) -> int:
    """Send a request to responders and print their replies.

    A responder is a client that runs `peernode reply` for TOPIC, on any node. A responder starts a request at most
    once, and never after the request has ended.

    Without a selection, the command returns when all responders have replied, when --want replies have arrived, or
    when --timeout expires. It names the silent members on standard error, and exits with code 5 if there is no
    successful reply, or fewer than --want.

    With --to, --tag or --all, only the selected members run the request. The command prints a line for each of them,
    even if it is stopped or dead. The line shows the member's output, or one of `ok` (it has printed nothing),
    `failed`, `no responder`, `too old`, `not selected` (it turned out to lack a tag), `not delivered` (the request
    has not run and never will) and `no answer` (it may still be running). --timeout applies to each batch. The exit
    code is 8 unless all selected members succeed.

    \b
    peernode request uptime
    peernode request --want 1 --timeout 1s build.status main
    peernode request upgrade 1.4.2 --tag role=shop --batch 5 --timeout 10m
    """
    if sum(map(bool, (to, tags, everyone, want))) > 1:
        raise click.UsageError("use only one of --to, --tag, --all and --want")
    if (batch or skip_away) and not (to or tags or everyone):
        raise click.UsageError(f"{'--batch' if batch else '--skip-away'} needs --to, --tag or --all")
    if data and file is not None:
        raise click.UsageError("give either DATA or --file")
    if file is None and has_unread_input(counts_pipe=data in ("", "-")):
        context.note("standard input is ignored; to send it, use: --file -")
    content = fsencode(data) if file is None else read_data(file)
    with context.connect() as node:
        if not (to or tags or everyone):
            report_replies(context.output, topic, node.request(topic, content, want=want), want)
            return 0
        results: list[MemberResult] = []

        def on_result(result: MemberResult) -> None:
            results.append(result)
            show_result(context.output, result)

        try:
            results = final = node.request_members(
                topic,
                content,
                to=to or None,
                tags=tags or None,
                all=everyone,
                batch=batch,
                skip_away=skip_away,
                on_result=on_result,
            )
        except KeyboardInterrupt:
            context.output.notice(
                "interrupted: the request has ended, but members without a line may have started it"
            )
            raise
        finally:
            if results and context.output.form == "json":
                context.output.document(list(map(as_json, results)))
    return report_totals(context.output, final)


def report_totals(output: Output, results: MemberResults) -> int:
    """Print the summary of a request that has selected members, and return the exit code."""
    if results.unasked:
        output.notice(
            f"not asked, because they are away and last had other tags: {', '.join(results.unasked)}"
        )
    if results.ungranted:
        output.notice(
            f"not asked, because their users may not read the topic: {', '.join(results.ungranted)}"
        )
    counts = Counter(result.status for result in results)
    if counts["ok"] < len(results) and not output.is_json:
        output.notice(", ".join(f"{count} {status.replace('_', ' ')}" for status, count in counts.items()))
    return 0 if 0 < counts["ok"] == len(results) - counts["not_selected"] else EXIT_DEGRADED


def report_replies(output: Output, topic: str, replies: Replies, want: int | None) -> None:
    """Print the replies to a plain request. Raises `PeernodeError` if too few are successful."""
    if output.is_json:
        output.document([reply_json(*pair) for pair in zip(replies, replies.stdout, strict=True)])
    else:
        for reply, stdout, stderr in zip(replies, replies.stdout, replies.stderr, strict=True):
            failure = failure_text("failed", reply.error, as_text(stdout), stderr)
            print_lines(
                reply.origin, failure if reply.data is None else success_text(output, as_text(reply.data))
            )
    successes = sum(reply.data is not None for reply in replies)
    is_enough = successes >= (want or 1)
    if replies.silent and not (want and is_enough) and (is_enough or not output.is_json):
        output.notice(f"no reply from: {', '.join(replies.silent)}")
    if not is_enough:
        text = (
            f"received {successes} of {want} successful replies" if want else "received no successful reply"
        )
        hint = f"to start a responder, run on any node: peernode reply {quote(topic)} -- CMD"
        details = {"silent": replies.silent} if replies.silent else None
        raise PeernodeError(text, code="unavailable", hint=hint, details=details)


def show_result(output: Output, result: MemberResult) -> None:
    if output.form == "jsonl":
        output.lines([as_json(result)])
    elif output.form == "json":
        return
    elif result.data is not None:
        print_lines(result.member, success_text(output, as_text(result.data, is_truncated=result.truncated)))
    else:
        stdout = as_text(result.stdout or b"", is_truncated=result.truncated)
        print_lines(result.member, failure_text(result.status, result.error, stdout, result.stderr or ""))


def as_text(data: bytes, *, is_truncated: bool | None = False) -> str:
    marked = data.removesuffix(CUT_MARK) + CUT_MARK if is_truncated else data
    return marked.decode(errors="backslashreplace")


def success_text(output: Output, text: str) -> str:
    return text if text or output.form == "raw" else "ok"


def failure_text(status: str, error: str | None, stdout: str, stderr: str) -> str:
    heading = status.replace("_", " ") + (f": {one_line(error)}" if error else "")
    return "\n".join(filter(None, (heading, stdout.rstrip(), stderr.rstrip())))


def print_lines(member: str, text: str) -> None:
    """Print a member's text with its name before each line, so that no line can pass for another member's."""
    print("\n".join(f"{one_line(member)}  {printable_line(line)}" for line in text.split("\n")), flush=True)


def as_json(reply: Reply | MemberResult, **more: object) -> object:
    """Return the fields of a reply or result for JSON output, omitting those that are None."""
    return jsonable({name: value for name, value in (reply._asdict() | more).items() if value is not None})


def reply_json(reply: Reply, stdout: bytes) -> object:
    return as_json(
        reply, stdout=stdout or None, truncated=is_cut(reply.data or stdout, VALUE_BYTES_MAX) or None
    )


@client_command("reply")
@click.argument("topic")
@click.argument("command", nargs=-1, required=True, metavar="-- CMD...")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N replies.")
@click.option(
    "--kill-after",
    "kill_after_ms",
    type=Duration(),
    metavar="T",
    help="End a command that runs for longer than T, with its children, and answer that it has failed.",
)
def reply(
    context: Context, topic: str, command: tuple[str, ...], count: int | None, kill_after_ms: int | None
) -> None:
    """Reply to requests with the output of CMD, until interrupted.

    CMD runs for each `peernode request` to TOPIC, unless that request has already ended. TOPIC can be a pattern. CMD
    receives the request data on standard input, and the same environment variables as with `subscribe`, such as
    PEERNODE_EVENT_TOPIC. One trailing newline is removed from its output. An output above 256 KiB is cut. If CMD
    fails, the requester also receives its exit code and the end of its error output. If CMD restarts the daemon, the
    reply is sent after the restart.

    \b
    peernode reply uptime -- uptime -p
    peernode reply run --kill-after 10m -- sh
    """
    if kill_after_ms == 0:
        raise click.UsageError(
            "--kill-after must be longer than 0; omit it to let commands run without a limit"
        )
    kill_after_s = kill_after_ms / 1000 if kill_after_ms else inf
    with (
        context.connect_persistent() as node,
        expected_responder(node, lambda: Client(context.socket_path()), topic)
        if count is None
        else nullcontext(),
        node.subscribe(topic, answers=True) as requests,
    ):
        context.output.notice("answering requests; press Ctrl-C to stop")
        for event in islice(context.stream(requests.hear), count):
            try:
                run_and_reply(context.output, requests, event, list(command), kill_after_s)
            except NotFound:
                context.output.notice(
                    f"discarded the reply to {event.topic}: the requester is no longer waiting"
                )


def run_and_reply(
    output: Output, requests: Events, event: Event, command: list[str], kill_after_s: float
) -> None:
    command, stdin = invocation(command, event.data)
    try:
        result = run_capturing(command, event_environment(event), stdin, VALUE_BYTES_MAX + 2, kill_after_s)
    except PeernodeError as failure:
        requests.reply(event, error=failure.message)
        raise
    data = cut_output(result.stdout.removesuffix(b"\n"), VALUE_BYTES_MAX)
    if not (result.exit_code or result.is_overdue):
        requests.reply(event, data)
        return
    error = f"exit {result.exit_code}"
    if result.is_overdue:
        fate = "still running" if result.exit_code is None else "killed"
        error = f"{fate} after {kill_after_s:g} s (--kill-after)"
    output.notice(f"{command[0]} failed for {event.topic}: {error}")
    stderr = result.stderr.decode(errors="backslashreplace").rstrip()
    requests.reply(event, data, error=error, exit_code=result.exit_code or None, stderr=stderr)


COMMANDS = {"request": request, "reply": reply}
