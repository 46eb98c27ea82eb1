"""The `backup` and `restore` commands, which copy a running cluster's data to one file and back."""

import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from itertools import groupby
from pathlib import Path
from shlex import join, quote
from typing import Any, BinaryIO

import click

from ...bridges.sql_keep.backups import is_file_key
from ...client import Client, Conflict, Item
from ...client.blobs import Blobs
from ...client.bulk import pages
from ...client.calls import requests
from ...client.calls.requests import RpcRequest
from ...client.errors import PeernodeError
from ...client.transport.channel import Channel
from ...responses import CaughtUp
from .. import argument_parsers
from ..blob_transfer import KeyspaceSaver
from ..catch_up import awaited_parts, catch_up, describe, report_gaps, require_all
from ..cut import Cut
from ..formats.backup_file import (
    INCOMPLETE_BACKUP,
    BackupWriter,
    open_backup,
    open_target,
    read_backup,
    torn_keyspaces,
    verify,
)
from ..formats.directory import Skipped
from ..formats.jsonl import (
    SHARDED,
    CollectionPart,
    FileItem,
    ParsedLine,
    wall_ms,
)
from ..formats.node_archive import is_node_archive
from ..formats.restore_keyspaces import create_missing
from ..global_options import Context, client_command, keyspace_option
from ..history_notices import NO_HISTORY, history_warnings, keeps_history
from ..kept_databases import read_head, restorable_lines, save_database, save_sent_database
from ..manual_restore import ManualRestore
from ..output import printable
from ..restore_selection import Selection
from ..transfer_summary import TransferSummary
from .conflicts import fill_in_values
from .import_export import (
    DEFAULT_KEYSPACE,
    AdvanceProgress,
    check_store,
    damaged_key_text,
    progress,
    recheck_shards,
    restorable_keyspaces,
    shard_count,
    sharded_names,
    store_info,
    translate_os_errors,
    user_keyspaces,
    write_all,
    write_lines,
)
lazy from ..identity_backup import restore_node, save_node

DATABASE_SAVERS = {"coordinated": save_database, "lww": save_sent_database}
"""For each policy under which `sql keep` stores a database, the function that saves one version of it."""
USERS_LEFT_OUT = "users and their grants are not part of a backup; a new cluster needs `peernode user add`"


