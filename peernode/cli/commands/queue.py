"""The `queue` commands, which enqueue jobs, run a command for each, and show and repair a queue."""

import logging
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from os import fsencode
from tempfile import TemporaryFile

import click

from ...child_command import (
    GRACE_S,
    LEASE_GRACE_S,
    CommandWatchdog,
    ProcessTree,
    check_command,
    shell_exit_code,
    watchdog_for,
)
from ...client import Client, NotFound
from ...client.jobs.blocking import JobEnded
from ...client.jobs.layout import DATA_BYTES_MAX, NAME_BYTES_MAX
from ...client.jobs.operations import Counts
from ...client.jobs.outcomes import Job
from ...system.boot_clock import WAKE_CHECK_S
from ...system.service_manager import Stage, report_stage
from ...text.json_bytes import as_json
from ..global_options import Context, Duration, WrapperCommand, client_command, keyspace_option, plain_group
from ..log_timestamps import with_timestamps
from ..output import format_age, one_line, printable

COUNT_MAX = 100_000
"""The number at which `ls` stops counting, so that it answers quickly."""
KEYSPACE = keyspace_option(default="jobs", help="The queue's keyspace.")
NAME = click.argument("name")


@plain_group
def queue() -> None:
    """Enqueue background jobs, and run a command for each.

    Once `put` has succeeded, a job runs at least once, or ends in the failed list. A queue needs a majority.
    """


@queue.subcommand("put")
@NAME
@click.argument("data")
@click.option("--delay", type=Duration(), default="0s", metavar="10m", help="Start no earlier than this.")
@click.option("--once", metavar="ID", help="Enqueue nothing if a job has had this ID within --remember.")
@click.option("--remember", type=Duration(), default="1d", metavar="1d", help="How long the ID stays used.")
@KEYSPACE
def put(
    context: Context, name: str, data: str, delay: int, once: str | None, remember: int, keyspace: str
) -> None:
    """Add a job to the queue NAME. If DATA is -, it is read from standard input.

    \b
    peernode queue put mail ada@example.com
    peernode queue put reports nightly --once "$(date -u +%F)"
    """
    content = sys.stdin.buffer.read(DATA_BYTES_MAX + 1) if data == "-" else fsencode(data)
    with context.connect() as node:
        job_id = node.queue(name, keyspace=keyspace).put(
            content, delay=delay / 1000, once=once and fsencode(once), remember=remember / 1000
        )
    text = f"enqueued {job_id}" if job_id else f"nothing was enqueued, because a job has had the ID {once!r}"
    context.output.result({"id": job_id}, text, job_id)


@client_command("work", WrapperCommand)
@NAME
@click.option("--tries", type=click.IntRange(1), default=5, metavar="5", help="The tries of a job.")
@click.option("--backoff", type=Duration(), default="1s", metavar="1s", help="The first pause; it doubles.")
@click.option("--kill-after", type=Duration(), metavar="1h", help="End CMD after this time, as a failed try.")
@click.option("--lease", type=Duration(), metavar="10s", help="How long jobs wait if this worker dies.")
@click.option("--until-empty", is_flag=True, help="Exit when no job is waiting, delayed or running.")
@KEYSPACE
def work(
    context: Context,
    name: str,
    command: list[str],
    tries: int,
    backoff: int,
    kill_after: int | None,
    lease: int | None,
    until_empty: bool,
    keyspace: str,
) -> None:
    """Run the command after -- for each job of the queue NAME, one at a time.

    CMD receives the job's data on standard input, its id in PEERNODE_JOB, and the number of the try in
    PEERNODE_ATTEMPT. An exit code other than 0 is a failed try. CMD is terminated if its lease cannot be renewed,
    or if this command is killed. SIGTERM lets the current job finish, and Ctrl-C puts it back.

    \b
    peernode queue work mail -- ./send-mail.sh
    """
    if not command:
        raise click.UsageError("give the command to run after --")
    check_command(command)
    context = with_timestamps(context)
    logging.getLogger("peernode").addHandler(NoticeHandler(context))
    with watchdog_for(ProcessTree()) as watchdog, context.connect_persistent() as node:
        jobs = node.queue(name, keyspace=keyspace)
        signal.signal(signal.SIGTERM, lambda *_: jobs.stop())
        report_stage(Stage.RUNNING)
        jobs.work(
            partial(run_command, context, command, watchdog),
            lease=lease and lease / 1000,
            tries=tries,
            backoff=backoff / 1000,
            timeout=kill_after and kill_after / 1000,
            until_empty=until_empty,
        )


class NoticeHandler(logging.Handler):
    """Prints the client's log as the command's notices."""

    def __init__(self, context: Context) -> None:
        super().__init__()
        self._output = context.output

    def emit(self, record: logging.LogRecord) -> None:
        self._output.notice(record.getMessage())


