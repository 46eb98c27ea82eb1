"""Writes a state of a replicated SQLite file, from a history or from the cluster, as a new, ordinary database."""

import os
import tempfile
import time
from collections.abc import Iterable
from functools import reduce
from itertools import takewhile
from operator import xor
from pathlib import Path

from ....client import PeernodeError
from ....system.atomic_files import sync_directory
from ....system.descriptors import sync_file
from ...main_loop import invalid_error
from ..shared.page_checksums import (
    ROLLBACK_MODE,
    WAL_MODE,
    FileHead,
    PageChecksums,
    flags_of,
    page_checksum,
    with_header,
)
from ..shared.page_fetcher import PageFetcher
from ..shared.page_patch import PagePatch
from ..shared.page_store import PageStore
from ..shared.sent_store import SentStore
from ..shared.tamper_detection import SUFFIXES
from ..shared.transfer import ProgressListener, Transfer, with_progress
from ..shared.wal import write_all
from .history.records import Mark

CATCH_UP_S = 10.0
"""How long the node may take to receive the pages of the cluster's version."""
ARRIVAL_STALL_S = 600.0
"""How long to wait for the daemon to fetch more of a base image (a full copy).

One chunk can take minutes on a slow link.
"""
POLL_S = 0.1


def check_target(target: Path) -> None:
    """Raise PeernodeError if `target` exists, or a log that SQLite would apply to a database of that name.

    A name that SQLite would take for the log of another database is refused too, and so is a missing directory.
    """
    if str(target) == "-":
        raise invalid_error(
            "a database cannot be written to standard output", "give --to the name of a new file"
        )
    if not target.parent.is_dir():
        raise invalid_error(f"there is no directory {target.parent}", "create it, or correct --to")
    for database in (str(target).removesuffix(suffix) for suffix in SUFFIXES):
        if database != str(target) and os.path.lexists(database):
            raise invalid_error(
                f"SQLite would take {target} for a part of {database}", "give --to another name"
            )
    for path in (f"{target}{suffix}" for suffix in SUFFIXES):
        if os.path.lexists(path):
            raise invalid_error(f"{path} already exists", "give --to the name of a new file")


def ordinary_header(first_page: bytes, state: Mark | FileHead) -> bytes:
    """Return page 1 with the header of an ordinary, writable database, for recovering the version `state`.

    A version from `--send-only` keeps the schema cookie and the journal mode of the original file, because an
    application may have chosen WAL mode once and rely on it. Other versions get a rollback journal, because `sql
    keep` itself has put their files in WAL mode.
    """
    if isinstance(state, FileHead) and state.previous_ms is not None:
        flags = WAL_MODE if flags_of(first_page) == WAL_MODE else ROLLBACK_MODE
        return with_header(first_page, flags, state.pages, 1, state.schema)
    return with_header(first_page, ROLLBACK_MODE, state.pages, 1, 1)


def write_database(
    target: Path, state: Mark | FileHead, pages: Iterable[tuple[int, bytes]], listener: ProgressListener
) -> None:
    """Create `target` from numbered pages, and verify it. Raises OSError and PeernodeError, and then leaves no file.

    The header is written last, so that a crash leaves a file that SQLite does not accept as a database.
    """
    size, first_page = state.page_bytes, bytes(state.page_bytes)
    file = os.open(target, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        for _, (number, page) in zip(
            with_progress(range(state.pages), state.pages, size, "writing", listener), pages, strict=False
        ):
            if number == 1:
                first_page = ordinary_header(page, state)
            else:
                write_all(file, page, (number - 1) * size)
        written = (
            page_checksum(index + 1, os.pread(file, size, index * size)) for index in range(1, state.pages)
        )
        if reduce(xor, written, page_checksum(1, first_page)) != state.total:
            raise PeernodeError(
                "the recovered pages do not match the checksum of their state, so no file was written",
                hint="a part of the history may have just expired; try again",
            )
        sync_file(file)
        write_all(file, first_page, 0)
        sync_file(file)
        sync_directory(target.parent)
    except BaseException:
        target.unlink()
        raise
    finally:
        os.close(file)


def await_image(store: SentStore, listener: ProgressListener) -> str:
    """Wait until this node has the sender's latest base image, which is a full copy of the database.

    Returns the reason if the transfer stalls, and an empty string if the image is complete or there is none. An
    earlier image that is still arriving is awaited even then, because the latest may be lost with its sender.
    """
    bytes_held, progress_s = 0, time.monotonic()
    while editions := store.editions():
        states = (store.blobs().state(edition.base.ref, wait_s=2 * POLL_S) for edition in editions)
        if not (awaited := list(takewhile(lambda blob: not blob.is_complete, states))):
            break
        if (held := sum(blob.bytes_held for blob in awaited)) != bytes_held:
            bytes_held, progress_s = held, time.monotonic()
        state = next((blob for blob in awaited if not blob.error), awaited[0])
        if time.monotonic() - progress_s > (CATCH_UP_S if state.error else ARRIVAL_STALL_S):
            return state.error or "its transfer makes no progress"
        listener(Transfer("receiving", state.bytes_held, state.size - state.bytes_held))
    return ""


def write_current(
    page_store: PageStore, oldest: FileHead, target: Path, listener: ProgressListener
) -> FileHead:
    """Write the cluster's version, which is `oldest` or a later one, to a new database, and return its `FileHead`."""
    with (
        tempfile.TemporaryDirectory(prefix=f"{target.name}-", dir=target.parent) as spool,
        PagePatch(PageChecksums(), Path(spool, target.name)) as patch,
        PageFetcher(page_store, patch, listener) as fetcher,
    ):
        until_s = None
        while (head := fetcher.fetch()) is None or head.snapshot < oldest.snapshot:
            until_s = until_s or time.monotonic() + CATCH_UP_S
            if time.monotonic() > until_s:
                raise PeernodeError(
                    "this node does not have all pages of the cluster's version",
                    code="unavailable",
                    hint="check `peernode sync status`, or try another node",
                )
            time.sleep(POLL_S)
        write_database(
            target, head, ((number, patch.read(number)) for number in range(1, head.pages + 1)), listener
        )
    return head