@client_command("backup")
@click.argument("target", metavar="FILE|-", callback=argument_parsers.file_name)
@click.option(
    "--partial",
    "is_partial",
    is_flag=True,
    help="Save what is available if some data is not, and exit with 1.",
)
@click.option(
    "--identity",
    is_flag=True,
    help="Save this node as a whole, with its private keys and the users, so that a new machine can replace it.",
)
def backup(context: Context, target: str, is_partial: bool, identity: bool) -> int:
    """Back up all keys and keyspaces to one file.

    The backup includes keyspace policies, expiry times and the large files of `files` and `sql keep`, but not users,
    locks, events or the cache. The cluster keeps running.

    FILE has one JSON object per line, and is compressed if its name ends in .gz. Use - for standard output. FILE
    appears only when it is complete, replaces any existing file, and is readable only by its owner. Its last line
    has a key count and a checksum, so `peernode restore` detects a truncated or damaged file.

    The backup first waits until it can read everything that the reachable members hold, and names the members that
    it cannot reach. If a shard is unavailable or writes do not arrive, no FILE is written unless you pass --partial.

    All `coordinated` and `primary` keyspaces are saved as of one moment, so FILE has all of a transaction or none of
    it. Their writers pause for that, at most for half their timeout. A database of `sql keep` is saved as of
    a moment of its own. In other keyspaces, a key that is written during the backup has its old or its new value.

    Exit code 1 means that data is missing from FILE, or that too few voters of a keyspace took part, as listed. If
    data is damaged on this node's disk, use --node to back up another node. The node checks its database first, and
    so does each member that serves a shard for the backup. If damage may have hidden or lost keys, no FILE is
    written.

    With --identity, FILE is instead a tar archive with a point-in-time copy of this node, for `restore --identity`.
    Run that command on the node's machine, as root or as the daemon's user. The archive contains the node's private
    keys, so anyone who can read it can act as a member.

    \b
    peernode backup all.jsonl
    peernode backup "$(date +%F).jsonl.gz"
    peernode backup - | ssh host 'cat >all.jsonl'
    peernode backup --identity hub.tar.gz
    """
    if identity:
        return save_node(context, target, is_partial=is_partial)
    report, output = TransferSummary("backed_up"), context.output
    with (
        translate_os_errors(target),
        context.connect() as node,
        Channel(node.path, timeout_s=context.timeout_s) as channel,
    ):
        caught_up = catch_up(node, output, None)
        if not is_partial:
            require_all(
                caught_up, "try again later, use another node with --node, or save the rest with --partial"
            )
        sharded = sharded_names(node)
        check_store(node, sharded, is_fresh=True, is_partial=is_partial)
        time_ms = cluster_clock(node)
        length = partial(int, store_info(node)["keys"])
        with (
            report.printing_skipped(output),
            open_target(target) as file,
            progress(output, "backing up", length) as step,
            # A blob must stay until it is saved, even if its key is overwritten after the scan.
            Blobs(node).pinned() if store_info(node).get("has_blobs") else nullcontext(),
            closing(Cut(node, report)) as cut,
        ):
            cut.take(None, skip=kept_databases(node))
            keyspaces = restorable_keyspaces(user_keyspaces(node), report)
            in_cut = {keyspace["name"] for keyspace in keyspaces if cut.includes(keyspace)}
            database_savers = {
                keyspace["name"]: DATABASE_SAVERS.get(keyspace["policy"])
                for keyspace in keyspaces
                if keyspace["name"] not in sharded
            }
            writer = BackupWriter(file, store_info(node), time_ms())
            for keyspace in keyspaces:
                if keyspace["defined"]:
                    writer.add_keyspace(keyspace)
            for name in (DEFAULT_KEYSPACE, *(keyspace["name"] for keyspace in keyspaces)):
                scan = timestamped_pages(
                    channel,
                    name,
                    time_ms,
                    report,
                    caught_up if name in sharded else None,
                    is_partial=is_partial,
                )
                with closing(
                    KeyspaceSaver(context, node, name, writer.add_line, report, time_ms=time_ms)
                ) as saver:
                    if name in in_cut:
                        write_lines(saver, cut.items(name), step, is_exact=True)
                        continue
                    save = database_savers.get(name)
                    is_database_saved = save is not None and save(node, name, saver, report)
                    for requested_ms, page in scan:
                        rest = (
                            [item for item in page if not is_file_key(item.key)]
                            if is_database_saved
                            else page
                        )
                        for item in fill_in_values(node, rest, name, report):
                            saver.add(item, time_ms() if isinstance(item, CollectionPart) else requested_ms)
                        step(len(page))
                    saver.finish()
            recheck_shards(node, sharded, is_partial=is_partial)
            report_gaps(caught_up, report)
            has_users = store_info(node).get("has_users", False)
            writer.finish(
                report.count,
                has_users=has_users,
                is_partial=report.exit_code(strict=False) != 0,
                torn=sorted(cut.failed),
            )
    count = 1 + len(keyspaces)
    report.extra_fields |= {"keyspaces": count, "one_moment": False}
    report.notes += [USERS_LEFT_OUT] if has_users else []
    if cut.keyspaces:
        report.notes.append(f"saved as of one moment: {printable(', '.join(cut.keyspaces).encode())}")
    report.notes.append(
        f"{count} keyspace{'s' * (count > 1)}; writes made during the backup may or may not be included"
    )
    report.show(output, sys.stderr if target == "-" else sys.stdout)
    return report.exit_code(strict=False)


def kept_databases(node: Client) -> list[str]:
    """Return the coordinated keyspaces of `sql keep`, whose databases have consistent versions of their own."""
    return [
        keyspace["name"]
        for keyspace in user_keyspaces(node)
        if keyspace["policy"] == "coordinated"
        and not keyspace["conflict"]
        and read_head(node, keyspace["name"])
    ]


