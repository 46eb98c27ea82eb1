"""The `kv import` and `kv export` commands: bulk transfer between the store and a directory or a file."""

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from itertools import groupby
from os import fsencode
from pathlib import Path
from typing import Any
from unicodedata import normalize

import click

from ...client import Client, Conflict, Item, NewItem, PeernodeError
from ...client.blobs import Blobs
from ...client.bulk import limit_error, put_batches
from ...client.calls.requests import RpcRequest
from ...client.transport.channel import Channel
from ...responses import Keyspace, StoreInfo
from ...text.url_passwords import without_passwords
from .. import argument_parsers
from ..blob_transfer import BlobLoader, KeyInterceptor, KeyspaceSaver
from ..catch_up import catch_up, report_gaps, require_all
from ..collection_paging import write_missing_parts, write_parts
from ..cut import Cut
from ..export_target import export_target, is_jsonl_path
from ..formats.detect import FORMAT_DESCRIPTIONS, FORMATS, ImportSource, open_source
from ..formats.directory import DirectoryWriter, Skipped, reason_of
from ..formats.jsonl import (
    BlobChunk,
    BlobKey,
    BlobValue,
    CollectionPart,
    FileItem,
    as_new_item,
    wall_ms,
)
from ..formats.restore_keyspaces import create_command, create_missing
from ..global_options import Context, client_command
from ..history_notices import NO_HISTORY, history_warnings, keeps_history
from ..output import Output, printable
from ..transfer_summary import TransferSummary
from .conflicts import fill_in_values
from .kv_crud import KEYSPACE

AdvanceProgress = Callable[[int], None]
CHECKED_BYTES_PER_S = 1 << 20
"""The rate at which the slowest daemon is assumed to check its database. Sets the timeout of `store.check`."""
SHARD_CHECK_TIMEOUT_S = 3600.0
"""How long other members may take to check their databases, whose sizes are unknown. A silent member fails sooner."""
DEFAULT_KEYSPACE, LOCKS_KEYSPACE = "default", "locks"
"""The built-in keyspaces. `locks` holds only the current leases, so backups and full exports omit it."""

STRICT = click.option("--strict", is_flag=True, help="Exit with code 1 if anything was skipped.")


# Import