def run_command(context: Context, command: list[str], watchdog: CommandWatchdog, job: Job) -> None:
    tree = ProcessTree()
    with watchdog.guarding(tree), TemporaryFile() as data:
        data.write(job.data)
        data.seek(0)
        child = tree.start(command, {"PEERNODE_JOB": job.id, "PEERNODE_ATTEMPT": job.attempt}, stdin=data)
        watchdog.set_deadline()
        try:
            while child.returncode is None and job.left_s > 0:
                with suppress(subprocess.TimeoutExpired):
                    child.wait(min(job.left_s, WAKE_CHECK_S))
        finally:
            if (code := child.poll()) is None:
                tree.terminate(max(LEASE_GRACE_S, min(GRACE_S, job.left_s)))
                child.poll()
    if code != 0:
        outcome = job.interruption if code is None else f"exit code {shell_exit_code(code)}"
        context.output.notice(f"the job {job.id} has failed at attempt {job.attempt}: {outcome}")
        raise JobEnded(outcome)


@queue.subcommand("ls")
@click.argument("name", required=False)
@click.option("--failed", is_flag=True, help="List the failed jobs of the queue NAME, with their errors.")
@KEYSPACE
def ls(context: Context, name: str | None, failed: bool, keyspace: str) -> None:
    """Show the numbers of jobs in one queue or all, and for how long the oldest has been ready to start.

    Counting stops at 100,000. The command fails if this node cannot reach a majority, so its numbers suit an alert.

    \b
    peernode queue ls
    peernode queue ls mail --failed
    """
    if failed and name is None:
        raise click.UsageError("--failed needs the name of a queue")
    with context.connect() as node:
        names = [name] if name is not None else list(queue_names(node, keyspace))
        rows = [describe(node, each, keyspace) for each in names]
        jobs = node.queue(names[0], keyspace=keyspace).failed() if failed else []
    output = context.output
    if failed and output.is_json:
        output.json_list(
            [
                {
                    "id": job.id,
                    "tries": job.tries,
                    "error": job.error,
                    **({} if job.data is None else as_json("data", job.data)),
                }
                for job in jobs
            ]
        )
    elif failed:
        lines = [(job.id, job.tries, one_line(job.error), printable(job.data or b"")[:60]) for job in jobs]
        output.table(("ID", "TRIES", "ERROR", "DATA"), lines)
    elif output.is_json:
        output.json_list(rows) if name is None else output.document(rows[0])
    else:
        output.table(("QUEUE", "WAITING", "RUNNING", "FAILED", "OLDEST"), list(map(table_row, rows)))


def queue_names(node: Client, keyspace: str) -> Iterator[str]:
    """Yield the name of each queue that has a key, with one read for each."""
    page = {"next": b""}
    while page["next"] is not None:
        page = node.call("kv.scan", keyspace=keyspace, after=page["next"] or None, limit=1)
        for name, slash, _ in (item["key"].partition(b"/") for item in page["items"]):
            if name and slash and len(name) <= NAME_BYTES_MAX:
                yield name.decode(errors="surrogateescape")
                page["next"] = name + b"/\xff"


class Summary(Counts):
    """A line of `queue ls`."""

    name: str
    oldest_ms: int | None


def describe(node: Client, name: str, keyspace: str) -> Summary:
    jobs = node.queue(name, keyspace=keyspace)
    oldest_s = jobs.oldest_s()
    node.get(f"{name}/", keyspace=keyspace, level="quorum")  # a node that is cut off has old numbers
    oldest_ms = None if oldest_s is None else round(1000 * oldest_s)
    return {"name": name, **jobs.counts(limit=COUNT_MAX), "oldest_ms": oldest_ms}


def table_row(summary: Summary) -> tuple[str, ...]:
    counts = summary["waiting"], summary["running"], summary["failed"]
    age = "-" if summary["oldest_ms"] is None else format_age(summary["oldest_ms"])
    return one_line(summary["name"]), *(f"{count}{'+' * (count >= COUNT_MAX)}" for count in counts), age


@queue.subcommand("retry")
@NAME
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--all", "is_all", is_flag=True, help="Retry all failed jobs.")
@KEYSPACE
def retry(context: Context, name: str, ids: tuple[str, ...], is_all: bool, keyspace: str) -> None:
    """Enqueue failed jobs again, each with all its tries. Exits with 3 if an ID is not in the failed list.

    \b
    peernode queue retry mail --all
    """
    if is_all == bool(ids):
        raise click.UsageError("give the ids of jobs, or --all")
    with context.connect() as node:
        jobs = node.queue(name, keyspace=keyspace)
        retried = [job_id for job_id in ids or [job.id for job in jobs.failed()] if jobs.retry(job_id)]
    if missing := sorted(set(ids) - set(retried)):
        text = f"retried {len(retried)}; the failed list of {name!r} has no job {missing[0]!r}"
        raise NotFound(text, hint=f"see `peernode queue ls {name} --failed`")
    context.output.result({"retried": len(retried)}, f"retried {len(retried)}")


@queue.subcommand("purge")
@NAME
@click.option("--failed", is_flag=True, help="Delete only the failed jobs.")
@KEYSPACE
def purge(context: Context, name: str, failed: bool, keyspace: str) -> None:
    """Delete the waiting and the failed jobs of the queue NAME, and forget the IDs of --once.

    \b
    peernode queue purge mail --failed
    """
    with context.connect() as node:
        count = node.queue(name, keyspace=keyspace).purge(only_failed=failed)
    context.output.result({"deleted": count}, f"deleted {count}")


queue.add_command(work)

COMMANDS = {"queue": queue}