def timestamped_pages(
    channel: Channel,
    keyspace: str,
    time_ms: Callable[[], float],
    report: TransferSummary,
    shards: CaughtUp | None = None,
    *,
    is_partial: bool = False,
) -> Iterator[tuple[float, list[Item]]]:
    """Yield each page of a keyspace scan with the time at which the page was requested.

    The TTLs in a page count from that time, so expiry times stay correct even if the consumer is slow. `shards` is
    given for a sharded keyspace. With `is_partial`, a shard that becomes unavailable is added to its missing data.
    """
    request_times: deque[float] = deque()
    token, missing = (shards["token"] or None, shards["missing"]) if shards else (None, [])
    skipped = [
        missing_data["shard"]
        for missing_data in missing
        if missing_data.get("keyspace") == keyspace and missing_data["state"] == "unavailable"
    ]
    resume_after: bytes | None = None

    def scan_request(cursor: bytes | None) -> RpcRequest[requests.ScanResultPage]:
        request_times.append(time_ms())
        request = requests.scan(b"", cursor or resume_after, keyspace, None, skip_damaged=True, after=token)
        request.params["skip_shards"] = skipped or None
        return request

    while True:
        try:
            for page in pages(channel, scan_request):
                for key in page.damaged:
                    reason = (
                        f"{damaged_key_text(may_be_remote=shards is not None)}, in the keyspace {keyspace}"
                    )
                    report.skip(Skipped(key, reason, is_failure=True))
                resume_after = page.next
                yield request_times.popleft(), page.items
            return
        except PeernodeError as error:
            if not is_partial or (shard := error.details.get("shard")) is None or shard in skipped:
                raise
            request_times.clear()
            skipped.append(shard)
            reason = f"shard {shard} of the keyspace {keyspace} became unavailable during the backup"
            missing.append({"state": "unavailable", "reason": reason, "keyspace": keyspace, "shard": shard})


def cluster_clock(node: Client) -> Callable[[], float]:
    """Return a function that reads cluster time, by which keys expire, in Unix milliseconds."""
    clock = store_info(node)["clock"]
    ahead_ms = clock["correction_ms"] - clock["jump_ms"]
    return lambda: wall_ms() + ahead_ms


# Restore