@client_command("import")
@click.argument("source", metavar="DIR|FILE|URL|-", callback=argument_parsers.file_name)
@click.option(
    "--format",
    "form",
    type=click.Choice(FORMATS),
    help="Format of FILE. Default: detected from its name and content.",
)
@click.option("--prefix", default="", metavar="TEXT", help="Add this prefix to every key.")
@click.option(
    "--exclude",
    "globs",
    multiple=True,
    metavar="GLOB",
    help="Skip files, directories and Redis keys whose name matches GLOB.",
)
@click.option(
    "--acks",
    type=click.IntRange(0),
    metavar="N",
    help="Wait until N other members have stored the keys. Default: 0.",
)
@click.option(
    "--redis-password-file",
    metavar="FILE",
    help="Log in to Redis with the password in this file. Default: the variable REDISCLI_AUTH.",
)
@click.option("--dry-run", is_flag=True, help="Report what would be imported, without writing anything.")
@STRICT
@NO_HISTORY
@KEYSPACE
def import_keys(
    context: Context,
    source: str,
    form: str | None,
    prefix: str,
    globs: tuple[str, ...],
    acks: int | None,
    redis_password_file: str | None,
    dry_run: bool,
    strict: bool,
    no_history: bool,
    keyspace: str | None,
) -> int:
    """Import keys from a directory, a file or a Redis server.

    DIR: each file under DIR becomes a key. The key is its relative path, separated by /, and the value is its
    content. A symbolic link to a file inside DIR is imported like that file. These are reported and skipped: files
    larger than 256 KiB, paths longer than 1024 bytes, sockets, devices, and links that point outside DIR or to a
    directory.

    FILE.jsonl, or - for standard input: one object per line, as `kv export` writes them: {"key": K, "value": V,
    "expires_in_ms": T}. expires_in_ms is optional. For data that is not UTF-8, use key_b64 and value_b64, in
    base64. A line that names a keyspace is written to that keyspace; --keyspace applies to all other lines.
    Keyspaces defined in a backup are created with their policy.

    Other formats: exports from Consul (consul kv export) and etcd (etcdctl get --prefix "" -w json, or the v2 API),
    .env files, CSV tables with the columns key and value, and JSON objects, where {"db": {"host": "h"}} becomes the
    key db/host. JSON is limited to 64 MiB and two million values, and .env to 2 MiB. Keys with a lease in etcd are
    skipped. Preview with --dry-run.

    redis://[USER@]HOST[:PORT][/DB], or rediss:// for TLS: the strings, hashes, sets and sorted sets of one database,
    with their TTLs. They go to the keyspace in which `run --redis` serves that database by default: `redis` for 0,
    otherwise `redis/DB`. Lists, streams, and values or members over 256 KiB are named as failures. The copy is not
    a snapshot, and does not delete the keys that Redis no longer has. It needs the package redis.

    Existing keys are overwritten, each atomically unless it is a large collection. The import as a whole is not
    atomic: if it stops partway (exit code 4 or 5), run it again. If the daemon restarts within --timeout, the import
    resumes automatically.

    Exit code 0 means that everything was imported, except for skipped items. Exit code 1 means that a file was
    unreadable or a line or key was invalid or too large; the rest was imported.

    \b
    peernode kv import ./config --prefix config/ --exclude '*.bak'
    peernode kv import backup.jsonl --acks 1
    peernode kv import .env --prefix app/ --dry-run
    peernode kv import redis://10.0.0.5:6379/0 --redis-password-file redis.password
    consul kv export | peernode kv import -
    """
    report = TransferSummary("imported", dry_run=dry_run)
    with open_input(context, source, [fsencode(glob) for glob in globs], form, redis_password_file) as opened:
        keyspace = opened.keyspace if keyspace is None else keyspace
        report.notes, report.extra_fields = opened.notes, {"format": opened.kind}
        if opened.kind == "redis":
            context.note(f"reading {opened.length()} keys from Redis, for the keyspace {keyspace}")
        elif opened.kind not in ("folder", "jsonl"):
            context.note(f"reading the input as {FORMAT_DESCRIPTIONS[opened.kind]}")
        with (
            nullcontext()
            if dry_run
            else Channel(context.socket_path(), timeout_s=context.timeout_s) as channel,
            report.printing_skipped(context.output),
            progress(context.output, "importing", opened.length) as step,
        ):
            if channel is not None and keeps_history(channel, no_history=no_history):
                report.history = Counter()
            items = importable_items(opened, fsencode(prefix), report, step)
            shards: dict[str | None, int] = {None: 1}
            for target_keyspace, group in groupby(items, lambda each: each[0] or keyspace):
                if channel is None:
                    for _, item in group:
                        report.add_one(item)
                else:
                    create_defined_keyspaces(context, opened)
                    if target_keyspace not in shards:
                        shards[target_keyspace] = look_up_shard_count(context, target_keyspace)
                    batch = (item for _, item in group)
                    write_all(channel, batch, report, target_keyspace, acks, shards=shards[target_keyspace])
    report.notes += history_warnings(report.history)
    report.show(context.output, sys.stdout)
    return report.exit_code(strict)


@contextmanager
def open_input(
    context: Context, source: str, exclude: Sequence[bytes], form: str | None, password_file: str | None
) -> Iterator[ImportSource]:
    """Open a Redis database if `source` is its URL, and otherwise a directory or a file."""
    if source.lstrip().lower().startswith(("redis://", "rediss://")):
        from ..formats.redis_database import open_redis  # lazy, because redis-py is optional

        note = (lambda _: None) if sys.stderr.isatty() else context.note  # a terminal gets a bar
        with open_redis(source, password_file, exclude, context.timeout_s, note) as opened:
            yield opened
    else:
        with translate_os_errors(without_passwords(source)), open_source(source, exclude, form) as opened:
            yield opened


