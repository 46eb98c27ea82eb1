"""Lets `backup` and `restore` treat the keys of a `sql keep` database as a unit."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import takewhile

from ..bridges.sql_keep.backups import ConsistentCopy, is_file_key, prepare_restore
from ..bridges.sql_keep.later_versions import deleted_tail
from ..bridges.sql_keep.shared.page_checksums import FileHead
from ..bridges.sql_keep.shared.page_store import BASE_KEY, HEAD_KEY, PageStore, unpack_head
from ..bridges.sql_keep.shared.sent_format import IMAGE_PREFIX, unpack_image
from ..bridges.sql_keep.shared.sent_store import SentStore
from ..client import Client, Item, NewItem, NotAllowed, PeernodeError
from .blob_transfer import KeyspaceSaver
from .formats.directory import Skipped
from .formats.jsonl import BlobKey, ParsedLine
from .transfer_summary import TransferSummary


def read_head(node: Client, keyspace: str) -> FileHead | None:
    """Return the head of the database in a coordinated keyspace, or None if it has no database."""
    first = next(iter(node.scan(HEAD_KEY, keyspace=keyspace, damaged=[])), None)
    return unpack_head(first.value) if first and first.key == HEAD_KEY else None


def save_database(node: Client, keyspace: str, saver: KeyspaceSaver, report: TransferSummary) -> bool:
    """Save one version of the database in a coordinated keyspace. Return False if the caller must save all keys.

    That is so if the keyspace has no database, or if the database is incomplete, which is reported.
    """
    if (head := read_head(node, keyspace)) is None:
        return False
    reason = "its first copy is not complete yet"
    if head.is_whole and not (reason := save_version(PageStore(node, keyspace), saver)):
        return True
    text = f"the database may not be restorable from this backup: {reason}"
    report.skip(Skipped(keyspace.encode(), text, is_failure=head.is_whole))
    return False


def save_version(page_store: PageStore, saver: KeyspaceSaver) -> str:
    """Save the current version of a database. Return why that is not possible, or ""."""
    with closing(ConsistentCopy(page_store, saver.stall_s)) as copy:
        try:
            head = copy.capture()
        except sqlite3.OperationalError as error:
            return f"cannot write a temporary file ({error}); set TMPDIR to a directory with more space"
        except PeernodeError as error:
            return error.message
        if head is None:
            return "its pages on this node do not match its checksum; check `peernode sync status`"
        for key, value in copy.items(head):
            if key == BASE_KEY:
                saver.add_exactly(BlobKey(key, [value], None))
            else:
                saver.add(Item(key, value, ""))
    return ""


def save_sent_database(node: Client, keyspace: str, saver: KeyspaceSaver, report: TransferSummary) -> bool:
    """Save the latest version of a `sql keep --send-only` database that this node holds completely.

    Returns False if the keyspace has no such database. The caller must have pinned all blobs. If the sender replaces
    its base image while the log is being read, the new image and its log are saved too.
    """
    try:
        first = next(iter(node.scan(IMAGE_PREFIX, keyspace=keyspace, page=1, damaged=[])), None)
    except NotAllowed:  # a leaf holds only other prefixes of the keyspace
        return False
    if first is None or not isinstance(first.value, bytes) or unpack_image(first.value) is None:
        return False
    store, saved_ids = SentStore(node, keyspace), set[bytes]()
    while (edition := next(filter(store.has_image, store.editions()), None)) and edition.id not in saved_ids:
        saved_ids.add(edition.id)
        saver.add_exactly(BlobKey(IMAGE_PREFIX + edition.id, [edition.value], None))
        count = 0
        for value in takewhile(edition.parse, store.values(edition, 0, edition.head.end)):
            saver.add(Item(edition.key(count), value, ""))
            count += 1
        if count == edition.head.end:
            if gap := store.gap() or deleted_tail(node, keyspace, store):
                text = f"only an earlier version of the database is saved, because {gap}"
                report.skip(Skipped(keyspace.encode(), text, is_failure=True))
            return True
    text = "this node lacks a part of the database's current version; check `peernode sync status`"
    report.skip(Skipped(keyspace.encode(), text, is_failure=True))
    return True


def sender_conflict(node: Client, keyspace: str) -> str:
    """Return why a restore must not write the keys of a `sql keep --send-only` database, or "" if it may."""
    definition = node.keyspace(keyspace)
    if definition["policy"] != "lww" or definition.get("placement"):
        return ""
    if not SentStore(node, keyspace).editions():
        return ""
    return (
        "the cluster has a version of this database, which only its sender replaces; to get the saved one, "
        "restore into a new cluster, and run `peernode sql recover` there"
    )


def restorable_lines(
    lines: Iterator[ParsedLine], node: Client, report: TransferSummary, *, overwrite: bool, is_named: bool
) -> Iterator[ParsedLine]:
    """Yield the key lines of a backup, except those that would damage a database in the cluster.

    A refused `overwrite` is a failure if the keyspace `is_named` on the command line, or a base image is involved.
    """
    refused: set[str] = set()
    examined: set[str] = set()
    for line in lines:
        item, keyspace = line.item, line.keyspace
        saved = unpack_head(item.value) if isinstance(item, NewItem) and item.key == HEAD_KEY else None
        if (
            saved
            and keyspace
            and node.keyspace(keyspace)["policy"] == "coordinated"
            and (reason := prepare_restore(node, keyspace, saved, overwrite=overwrite))
        ):
            is_large = bool(saved.generation or node.get(BASE_KEY, keyspace=keyspace))
            report.skip(Skipped(keyspace.encode(), reason, is_failure=overwrite and (is_named or is_large)))
            refused.add(keyspace)
        if item and keyspace and keyspace not in examined and is_file_key(item.key):
            examined.add(keyspace)
            if reason := sender_conflict(node, keyspace):
                report.skip(Skipped(keyspace.encode(), reason, is_failure=overwrite))
                refused.add(keyspace)
        if keyspace not in refused:
            yield line