@client_command("restore")
@click.argument("source", metavar="FILE|-", callback=argument_parsers.file_name)
@click.option("--overwrite", is_flag=True, help="Also replace existing keys with their values from FILE.")
@NO_HISTORY
@keyspace_option(
    callback=argument_parsers.text,
    help="Restore only this keyspace. A keyspace of `files` or `sql sync` needs this option.",
)
@click.option(
    "--prefix",
    default="",
    metavar="TEXT",
    help="Restore only the keys with this prefix. For `files`, give a path, and for `sql sync`, a table.",
)
@click.option(
    "--identity",
    is_flag=True,
    help="Recreate the node that `backup --identity` has saved, in an empty data directory.",
)
@click.option(
    "--data-dir",
    type=argument_parsers.FileName(path_type=Path),
    metavar="DIR",
    help="With --identity: the directory to fill. Default: the one that `run` uses for the saved node's name.",
)
def restore(
    context: Context,
    source: str,
    overwrite: bool,
    no_history: bool,
    keyspace: str | None,
    prefix: str,
    identity: bool,
    data_dir: Path | None,
) -> int:
    """Restore a backup into an empty or a running cluster.

    Existing keys are left unchanged and counted. Missing keys are written, even if they were deleted after the
    backup. No newer value is lost, so a restore is safe to repeat. With --overwrite, the values in FILE replace
    newer ones. Keys that are not in FILE are kept, except the pages of a `sql keep` database that is replaced.

    Files that `peernode files` synchronizes, and rows of `sql sync`, are restored only if --keyspace names their
    keyspace. Deleted files and rows then come back, and with --overwrite, changed ones are reverted too. They reach
    all machines as new versions. If --keyspace or --prefix matches nothing in FILE, the exit code is 3.

    Missing keyspaces are created with their original policy. Voters that were chosen explicitly are kept if all of
    them are alive in this cluster. Keys keep their original expiry time, and expired keys are not restored.

    FILE is verified first: if it is damaged or truncated, nothing is written. Input from a pipe is written as it
    arrives. FILE can be the output of `peernode backup` or `peernode kv export`, or lines selected from a backup.
    A key that the cluster cannot store is skipped: its line is named, and the exit code is 1. So it is if the
    backup may have only a part of a transaction.

    With --identity, the command needs no daemon. Start the restored node with `peernode run` afterwards. That node
    does not know who was admitted or removed after the backup, unless it can learn that from another member.

    \b
    peernode restore all.jsonl
    peernode restore all.jsonl.gz --overwrite
    peernode restore all.jsonl --keyspace default --prefix config/
    peernode restore all.jsonl --keyspace stock --prefix item --overwrite
    peernode restore --identity hub.tar.gz
    """
    if identity:
        if overwrite or keyspace is not None or prefix:
            raise click.UsageError(
                "--identity restores a whole node: omit --overwrite, --keyspace and --prefix"
            )
        return restore_node(context, source, data_dir)
    if data_dir is not None:
        raise click.UsageError("--data-dir needs --identity; select a running node with --node or --socket")
    report = TransferSummary("restored")
    stats = RestoreStats()
    trailer = dict[str, Any]()
    manual: dict[str, ManualRestore] = {}
    with translate_os_errors(source), open_keys(source) as (file, rewind), context.connect() as node:
        time_ms, has_users = cluster_clock(node), store_info(node).get("has_users")
        if rewind is not None:
            verify(source, file, rewind, time_ms)
        selection = Selection(node, keyspace, prefix)
        await_replica(node, context, selection, stats)
        report.history = Counter() if overwrite and keeps_history(node, no_history=no_history) else None
        with (
            Channel(node.path, timeout_s=context.timeout_s) as channel,
            report.printing_skipped(context.output),
            progress(context.output, "restoring", lambda: None) as step,
        ):
            lines = read_backup(source, file, time_ms, trailer, report.skip)
            lines = apply_definitions(
                lines if selection.is_everything else selection.filter(lines), node, stats
            )
            lines = restorable_lines(lines, node, report, overwrite=overwrite, is_named=keyspace is not None)
            for name, group in groupby(
                live_items(lines, stats, step, time_ms), lambda line: line[0] or DEFAULT_KEYSPACE
            ):
                definition = node.keyspace(name)
                if definition.get("half_synced"):
                    doubt_replica(
                        f"it has only part of a sync of {printable(name.encode())}", selection, stats
                    )
                if definition["policy"] == "manual" and name not in manual:
                    made_ms = trailer.get("made_ms")
                    manual[name] = ManualRestore(
                        node, name, selection, report, time_ms, made_ms, overwrite=overwrite
                    )
                write_all(
                    channel,
                    (item for _, item in group),
                    report,
                    name,
                    if_absent=definition["policy"] == "fww" or not overwrite,
                    shards=shard_count(definition),
                    time_ms=time_ms,
                    interceptor=manual.get(name),
                )
            for torn in torn_keyspaces(trailer, keyspace):
                report.skip(torn)
    report.notes += history_warnings(report.history)
    unchanged = stats.live - report.count
    withheld = {name: restore.withheld for name, restore in manual.items() if restore.withheld}
    settled = sum(restore.settled for restore in manual.values())
    report.extra_fields = {
        "existing": unchanged,
        "expired": stats.expired,
        "keyspaces_created": stats.created,
        "not_restored": withheld,
    }
    report.notes += [*stats.notes, *omissions(trailer, has_users=bool(has_users))]
    if stats.created:
        report.notes.append(f"created {', '.join(printable(name.encode()) for name in stats.created)}")
    if kept := unchanged - settled - sum(restore.withheld + restore.failed for restore in manual.values()):
        hint = "fww keyspaces always keep the first write" if overwrite else "use --overwrite to replace them"
        report.notes.append(f"existing keys left unchanged: {kept}; {hint}")
    if settled:
        report.notes.append(f"keys of files and rows that need no restore: {settled}")
    for name, count in withheld.items():
        options = [source, "--keyspace", name, *(["--prefix", prefix] if prefix else []), "--overwrite"]
        report.notes.append(
            f"not restored: {count} of the files or rows in {printable(name.encode())}, which were changed or "
            f"deleted since; to roll them back on all machines, run: peernode restore {join(options)}"
        )
    if stats.expired:
        report.notes.append(f"keys that have expired since the backup: {stats.expired}")
    report.show(context.output, sys.stdout)
    return report.exit_code(strict=False)


def omissions(trailer: dict[str, Any], *, has_users: bool) -> Iterator[str]:
    """Yield a note for each kind of data that a restore cannot bring back."""
    if has_users or trailer.get("had_users"):
        yield USERS_LEFT_OUT
    if trailer.get("partial"):
        yield INCOMPLETE_BACKUP