def create_defined_keyspaces(context: Context, source: ImportSource) -> None:
    """Create the keyspaces that the input read so far defines. A keyspace already in use is not changed."""
    while source.definitions:
        with context.connect() as node:
            try:
                created = create_missing(node, [source.definitions.pop(0)], source.notes)
                source.notes.extend(f"created {printable(name.encode())}" for name in created)
            except Conflict as conflict:
                source.notes.append(conflict.message)


def look_up_shard_count(context: Context, name: str | None) -> int:
    """Return the number of shards of a keyspace, or 1 if it is not known to be sharded."""
    with context.connect() as node:
        keyspaces = node.keyspaces() if may_read_all(node) else []
        return next((shard_count(keyspace) for keyspace in keyspaces if keyspace["name"] == name), 1)


def shard_count(keyspace: Keyspace) -> int:
    placement = keyspace["placement"]
    return placement["shards"] if placement else 1


def write_all(
    channel: Channel,
    items: Iterable[FileItem],
    report: TransferSummary,
    keyspace: str | None,
    acks: int | None = None,
    *,
    if_absent: bool = False,
    shards: int = 1,
    time_ms: Callable[[], float] = wall_ms,
    interceptor: KeyInterceptor | None = None,
) -> None:
    """Write all items or, with `if_absent`, only those whose keys do not exist.

    `time_ms` returns cluster time. Raises PeernodeError, whose message includes the number of keys already written.
    """
    try:
        for (key, is_collection), group in groupby(items, write_group):
            parts = (item for item in group if isinstance(item, CollectionPart))
            if not key:
                plain = (item for item in group if isinstance(item, NewItem))
                for written, _ in put_batches(
                    channel,
                    interceptor.remaining(plain) if interceptor else plain,
                    keyspace=keyspace,
                    acks=acks,
                    if_absent=if_absent,
                    shards=shards,
                    history=report.history,
                ):
                    report.add(written)
            elif not is_collection:
                lines = (item for item in group if isinstance(item, BlobChunk | BlobValue))
                BlobLoader(channel, key, keyspace, acks, if_absent=if_absent, interceptor=interceptor).load(
                    lines, report
                )
            elif if_absent:
                write_missing_parts(channel, parts, report, keyspace, time_ms)
            else:
                write_parts(channel, parts, report, keyspace, acks)
    except PeernodeError as error:
        if report.count:
            error.message = f"the import stopped after {report.count} keys: {error.message}"
        raise


def write_group(item: FileItem) -> tuple[bytes, bool]:
    """Return the item's key if that key takes several lines, or else b"", and whether it is a collection."""
    return (b"", False) if isinstance(item, NewItem) else (item.key, isinstance(item, CollectionPart))


def importable_items(
    source: ImportSource, prefix: bytes, report: TransferSummary, step: AdvanceProgress
) -> Iterator[tuple[str | None, FileItem]]:
    """Yield (keyspace, item) for each valid record, with `prefix` added to its key.

    Records that are unreadable or exceed the daemon's limits are reported as skipped. That is a failure, except for
    an oversized file of a directory.
    """
    for name, size, content, keyspace in source.records:
        step(size)
        if not isinstance(content, Skipped):
            item = content._replace(key=prefix + content.key)
            error = limit_error(as_new_item(item))
            if error is None:
                yield keyspace, item
                continue
            content = Skipped(
                name, error.message, is_failure=error.code == "invalid" or source.kind != "folder"
            )
        report.skip(content)


# Export


