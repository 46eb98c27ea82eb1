"""`backup --identity` and `restore --identity`, which move a node with its whole store to a new machine.

Rows keep their timestamps and origins, so writes that leaves or members send afterwards merge as usual. The restored
directory starts like any other copy of a data directory (protocol/recovery/write_gate.py).

The archive is not encrypted, so it gets mode 0600 wherever it is written. The audit log records the backup as a call
of `store.copy`. If rows or blobs are damaged, the command names them and exits with 1.
"""

import os
import shutil
import sqlite3
import stat
import sys
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from shlex import join
from typing import BinaryIO

from peernode.protocol.core.blob_format import BlobRef, unpack_chunk_list
from peernode.protocol.replica.store import CorruptRow

from ..bridges.sql_keep.shared.sent_format import IMAGE_PREFIX, unpack_image
from ..client import PeernodeError
from ..client.calls.requests import RpcRequest
from ..client.transport.channel import Channel
from ..daemon.fatal_errors import StartError
from ..daemon.main import data_dir_path, locked_data_dir
from ..features.blobs.chunk_files import ChunkFiles, CorruptChunk
from ..limits import DISK_STUCK_S
from ..responses import StoreCopy
from ..runtime.data_dir import DataDir
from ..store.blob_references import read_referrers
from ..store.check import check
from ..store.reader import StoreReader
from ..store.replicas import read_replicas
from ..store.rollback_detection import CommitCounter
from ..system.atomic_files import sync_directory
from ..text.point_in_time import format_time
from .catch_up import catch_up, report_gaps, require_all
from .commands.import_export import (
    CHECKED_BYTES_PER_S,
    check_store,
    sharded_names,
    store_info,
    translate_os_errors,
)
from .commands.run_and_init import options_of_run
from .formats.backup_file import INCOMPLETE_BACKUP, open_backup, open_target
from .formats.directory import Skipped
from .formats.jsonl import wall_ms
from .formats.node_archive import (
    DATABASE,
    FORMAT,
    IDENTITY_FILES,
    INCOMPLETE,
    OPTIONAL_FILES,
    ArchiveReader,
    ArchiveWriter,
    Manifest,
    is_node_archive,
)
from .global_options import Context
from .transfer_summary import TransferSummary

UNPACKED_DIRECTORY = "restoring"


def save_node(context: Context, target: str, *, is_partial: bool) -> int:
    """Write the archive of the selected node, print a summary, and return the exit code."""
    report = TransferSummary("backed_up")
    with translate_os_errors(target), context.connect() as node, report.printing_skipped(context.output):
        caught_up, info = catch_up(node, context.output, []), store_info(node)
        if not is_partial:
            require_all(caught_up, "try again later, or save what this node has with --partial")
        check_store(node, [], is_fresh=False)
        timeout_s = node.timeout_s + DISK_STUCK_S + info["disk_bytes"] / CHECKED_BYTES_PER_S
        with open_target(target) as file, Channel(node.path, timeout_s=timeout_s) as channel:
            keep_private(file, report)
            copy = channel.call(RpcRequest[StoreCopy]("store.copy", {}))
            manifest = Manifest(
                format=FORMAT,
                name=info["name"],
                cluster_id=info["cluster_id"],
                made_ms=int(wall_ms()),
                address=copy["address"],
                requires_user=copy["requires_user"],
            )
            archive = ArchiveWriter(file, manifest)
            add_files(
                archive, Path(os.fsdecode(copy["data_dir"])), Path(os.fsdecode(copy["database"])), report
            )
            node.info()  # fails if the daemon has stopped, and with it the protection of the copy
            report_gaps(caught_up, report)
            if report.exit_code(strict=False):
                archive.add_bytes(INCOMPLETE, b"")
            archive.finish()
        if len(node.members()) > 1 and sharded_names(node):
            report.notes.append("shards that only other members hold are not included")
    report.count, report.bytes = info["keys"], archive.size
    report.show(context.output, sys.stderr if target == "-" else sys.stdout)
    return report.exit_code(strict=False)