@contextmanager
def open_keys(source: str) -> Iterator[tuple[BinaryIO, Callable[[], object] | None]]:
    """Open a backup like `open_backup`, but refuse that of a whole node."""
    with open_backup(source) as (file, rewind):
        if is_node_archive(file):
            raise PeernodeError(
                f"{source} is the backup of a whole node, which cannot be loaded into a running one",
                code="invalid",
                hint=f"on the machine that replaces that node, run: peernode restore --identity {quote(source)}",
            )
        yield file, rewind


def await_replica(node: Client, context: Context, selection: Selection, stats: RestoreStats) -> None:
    """Wait until this node has the writes of the reachable members, before a restore.

    An unreachable member never prevents the restore, but is named in a note.
    """
    caught_up = catch_up(node, context.output, [])
    if awaited := awaited_parts(caught_up):
        doubt_replica(describe(awaited), selection, stats)
    if names := caught_up["unreachable"]:
        stats.notes.append(
            f"could not reach {', '.join(names)}: restored keys may replace writes that this node has not "
            "received, or lose against them"
        )


def doubt_replica(reason: str, selection: Selection, stats: RestoreStats) -> None:
    """Handle a node that may lack existing keys: refuse to restore a selection, and otherwise add a note."""
    text = f"this node is not up to date: {reason}"
    if not selection.is_everything:
        hint = "try again later, use another node with --node, or see `peernode sync status`"
        raise PeernodeError(text, code="unavailable", hint=hint, retryable=True)
    stats.notes.append(f"{text}; restored keys may conflict with newer values, so check them once it is")


class RestoreStats:
    """Figures for the summary of a restore: live and expired keys in the file, and keyspaces created."""

    def __init__(self) -> None:
        self.live = self.expired = 0
        self.created: list[str] = []
        self.notes: list[str] = []


def live_items(
    lines: Iterator[ParsedLine], stats: RestoreStats, step: AdvanceProgress, time_ms: Callable[[], float]
) -> Iterator[tuple[str | None, FileItem]]:
    """Yield (keyspace, item) for each line that has not expired, and count the keys in `stats`.

    The leading parts of a collection are skipped while all their members have expired. The first part with a live
    member is renumbered as part 1. A collection without such a part counts as expired.
    """
    awaits_member = False
    for line in lines:
        step(1)
        item = line.item
        if item is None:
            stats.expired += not line.is_continuation
            continue
        if isinstance(item, CollectionPart) and (item.number == 1 or awaits_member):
            now_ms = time_ms()
            awaits_member = all(0 < member.expires_ms <= now_ms for member in item.members)
            stats.expired += item.number == 1
            if awaits_member:
                continue
            stats.expired -= 1
            stats.live += 1
            item = item._replace(number=1)
        else:
            stats.live += not line.is_continuation
        yield line.keyspace, item


def apply_definitions(lines: Iterator[ParsedLine], node: Client, stats: RestoreStats) -> Iterator[ParsedLine]:
    """Yield the key lines of a backup, first creating any keyspaces that the preceding lines define."""
    definitions: dict[str, ParsedLine] = {}
    for line in lines:
        if line.metadata is not None:
            definitions[line.metadata["keyspace"]] = line
            continue
        if definitions:
            create_keyspaces(node, definitions, stats)
            definitions = {}
        yield line
    create_keyspaces(node, definitions, stats)


def create_keyspaces(node: Client, definitions: dict[str, ParsedLine], stats: RestoreStats) -> None:
    """Create the keyspaces of a backup that the cluster lacks.

    Raises Conflict, before creating any, if one of the keyspaces already exists with a different policy.
    """
    existing = {one["name"]: one for one in node.keyspaces() if one["defined"]}
    for name, line in definitions.items():
        assert line.metadata is not None
        policy = line.metadata["policy"]
        placement = existing[name].get("placement") if name in existing else None
        if placement and policy == SHARDED:
            if placement["on"] != line.metadata["on"]:
                stats.notes.append(
                    f"{printable(name.encode())} keeps its --on rule, which differs from the file's"
                )
        elif name in existing and existing[name]["policy"] != policy:
            current = f"the keyspace {printable(name.encode())} has policy {existing[name]['policy']} in this cluster"
            text = f"{current}, but {policy} in the file (line {line.number})"
            raise Conflict(
                text,
                hint="restore into another cluster, or keep the current policy and run: peernode kv import FILE",
            )
    stats.created += create_missing(node, definitions.values(), stats.notes)


COMMANDS = {"backup": backup, "restore": restore}