@client_command("export")
@click.argument("target", metavar="DIR|FILE.jsonl|-", callback=argument_parsers.file_name)
@click.option("--prefix", default="", metavar="TEXT", help="Export only keys that start with this prefix.")
@click.option("--force", is_flag=True, help="Allow a non-empty DIR, and replace files of the same name.")
@click.option(
    "--all-keyspaces", "is_whole", is_flag=True, help="Export all keyspaces. Requires FILE.jsonl or -."
)
@STRICT
@KEYSPACE
def export_keys(
    context: Context,
    target: str,
    prefix: str,
    force: bool,
    is_whole: bool,
    strict: bool,
    keyspace: str | None,
) -> int:
    """Export keys to a directory or a JSON Lines file.

    DIR: each key becomes a file, which is the reverse of `kv import`. With --prefix, the prefix is removed from the
    file names. Nothing is written outside DIR. A key is reported and skipped if it is not a safe relative path, or
    if its path would be both a file and a directory; a .jsonl file can hold all keys. To protect your files, DIR
    must be new or empty. With --force, files with the same name as a key are replaced, and all other files are
    kept.

    FILE.jsonl, or - for standard output: one line per key, with its full name, value and remaining TTL. FILE
    appears only when it is complete, and replaces any existing file. A Redis hash, set or sorted set larger than
    256 KiB takes several lines, and cannot be exported to a DIR. The same applies to a value that names a blob.

    By default, only the default keyspace is exported, and a notice lists other keyspaces that contain keys. With
    --all-keyspaces, each line names its keyspace, and `kv import` writes the key back to that keyspace.

    `coordinated` and `primary` keyspaces are exported as of one moment, as by `peernode backup`. For a user without
    the grant to read all keyspaces, that needs a pause between their writes. In other keyspaces, a key that is
    written during the export has its old or its new value.

    Exit code 0 means that everything was exported, except for skipped keys. Exit code 1 means that something could
    not be read or written, or that a keyspace could not be read as of one moment. The output is then marked as
    failed, and importing or restoring it exits with 1.

    \b
    peernode kv export ./config --prefix config/
    peernode kv export backup.jsonl --all-keyspaces
    peernode kv export - | jq -r .key
    """
    report = TransferSummary("exported")
    output = context.output
    if is_whole and (keyspace is not None or not (target == "-" or is_jsonl_path(target))):
        raise click.UsageError(
            "--all-keyspaces requires FILE.jsonl or -, and cannot be combined with --keyspace"
        )
    with (
        translate_os_errors(target),
        context.connect() as node,
        closing(Cut(node, report)) as cut,
        ExitStack() as pins,
    ):
        if reads_all := is_whole or may_read_all(node):
            sharded = sharded_names(node, keyspace) if is_whole or keyspace is not None else []
            caught_up = catch_up(node, output, sharded)
            require_all(caught_up, "try again later, or use another node with --node")
            report_gaps(caught_up, report)
            check_store(node, sharded, is_fresh=is_whole)
            token = caught_up["token"] or None
        else:
            sharded = []
            keyspace = keyspace or DEFAULT_KEYSPACE
            token = None
            report.notes.append(
                "the database was not checked for lost keys; that needs: read --all-keyspaces"
            )
        if is_whole or keyspace not in (None, DEFAULT_KEYSPACE):
            if reads_all and store_info(node).get("has_blobs"):
                pins.enter_context(Blobs(node).pinned())
            cut.take(None if keyspace is None else [keyspace], prefix=fsencode(prefix), may_hold=reads_all)
            if not cut.keyspaces:
                pins.close()
        corrupt_keys: list[bytes] = []
        names = (
            [keyspace]
            if keyspace is not None
            else keyspaces_to_export(node, fsencode(prefix), report, cut, all_keyspaces=is_whole)
        )
        length = partial(expected_key_count, node, prefix, keyspace)
        scans = (
            (
                name,
                cut.items(name)
                if name is not None and name in cut.keyspaces
                else fill_in_values(
                    node,
                    node.scan(fsencode(prefix), keyspace=name, damaged=corrupt_keys, after=token),
                    name,
                    report,
                ),
            )
            for name in names
        )
        with (
            report.printing_skipped(output),
            progress(output, "exporting", length) as step,
            export_target(target, report, force=force) as file,
        ):
            if file is None:
                write_files(Path(target), next(scans)[1], fsencode(prefix), report, step, force=force)
            else:
                for name, items in scans:
                    saver = KeyspaceSaver(context, node, name, file.write, report, names_keyspace=is_whole)
                    write_lines(saver, items, step, is_exact=name in cut.keyspaces)
                file.flush()
            recheck_shards(node, sharded)
            for key in corrupt_keys:
                report.skip(Skipped(key, damaged_key_text(may_be_remote=bool(sharded)), is_failure=True))
    report.show(output, sys.stderr if target == "-" else sys.stdout)
    return report.exit_code(strict)


