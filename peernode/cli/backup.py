"""backup, restore: all that a cluster holds, into one file and back, while everything runs."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby

import click

from ..client import Client, Conflict, Item, NewItem, methods
from ..client.bulk import pages
from ..client.methods import Request
from ..client.wire import Wire
from .archive import Archive, is_whole, open_archive, open_target, read_archive
from .bulk import DEFAULT_KEYSPACE, LOCKS, Step, check_store, progress, told_apart, told_as_ours, write_all
from .common import Context, client_command
from .conflicts import latest
from .definitions import create_missing
from .folder import Skipped
from .lines import CollectionPart, Line, line_of, wall_ms
from .output import printable
from .report import Report


@client_command("backup")
@click.argument("target", metavar="FILE|-")
def backup(context: Context, target: str) -> int:
    """Write all keys of all keyspaces into one file, with their policies and lifetimes, while everything runs.

    FILE has a JSON object a line, and is compressed if its name ends in .gz; - is standard output. It appears when it
    is complete, takes the place of an older one, and only its owner may read it. Its end says how much there has to
    be, so `peernode restore` notices what is cut off or damaged. Locks, events and the cache are not in it.

    It is not one moment of the store: a key that is written meanwhile comes as it was or as it is, and keys that are
    written together need not come together. For one moment stop the writers.

    Exit 1: something is damaged on the disk of this node, and not in FILE; ask another one with --node. The
    node checks its store first, and where keys may be hidden or gone there is no FILE.

    \b
    peernode backup all.jsonl
    peernode backup "$(date +%F).jsonl.gz"
    peernode backup - | ssh host 'cat >all.jsonl'
    """
    report, output = Report("backed_up"), context.output
    with (
        told_as_ours(target),
        context.connect() as node,
        Wire(node.path, timeout_s=context.timeout_s) as wire,
    ):
        check_store(node, is_fresh=True)
        time_ms = cluster_clock(node)
        known = [one for one in node.keyspaces() if one["name"] not in (DEFAULT_KEYSPACE, LOCKS)]
        keyspaces = told_apart(known, report)
        length = partial(int, node.status()["keys"])
        with report.told(output), open_target(target) as file, progress(output, "backing up", length) as step:
            archive = Archive(file, node.status(), time_ms())
            for one in keyspaces:
                if one["defined"]:
                    archive.add_keyspace(one)
            for name in (DEFAULT_KEYSPACE, *(one["name"] for one in keyspaces)):
                for asked_ms, page in dated_pages(wire, name, time_ms, report):
                    for item in latest(node, page, name, report):
                        read_ms = time_ms() if isinstance(item, CollectionPart) else asked_ms
                        archive.add_line(line_of(item, name, read_ms))
                        report.add_one(item)
                    step(len(page))
            archive.end(report.count)
    count = 1 + len(keyspaces)
    report.more = {"keyspaces": count, "one_moment": False}
    report.notes.append(
        f"{count} keyspace{'s' * (count > 1)}; what was written meanwhile may be in it or not"
    )
    report.tell(output, sys.stderr if target == "-" else sys.stdout)
    return report.exit_code(strict=False)


def dated_pages(
    wire: Wire, keyspace: str, time_ms: Callable[[], float], report: Report
) -> Iterator[tuple[float, list[Item]]]:
    """All keys, each page with the time when it was asked for: lifetimes count from there, also for slow readers."""
    asked: deque[float] = deque()

    def behind(begin: bytes | None) -> Request[methods.Page]:
        asked.append(time_ms())
        return methods.scan(b"", begin, keyspace, None, skip_damaged=True, after=None)

    for page in pages(wire, behind):
        for key in page.damaged:
            report.skip(Skipped(key, f"damaged on the disk of this node, in {keyspace}", is_failure=True))
        yield asked.popleft(), page.items


def cluster_clock(node: Client) -> Callable[[], float]:
    """The time by which keys expire, in milliseconds since 1970."""
    clock = node.status()["clock"]
    ahead_ms = clock["correction_ms"] - clock["jump_ms"]
    return lambda: wall_ms() + ahead_ms


# Restore


@client_command("restore")
@click.argument("source", metavar="FILE|-")
@click.option(
    "--overwrite", is_flag=True, help="Write also keys that exist: the values of FILE take their place."
)
def restore(context: Context, source: str, overwrite: bool) -> None:
    """Bring back what `peernode backup` has written, into an empty or a running cluster.

    Keys that exist are left as they are, and counted; those that are missing are written, also if they were deleted
    since. So nothing newer is lost, and doing it again is harmless. With --overwrite the values of FILE take the
    place of newer ones; what is not in FILE stays in either case.

    Keyspaces that are missing are created with their policy, and with the voters that somebody had named if all of
    them are members here. A key ends when it would have ended; what has expired does not come back.

    A FILE is read twice: if it is damaged or cut off, nothing is written. What comes through a pipe is written as it
    comes. FILE may also be one of kv export, or lines that were picked out of a backup.

    \b
    peernode restore all.jsonl
    peernode restore all.jsonl.gz --overwrite
    grep '"keyspace": "bank"' all.jsonl | peernode restore -
    """
    report, told = Report("restored"), Told()
    with told_as_ours(source), open_archive(source) as (file, rewind), context.connect() as node:
        time_ms = cluster_clock(node)
        if rewind is not None:
            if not is_whole(file):
                rewind()
                for _ in read_archive(source, file, time_ms):  # raises where it finds what is wrong
                    pass
            rewind()
        with (
            Wire(node.path, timeout_s=context.timeout_s) as wire,
            progress(context.output, "restoring", lambda: None) as step,
        ):
            found = made_first(read_archive(source, file, time_ms), node, told)
            lines = living(found, told, step)
            for keyspace, some in groupby(lines, lambda line: line[0]):
                is_first = node.keyspace(keyspace or DEFAULT_KEYSPACE)["policy"] == "fww"
                items = (item for _, item in some)
                write_all(wire, items, report, keyspace, if_absent=is_first or not overwrite, time_ms=time_ms)
    left = told.living - report.count
    report.more = {"existing": left, "expired": told.expired, "keyspaces_created": told.created}
    report.notes = told.notes
    if told.created:
        report.notes.append(f"created {', '.join(printable(name.encode()) for name in told.created)}")
    if left:
        way = "in fww keyspaces the first write stays" if overwrite else "--overwrite takes those of the file"
        report.notes.append(f"left as they are, since they exist: {left}; {way}")
    if told.expired:
        report.notes.append(f"expired since: {told.expired}")
    report.tell(context.output, sys.stdout)


class Told:
    """What a restore has to tell: how many keys of the file still live, and which keyspaces it has made."""

    def __init__(self) -> None:
        self.living = self.expired = 0
        self.created: list[str] = []
        self.notes: list[str] = []


def living(
    lines: Iterator[Line], told: Told, step: Step
) -> Iterator[tuple[str | None, NewItem | CollectionPart]]:
    """The keys that have not expired, each with its keyspace."""
    for line in lines:
        step(1)
        if line.item is None:
            told.expired += not line.is_continuation
        else:
            told.living += not line.is_continuation
            yield line.keyspace, line.item


def made_first(lines: Iterator[Line], node: Client, told: Told) -> Iterator[Line]:
    """The lines with keys. The keyspaces of which the lines before them tell are made first."""
    wanted: dict[str, Line] = {}
    for line in lines:
        if line.about is not None:
            wanted[line.about["keyspace"]] = line
            continue
        if wanted:
            make_keyspaces(node, wanted, told)
            wanted = {}
        yield line
    make_keyspaces(node, wanted, told)


def make_keyspaces(node: Client, wanted: dict[str, Line], told: Told) -> None:
    """Create those that are missing. Raises PeernodeError before the first one if another has a different policy."""
    there = {one["name"]: one for one in node.keyspaces() if one["defined"]}
    for name, line in wanted.items():
        assert line.about is not None
        policy = line.about["policy"]
        if name in there and there[name]["policy"] != policy:
            here = f"the keyspace {printable(name.encode())} is {there[name]['policy']} here"
            text = f"{here}, and {policy} in the file (line {line.number})"
            raise Conflict(
                text, hint="restore into another cluster; kv import FILE leaves the policy as it is"
            )
    told.created += create_missing(node, wanted.values(), told.notes)


COMMANDS = {"backup": backup, "restore": restore}
