"""`sql verify`: compares the pages of a replicated SQLite file with the cluster's, independently of `sql keep`."""

import os
import time
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

from ...client import Client, NotAllowed
from ..database_lock import is_replicating
from ..main_loop import invalid_error
from ..replica_freshness import keys_only_here, staleness_reasons
from .kept_files import keyspace_of_file, running_sender
from .passive.obstacles import Obstacle
from .passive.reader import PassiveFile
from .shared.page_checksums import FileHead, FileSnapshot
from .shared.page_collections import PageSet
from .shared.page_fetcher import PageFetcher
from .shared.page_patch import PagePatch
from .shared.page_store import PageStore
from .shared.sender_reports import latest_reports
from .shared.sender_state import SenderFiles
from .shared.sent_store import open_page_store
from .shared.transfer import ProgressListener

CATCH_UP_S = 2.0
"""How long a file that is being written may take to match one of the cluster's versions."""
SNAPSHOT_S = 5.0
"""How long `sql verify` waits for a chance to read a consistent snapshot of the database file."""
REPAIR_S = 60.0
"""How long to wait for the running `sql keep` to replace a corrupt file."""
POLL_S = 0.02
PAGES_NAMED_MAX = 10


def differences(node: Client, path: Path, listener: ProgressListener, *, repair: bool) -> list[str]:
    """Return a sentence for each way in which the file differs from the cluster's version. Raises PeernodeError.

    A repair is left to the running `sql keep`, which reads every page when the time of its file changes. A sender's
    file is the original, and is never touched.
    """
    keyspace = keyspace_of_file(node, path)
    if keyspace is None:
        raise invalid_error(f"{path} is not replicated in this cluster", "check --node and --cluster")
    page_store = open_page_store(node, keyspace)
    last = latest_reports(node).get(keyspace) if page_store.has_sender else None
    doubts = download_doubts(node) if page_store.has_sender else []
    messages = compare(page_store, path, listener)
    sender = running_sender(node, path)
    if messages and repair and not (sender or SenderFiles(path).load()):
        with suppress(FileNotFoundError):
            os.utime(path)
        until_s = time.monotonic() + REPAIR_S
        while messages and is_replicating(path) and time.monotonic() < until_s:
            time.sleep(CATCH_UP_S / 4)
            messages = compare(page_store, path, listener)
    if messages and not (sender or is_replicating(path)):
        messages.append("`sql keep` is not running for this file; start it to bring the file up to date")
    if page_store.has_sender and not (messages or doubts) and (count := keys_only_here(node, keyspace)):
        doubts.append(f"no other node has confirmed {count} of the database's keys")
    if last and not messages and (head := page_store.head()):
        doubts += filter(None, [last.doubt_about(head.snapshot)])
    return messages + [f"the cluster's version may differ from this node's: {doubt}" for doubt in doubts]


def download_doubts(node: Client) -> list[str]:
    """Return the reasons why this node may lack the last version that `sql keep --send-only` has sent.

    Such a keyspace has no voters, so a quorum read cannot confirm the version.
    """
    try:
        return staleness_reasons(node)
    except NotAllowed:
        return ["the user lacks `read --status`, which is needed to check that"]


def compare(page_store: PageStore, path: Path, listener: ProgressListener) -> list[str]:
    try:
        with closing(PassiveFile(path)) as file:
            file.on_progress = listener
            return compare_open(page_store, file)
    except OSError as error:
        return [f"the file cannot be read: {error}"]


def compare_open(page_store: PageStore, file: PassiveFile) -> list[str]:
    """Compare an open file with the cluster's version, and return a message for each difference.

    Both may be changing, so their checksums are sampled for a while. They are considered equal if any checksum
    occurs on both sides.
    """
    local = set[int]()
    remote = set[int]()
    until_s = None
    oldest = None
    while True:
        head = page_store.head(quorum=True)
        if head is None or not head.is_whole:
            return ["the cluster has no complete copy of the file yet"]
        if not file.await_snapshot(SNAPSHOT_S):
            assert file.obstacle is not None
            if file.obstacle == Obstacle.NO_PERMISSION:
                raise invalid_error(
                    f"cannot read {file.path}", "run this command as the user that runs `sql keep`"
                )
            name = file.path.name
            return [f"reading the file waits for {file.obstacle.awaited(name)}; {file.obstacle.remedy(name)}"]
        if not file.first_page:
            return ["the file is missing or empty"]
        local.add(file.checksums.total)
        remote.add(head.total)
        oldest = oldest or head.snapshot
        until_s = until_s or time.monotonic() + CATCH_UP_S
        if local & remote or time.monotonic() > until_s:
            break
        time.sleep(POLL_S)
    fetched = fetch(page_store, file, oldest)
    if fetched is None:
        return [
            "the pages on this node do not match the checksum of the cluster's version; check `peernode sync`"
        ]
    head, numbers = fetched
    if local & remote or file.checksums.total == head.total:
        return []
    numbers.update(range(head.pages + 1, len(file.checksums) + 1))
    named = ", ".join(map(str, islice(numbers, PAGES_NAMED_MAX))) + (
        ", ..." if len(numbers) > PAGES_NAMED_MAX else ""
    )
    return [
        f"{len(numbers)} of {max(head.pages, len(file.checksums))} pages differ from {head.writer}'s: {named}"
    ]


def fetch(page_store: PageStore, file: PassiveFile, oldest: FileSnapshot) -> tuple[FileHead, PageSet] | None:
    """Read all pages from the keyspace. Return their version and the page numbers that differ locally.

    Returns None if the pages are incomplete or do not match that version. The same holds if this node's replica, from
    which they are read, is older than `oldest`, a version that the voters have confirmed.
    """
    until_s = None
    with (
        PagePatch(file.checksums, file.path, is_dry_run=True) as patch,
        PageFetcher(page_store, patch, file.on_progress) as fetcher,
    ):
        while until_s is None or time.monotonic() < until_s:
            if (head := fetcher.fetch()) is not None and head.snapshot >= oldest and patch.has_all(head):
                return head, PageSet(number for number in patch.checksums if number <= head.pages)
            until_s = until_s or time.monotonic() + CATCH_UP_S
            time.sleep(POLL_S)
    return None