def may_read_all(node: Client) -> bool:
    """Return whether the client may list all keyspaces and check the store, which a user needs a grant for."""
    identity = node.call("auth.whoami")
    return identity["user"] == "default" or any(grant["scope"] == "all-keys" for grant in identity["grants"])


def store_info(node: Client) -> StoreInfo:
    info: StoreInfo = node.call("store.info")
    return info


def check_store(node: Client, sharded: Sequence[str], *, is_fresh: bool, is_partial: bool = False) -> None:
    """Have the daemon check its database, and raise PeernodeError if a scan might miss keys.

    The members that serve the `sharded` keyspaces check theirs too.
    """
    timeout_s = node.timeout_s + store_info(node)["disk_bytes"] / CHECKED_BYTES_PER_S
    params: dict[str, object] = {"fresh": is_fresh}
    if sharded:
        params |= {"keyspaces": sharded, "partial": is_partial or None}
        timeout_s += SHARD_CHECK_TIMEOUT_S
    with Channel(node.path, timeout_s=timeout_s) as channel:
        channel.call(RpcRequest("store.check", params))


def recheck_shards(node: Client, sharded: Sequence[str], *, is_partial: bool = False) -> None:
    """Repeat `check_store` after a scan, during which unchecked replicas may have taken over some shards."""
    if sharded:
        check_store(node, sharded, is_fresh=False, is_partial=is_partial)


def sharded_names(node: Client, only: str | None = None) -> list[str]:
    """Return the names of all sharded keyspaces, or at most the one that `only` names."""
    names = [keyspace["name"] for keyspace in node.keyspaces() if keyspace.get("placement")]
    return [name for name in names if only is None or name == normalize("NFC", only).strip()]


def damaged_key_text(*, may_be_remote: bool) -> str:
    return f"the key is damaged on the disk of {'the node that served it' if may_be_remote else 'this node'}"


def keyspaces_to_export(
    node: Client, prefix: bytes, report: TransferSummary, cut: Cut, *, all_keyspaces: bool
) -> Sequence[str | None]:
    """Return the keyspaces to export when --keyspace is not given. None stands for the default one.

    Without `all_keyspaces`, only the default keyspace is exported, and a note in `report` lists the others that
    hold keys.
    """
    others = keyspaces_with_keys(node, prefix)
    if all_keyspaces:
        # Which of the keyspaces with voters have keys is decided by the cut, and not by their present state.
        scanned = {one["id"] for one in others if not cut.includes(one)}
        others = [one for one in user_keyspaces(node) if one["id"] in scanned or cut.has_keys(one["name"])]
        restorable = restorable_keyspaces(others, report)
        for keyspace in restorable:
            if keyspace["policy"] != "lww" or keyspace.get("placement"):
                command = create_command(keyspace["name"], keyspace["policy"], keyspace.get("placement"))
                report.notes.append(f"before importing into another cluster, run there: {command}")
        return [DEFAULT_KEYSPACE, *(keyspace["name"] for keyspace in restorable)]
    if others:
        report.extra_fields["keyspaces_left_out"] = [keyspace["name"] for keyspace in others]
        left_out = ", ".join(printable(keyspace["name"].encode()) for keyspace in others)
        report.notes.append(
            f"only the default keyspace was exported; use --all-keyspaces or --keyspace to export {left_out}"
        )
    return [None]


def user_keyspaces(node: Client) -> list[Keyspace]:
    """Return all keyspaces except `default` and `locks`."""
    return [one for one in node.keyspaces() if one["name"] not in (DEFAULT_KEYSPACE, LOCKS_KEYSPACE)]