def keep_private(file: BinaryIO, report: TransferSummary) -> None:
    """Make sure that only the owner can read `file`, even if the shell has created it. Refuse a terminal.

    If the mode of the file cannot be changed, a warning is added to `report`.
    """
    if os.isatty(descriptor := file.fileno()):
        hint = "name a file, or use a pipe"
        raise PeernodeError("private keys are not written to a terminal", code="invalid", hint=hint)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        with suppress(OSError):  # some file systems have no permissions
            os.fchmod(descriptor, 0o600)
        if os.fstat(descriptor).st_mode & 0o077:
            report.notes.append("warning: other users can read the file, and its mode cannot be changed")


def add_files(archive: ArchiveWriter, data_dir: Path, database: Path, report: TransferSummary) -> None:
    """Add the node's identity, the copy of its database and its chunks, and report what is damaged."""
    if not database.exists():
        hint = "run the command on the node's machine, and in its container if it has one"
        raise PeernodeError(f"the data directory {data_dir} is not visible from here", hint=hint)
    for name in (*IDENTITY_FILES, *(name for name in OPTIONAL_FILES if (data_dir / name).exists())):
        archive.add_file(name, data_dir / name)
    keys = "key and cluster.key" if (data_dir / "cluster.key").exists() else "key, but not cluster.key"
    report.notes.append(f"keep the file secret: it has this node's private {keys}")
    try:
        if missing := check(database):
            raise CorruptRow(f"{missing} keys are missing")
        archive.add_file(DATABASE, database)
        with closing(StoreReader(database)) as reader:
            verify_rows(reader, report)
            add_chunks(archive, ChunkFiles(data_dir), reader, report)
    except (CorruptRow, sqlite3.DatabaseError) as error:
        text = f"nothing was saved: the database is damaged: {error}"
        raise PeernodeError(text, hint="see `peernode health`") from None


def verify_rows(reader: StoreReader, report: TransferSummary) -> None:
    shards = [reader.shard(row.number) for row in read_replicas(reader.connection) if not row.is_dropped]
    for store in (reader, *shards):
        try:
            for _ in store.checksummed_after((-1, b"")):
                pass
        except CorruptRow as error:
            report.skip(Skipped(DATABASE.encode(), f"it has damaged rows: {error}", is_failure=True))


def add_chunks(
    archive: ArchiveWriter, files: ChunkFiles, reader: StoreReader, report: TransferSummary
) -> None:
    """Add all intact chunks to the archive, and report the keys whose blobs are incomplete.

    Chunks that no entry names are included, because an undecided transaction may need them. A base image (a full
    copy) of `sql keep --send-only` that has not arrived is no failure if the node has another, which `sql recover`
    then uses.
    """
    saved, damaged = set[tuple[int, bytes]](), set[int]()
    for keyspace in files.keyspaces():
        for chunk_hash in files.hashes(keyspace):
            try:
                if (data := files.read(keyspace, chunk_hash)) is not None:
                    archive.add_bytes(f"chunks/{keyspace}/{chunk_hash.hex()}", data)
                    saved.add((keyspace, chunk_hash))
            except CorruptChunk:  # it is reported below if a key needs it
                damaged.add(keyspace)

    def is_saved(keyspace: int, ref: BlobRef) -> bool:
        with suppress(CorruptChunk, ValueError):
            if (keyspace, ref.hash) in saved and (listed := files.read(keyspace, ref.hash)) is not None:
                return all((keyspace, chunk.hash) in saved for chunk in unpack_chunk_list(listed))
        return False

    incomplete, databases = list[tuple[int, bytes]](), set[int]()
    for (keyspace, key), refs in read_referrers(reader):
        if not all(is_saved(keyspace, ref) for ref in refs or ()):
            incomplete.append((keyspace, key))
        elif refs and is_base_image(reader, keyspace, key):
            databases.add(keyspace)
    for keyspace, key in incomplete:
        if keyspace in databases and keyspace not in damaged and is_base_image(reader, keyspace, key):
            name = key.decode(errors="replace")
            report.notes.append(
                f"the base image {name!r} has not arrived, so its database may be an earlier version"
            )
        else:
            reason = "its large value is damaged, or has not reached this node yet"
            report.skip(Skipped(key, reason, is_failure=True))


