"""Lets the main loop of `peernode files` merge large files without ever waiting for their content.

A merge asks for what it needs, such as an uploaded or a staged file. If that is not ready, a transfer starts and the
merge of that path is abandoned with `TransferPending`. When the transfer is done, the path is merged again from the
start. Every decision is therefore based on the current file and the current versions, however long the transfer took.
"""

import math
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from functools import partial

from ....client import PeernodeError
from ....client.blobs import Blobs, BlobState
from ....limits import BRIDGED_BYTES_MAX, SHORT_TRANSFER_BYTES_MAX
from ...main_loop import Bridge
from ..disk.directory_io import SyncedDirectory, UnsupportedPath, too_large_reason
from ..disk.staged_file import StagedFile
from ..path_versions import LargeContent, StatSignature, is_large_file, parents_of, size_of
from ..state_db import StateDb
from .transfers import (
    Arrival,
    DirectoryOpener,
    Download,
    Hashing,
    LocalCopy,
    Superseded,
    Transfer,
    TransferPool,
    Upload,
)

SUPPORT_CHECK_INTERVAL_S = 1.0
CHANGED_REASON = "the file changed while it was being read"


class TransferPending(Exception):
    """A path cannot be merged until its transfer is done."""


class LargeFiles:
    """The transfers of one directory, at most one for each path. Only the main thread uses this class.

    The methods that return the result of a transfer raise TransferPending until it is done, and OSError if it has
    failed. A result is valid until its path is released or needs another transfer.
    """

    def __init__(self, bridge: Bridge, directory: SyncedDirectory, state_db: StateDb) -> None:
        self._bridge = bridge
        self._directory = directory
        self._state_db = state_db
        self._pools: dict[tuple[bool, bool], TransferPool] = defaultdict(
            partial(TransferPool, bridge.node, bridge.keyspace, self._on_done)
        )
        """Separate pools for uploads and other transfers, and for short and long ones."""
        self._transfers: dict[bytes, Transfer] = {}
        self._done: deque[Transfer] = deque()
        self._saved: dict[bytes, LargeContent] = {}
        self._completed_bytes = 0
        self._unsupported_reason, self._support_checked_s = "", -math.inf
        for path, record in state_db.records.items():
            if record.signature and record.local.large_size:
                directory.remember(path, record.signature, LargeContent(record.local.content))

    @property
    def is_busy(self) -> bool:
        return bool(self._transfers)

    def progress(self) -> tuple[int, int]:
        """Return the bytes done and remaining, counted since the last time that there was no transfer."""
        done = sum(min(transfer.bytes_done, transfer.size - 1) for transfer in self._transfers.values())
        return self._completed_bytes + done, sum(
            transfer.size for transfer in self._transfers.values()
        ) - done

    def is_advancing(self, path: bytes) -> bool:
        """Return whether a transfer has begun to move the content of `path`."""
        transfer = self._transfers.get(path)
        return transfer is not None and transfer.bytes_done > 0 and transfer.error is None

    def is_transferring(self, path: bytes) -> bool:
        return path in self._transfers

    def is_transferring_below(self, directory: bytes) -> bool:
        return any(path.startswith(directory + b"/") for path in self._transfers)

    def is_copying(self, path: bytes) -> bool:
        return isinstance(self._transfers.get(path), LocalCopy)

    def state(self, content: LargeContent) -> BlobState:
        """Return how much of a file the daemon holds, and why it cannot fetch the rest."""
        return Blobs(self._bridge.node, self._bridge.keyspace).state(content.reference)

    def take_done(self) -> Iterator[bytes]:
        """Yield the paths whose transfers have ended since the last call."""
        for pool in self._pools.values():
            pool.check()
        while self._done:
            if not (transfer := self._done.popleft()).released.is_set():
                yield transfer.path

    def upload(self, path: bytes, signature: StatSignature) -> LargeContent:
        """Return the content of a local file, once the daemon holds it."""
        self._check_supported()
        growth_bytes = max(0, size_of(signature) - self._state_db.get(path).local.large_size)
        content = self._result(Upload(path, self._directory, signature, growth_bytes)).content
        self._directory.remember(path, signature, content)
        return content

    def read(self, path: bytes, signature: StatSignature) -> None:
        """Return once the directory knows the content of a local file. Nothing is uploaded."""
        self._directory.remember(
            path, signature, self._result(Hashing(path, self._directory, signature)).content
        )

    def await_chunks(self, path: bytes, contents: list[LargeContent]) -> None:
        """Return once the daemon holds all of `contents`, which stored versions of `path` name."""
        self._result(Arrival(path, contents))

    def download(self, path: bytes, content: LargeContent) -> StagedFile:
        """Return a complete file with `content`, on the file system of `path`."""
        self._directory.check_size(path, content.reference.size)
        return self._result(
            Download(path, content, partial(self._directory.open_nearest_parent, path))
        ).staged

    def copy_to_save(
        self, path: bytes, content: LargeContent, open_directory: DirectoryOpener, local: StatSignature = ()
    ) -> StagedFile | None:
        """Return a copy of `content` in another directory, or None if the pending merge has already been given one.

        It is read from the local file if its signature is passed as `local`, and otherwise from the daemon. A failure
        is raised only once, so that a merge that can do without the copy is not sent back to it.
        """
        if self._saved.get(path) == content:
            return None
        self._saved[path] = content
        try:
            if local:
                return self._result(LocalCopy(path, self._directory, local, open_directory)).staged
            return self._result(Download(path, content, open_directory, "saved")).staged
        except TransferPending, PeernodeError:
            del self._saved[path]
            raise

    def release(self, path: bytes) -> None:
        """Cancel the transfer of `path`, or free its result."""
        self._saved.pop(path, None)
        if (transfer := self._transfers.pop(path, None)) is not None:
            transfer.released.set()
            self._completed_bytes += transfer.size if transfer.is_done and not transfer.error else 0
            if not self._transfers:
                self._completed_bytes = 0

    def release_all(self) -> list[bytes]:
        """Release all transfers, and return their paths."""
        paths = list(self._transfers)
        for path in paths:
            self.release(path)
        return paths

    def rename_sources(self, changed: dict[bytes, StatSignature], ready: Iterable[bytes]) -> set[bytes]:
        """Return the deleted paths among the `changed` ones that must wait, because a large file may have moved.

        If the old name were deleted before the new one is sent, the members could collect the chunks in between.
        A deleted directory waits until the large files in it are among the paths that are `ready` to be merged.
        """
        deleted = {
            path: size
            for path, signature in changed.items()
            if not signature and (size := self._state_db.get(path).local.large_size)
        }
        if not deleted:
            return set()
        targets = {
            size_of(signature): path
            for path, signature in changed.items()
            if is_large_file(signature)
            and signature[1:2] != (self._state_db.get(path).signature or ())[1:2]  # a new inode
        }
        # A target that has replaced the source's directory cannot be written until the source is gone.
        sources = {
            path
            for path, size in deleted.items()
            if size in targets and targets[size] not in parents_of(path)
        }
        waiting = sources | (deleted.keys() - ready)
        return sources | {
            parent for path in waiting for parent in parents_of(path) if changed.get(parent) == ()
        }

    def _result[TransferT: Transfer](self, wanted: TransferT) -> TransferT:
        current = self._transfers.get(wanted.path)
        if not isinstance(current, type(wanted)) or current.goal != wanted.goal:
            self._pools[isinstance(wanted, Upload), wanted.size <= SHORT_TRANSFER_BYTES_MAX].submit(wanted)
            self._transfers[wanted.path] = wanted
            if current is not None:
                current.released.set()
            raise TransferPending
        if not current.is_done:
            raise TransferPending
        if isinstance(current.error, PeernodeError):
            raise UnsupportedPath(current.error.message)
        if isinstance(current.error, Superseded):
            raise UnsupportedPath(CHANGED_REASON)
        if current.error is not None:
            raise current.error
        return current

    def _check_supported(self) -> None:
        if time.monotonic() >= self._support_checked_s + SUPPORT_CHECK_INTERVAL_S:
            self._unsupported_reason = unsupported_reason(Blobs(self._bridge.node, self._bridge.keyspace))
            self._support_checked_s = time.monotonic()
        if self._unsupported_reason:
            raise UnsupportedPath(self._unsupported_reason)

    def _on_done(self, transfer: Transfer) -> None:
        self._done.append(transfer)
        self._bridge.wake()


def unsupported_reason(blobs: Blobs) -> str:
    """Return why large files are skipped in this cluster, or "" if they are not."""
    reason = blobs.unsupported_reason()
    return reason and f"{too_large_reason(BRIDGED_BYTES_MAX)}: {reason}"