def keyspaces_with_keys(node: Client, prefix: bytes) -> list[Keyspace]:
    """Return the keyspaces that may hold keys with `prefix`, except `default` and `locks`."""
    candidates = user_keyspaces(node)
    params = {"prefix": prefix, "limit": 1, "skip_damaged": True}
    pages = node.call_many([("kv.scan", {**params, "keyspace": one["name"]}) for one in candidates])
    return [one for one, page in zip(candidates, pages, strict=True) if may_hold_keys(one, page)]


def may_hold_keys(keyspace: Keyspace, page: dict[str, Any] | PeernodeError) -> bool:
    """Return whether a keyspace may hold keys, given the first page of a scan.

    Also true if the scan failed, or if the keyspace cannot be scanned because its name is unknown.
    """
    is_named = keyspace["name"] != keyspace["id"]
    return not is_named or isinstance(page, PeernodeError) or bool(page["items"]) or page["next"] is not None


def restorable_keyspaces(keyspaces: list[Keyspace], report: TransferSummary) -> list[Keyspace]:
    """Return the keyspaces whose name is known and unambiguous. Report the others as failures."""
    restorable = []
    for keyspace in keyspaces:
        name = keyspace["name"]
        if keyspace["conflict"]:
            reason = (
                "the keyspace has conflicting definitions; see peernode keyspace ls, "
                "or run kv export --keyspace ID for each"
            )
            report.skip(Skipped(f"keyspace {name} {keyspace['id']}".encode(), reason, is_failure=True))
        elif name == keyspace["id"]:
            reason = "this node does not know the keyspace's name; export it with kv export --keyspace NAME"
            report.skip(Skipped(f"keyspace {name}".encode(), reason, is_failure=True))
        else:
            restorable.append(keyspace)
    return restorable


def write_lines(
    saver: KeyspaceSaver,
    items: Iterable[Item | CollectionPart | BlobKey],
    step: AdvanceProgress,
    *,
    is_exact: bool,
) -> None:
    """Save all items. Unless `is_exact`, a key whose blob is gone is saved with its later value."""
    add = saver.add_exactly if is_exact else saver.add
    with closing(saver):
        for item in items:
            add(item)
            step(not isinstance(item, CollectionPart) or item.number == 1)
        saver.finish()


def write_files(
    root: Path,
    items: Iterable[Item | CollectionPart | BlobKey],
    prefix: bytes,
    report: TransferSummary,
    step: AdvanceProgress,
    *,
    force: bool,
) -> None:
    with DirectoryWriter(root, replace=force) as writer:
        for item in items:
            if isinstance(item, CollectionPart):
                if item.number == 1:
                    reason = f"this {item.type} is too large for one value: export it to a FILE.jsonl"
                    report.skip(Skipped(item.key, reason, is_failure=True))
                continue
            if isinstance(item, BlobKey):
                reason = "the value names a blob: export it to a FILE.jsonl, or read it with peernode get"
                report.skip(Skipped(item.key, reason, is_failure=True))
                continue
            for skipped in writer.write(item.key.removeprefix(prefix), item.value):
                report.skip(skipped._replace(path=prefix + skipped.path))
            report.count, report.bytes = writer.files, writer.bytes
            step(1)


def expected_key_count(node: Client, prefix: str, keyspace: str | None) -> int | None:
    """Return the number of keys that will be exported, or None if it is not known in advance."""
    return None if prefix or keyspace else int(store_info(node)["keys"])


# Errors and progress


@contextmanager
def translate_os_errors(path: str) -> Iterator[None]:
    """Convert an OSError, except a broken pipe, into a PeernodeError that names the file."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        raise PeernodeError(f"{error.filename or path}: {reason_of(error)}") from None


@contextmanager
def progress(output: Output, label: str, length: Callable[[], int | None]) -> Iterator[AdvanceProgress]:
    """Show a progress bar if stderr is a terminal, and yield a function that advances it.

    `length` returns the total number of steps, or None for a bar that only indicates activity.
    """
    if output.quiet or not sys.stderr.isatty():
        yield lambda steps: None
        return
    empty: Iterator[None] = (None for _ in range(0))  # a generator, so that click cannot infer a length
    with click.progressbar(empty, length=length(), label=label, file=sys.stderr) as bar:
        yield bar.update