def is_base_image(reader: StoreReader, keyspace: int, key: bytes) -> bool:
    """Return whether a key refers to a full copy of a database (a base image) of `sql keep --send-only`."""
    entry = reader.get(keyspace, key) if key.startswith(IMAGE_PREFIX) else None
    return entry is not None and unpack_image(entry.value or b"") is not None


def restore_node(context: Context, source: str, data_dir: Path | None) -> int:
    """Create a data directory from an archive, and say how to start the node and what it has forgotten."""
    with translate_os_errors(source), open_backup(source) as (file, _):
        if not is_node_archive(file):
            text = f"{source} was not written by `backup --identity`, or its beginning is damaged"
            hint = "restore an ordinary backup into a running node, without --identity"
            raise PeernodeError(text, code="invalid", hint=hint)
        archive = ArchiveReader(source, file)
        manifest, options = archive.manifest, options_of_run(context, None, data_dir)
        name = options.name or manifest["name"]
        try:
            with locked_data_dir(path := data_dir_path(replace(options, name=name))) as directory:
                notes = install(archive, directory)
        except StartError as error:
            raise PeernodeError(str(error), code="invalid", hint=error.hint) from None
    command = ["peernode", "run", "--name", name]
    command += (
        ["--data-dir", str(path)] if data_dir else ["--cluster", context.cluster] if context.cluster else []
    )
    command += ["--require-user"] if manifest["requires_user"] else []
    notes = [
        f"warning: enrollments and removals after {format_time(manifest['made_ms'])} are lost: "
        "repeat each `user remove`, `ungrant` and `revoke` since then, and invite later sites again",
        "warning: never start the old machine again, because it has the same identity",
        *notes,
        f"sites reconnect when the old address ({manifest['address']}) leads here; "
        f"add the node's other options to: {join(command)}",
    ]
    if context.output.is_json:
        context.output.document({**manifest, "data_dir": str(path), "notes": notes})
    else:
        for note in (f"restored {manifest['name']} to {path}", *notes):
            context.output.notice(note)
    return 0


def install(archive: ArchiveReader, data_dir: DataDir) -> list[str]:
    """Move the files of a verified archive into an empty data directory, and return notes for the operator."""
    unpacked = data_dir.path / UNPACKED_DIRECTORY
    if {child.name for child in data_dir.path.iterdir()} - {"lock", "lost+found", unpacked.name}:
        hint = "move that directory away, or choose another with --data-dir"
        raise PeernodeError(f"nothing was restored: {data_dir.path} is not empty", code="conflict", hint=hint)
    shutil.rmtree(unpacked, ignore_errors=True)
    try:
        archive.extract(unpacked)
        is_incomplete = (unpacked / INCOMPLETE).exists()
        CommitCounter(unpacked).set(0)  # without the file, the node would report a possible loss
        for directory, _, _ in os.walk(unpacked):
            sync_directory(Path(directory))
        # With a certificate but no key, a directory that a crash has left half filled cannot start.
        rest = {child.name for child in unpacked.iterdir()} - {
            data_dir.chain_file.name,
            data_dir.key_file.name,
        }
        for name in (data_dir.chain_file.name, *rest - {INCOMPLETE}, data_dir.key_file.name):
            (unpacked / name).rename(data_dir.path / name)
            sync_directory(data_dir.path)
    finally:
        shutil.rmtree(unpacked, ignore_errors=True)
    notes = [INCOMPLETE_BACKUP] if is_incomplete else []
    if not data_dir.cluster_key_file.exists():
        notes.append("cluster.key is not in the backup: `revoke` needs your own copy")
    if data_dir.has_peers or data_dir.seeds():
        notes.append(
            "the node has had other members, and refuses logins until it has synced with one; "
            "if all are permanently gone, run: peernode sync skip"
        )
    return notes
