"""Moves the content of large files between the directory and the local daemon, in background threads.

A transfer changes neither the keyspace nor a synchronized path. It prepares an upload or a staged file, and holds it
until the main loop has used it. The number of threads therefore bounds memory, open files and open uploads.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing
from queue import PriorityQueue

from ....client import Client, PeernodeError
from ....client.blobs import Blobs, chunk_of, reference_of
from ....limits import FILE_TRANSFERS_MAX
from ....system.descriptors import sync_if_supported
from ..disk.directory_io import SyncedDirectory, signature_of
from ..disk.staged_file import StagedFile
from ..path_versions import LargeContent, StatSignature, size_of, times_of
from .large_format import read_chunks

POLL_RANGE_S = 0.1, 0.5
"""How long a transfer waits for missing chunks before the next one has its turn. A long queue shortens the wait."""
SETBACK_S_MAX = 5.0
COARSE_TICK_S = 2.1
"""Slightly more than the coarsest resolution of file timestamps, which is that of FAT."""

DirectoryOpener = Callable[[], AbstractContextManager[int]]


class Superseded(Exception):
    """A transfer is no longer needed, or its file has changed."""


class Transfer:
    """Background work for one path. Two transfers with the same `goal` have the same result.

    The worker thread writes the attributes, and the main thread reads the result once `is_done` is true. The main
    thread sets `released` to cancel the transfer or to free its result.
    """

    def __init__(self, path: bytes, size: int, *goal: object) -> None:
        self.path = path
        self.size = size
        self.goal = (type(self), *goal)
        self.created_s = time.monotonic()
        self.bytes_done = 0
        self.is_done = False
        self.error: OSError | PeernodeError | Superseded | None = None
        self.released = threading.Event()

    def run(self, blobs: Blobs, held: ExitStack, wait_s: float) -> bool:
        """Do the work, and put what must stay open in `held`. Return False if chunks are missing after `wait_s`."""
        raise NotImplementedError

    def _counted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            if self.released.is_set():
                raise Superseded
            yield chunk
            self.bytes_done += len(chunk)


class FileTransfer(Transfer):
    """A transfer that reads a local file, which must keep its `signature` meanwhile."""

    def __init__(self, path: bytes, directory: SyncedDirectory, signature: StatSignature) -> None:
        super().__init__(path, size_of(signature), signature)
        self._directory = directory
        self._signature = signature

    def _read_unchanged(self) -> Iterator[bytes]:
        """Yield the chunks of the local file. Raises Superseded if it does not have `signature` throughout."""
        changed_s, fraction_ns = divmod(times_of(self._signature)[1], 10**9)
        if not fraction_ns:  # another write within the same tick would leave the signature unchanged
            self.released.wait(min(COARSE_TICK_S, changed_s + COARSE_TICK_S - time.time()))
        with self._directory.open_file(self.path) as file:
            sync_if_supported(file)  # the merge must sync it, and would wait too long
            for chunk in self._counted(read_chunks(file)):
                if signature_of(os.fstat(file)) != self._signature:
                    break
                yield chunk
            if signature_of(os.fstat(file)) != self._signature:
                raise Superseded


class Upload(FileTransfer):
    """Reads a local file, gives the daemon the chunks that it lacks, and so determines the file's `content`.

    It fails at once if the daemon has no space for `growth_bytes`, the amount by which the file has grown.
    """

    content: LargeContent

    def __init__(
        self, path: bytes, directory: SyncedDirectory, signature: StatSignature, growth_bytes: int
    ) -> None:
        super().__init__(path, directory, signature)
        self._growth_bytes = growth_bytes

    def run(self, blobs: Blobs, held: ExitStack, wait_s: float) -> bool:
        upload = held.enter_context(blobs.upload(self._growth_bytes))
        for chunk in self._read_unchanged():
            upload.add(chunk)
        self.content = LargeContent(upload.finish().packed)
        return True


class Hashing(FileTransfer):
    """Determines the `content` of a local file without giving it to the daemon."""

    content: LargeContent

    def run(self, blobs: Blobs, held: ExitStack, wait_s: float) -> bool:
        chunks = list(map(chunk_of, self._read_unchanged()))
        self.content = LargeContent(reference_of(chunks).packed)
        return True


class Arrival(Transfer):
    """Waits until the daemon has all chunks of `contents`, since only then does it accept values that name them."""

    def __init__(self, path: bytes, contents: list[LargeContent]) -> None:
        super().__init__(path, sum(content.reference.size for content in contents), contents)
        self._contents = contents

    def run(self, blobs: Blobs, held: ExitStack, wait_s: float) -> bool:
        states = [blobs.state(content.reference, wait_s=wait_s) for content in self._contents]
        self.bytes_done = sum(state.bytes_held for state in states)
        for state in states:
            if state.error and not state.is_complete:
                raise PeernodeError(state.error, retryable=True)
        return all(state.is_complete for state in states)


class Download(Transfer):
    """Writes a blob to the file `staged`. While no chunks arrive, it leaves its thread to other transfers."""

    staged: StagedFile

    def __init__(
        self, path: bytes, content: LargeContent, open_directory: DirectoryOpener, *goal: object
    ) -> None:
        super().__init__(path, content.reference.size, content, *goal)
        self._reference, self._open_directory = content.reference, open_directory
        self._bytes_held = 0

    def run(self, blobs: Blobs, held: ExitStack, wait_s: float) -> bool:
        state = blobs.state(self._reference, wait_s=wait_s)
        is_arriving, self._bytes_held = 0 < self._bytes_held < state.bytes_held, state.bytes_held
        if not state.is_complete and not is_arriving:
            if state.error:
                raise PeernodeError(state.error, retryable=True)
            return False
        self.staged = stage(held, self._open_directory)
        with closing(blobs.read(self._reference)) as chunks:
            self.staged.fill(self.size, self._counted(chunks))
        return True


class LocalCopy(FileTransfer):
    """Copies a local file to the file `staged`, which may be on another file system."""

    staged: StagedFile

    def __init__(
        self,
        path: bytes,
        directory: SyncedDirectory,
        signature: StatSignature,
        open_directory: DirectoryOpener,
    ) -> None:
        super().__init__(path, directory, signature)
        self._open_directory = open_directory

    def run(self, blobs: Blobs, held: ExitStack, wait_s: float) -> bool:
        self.staged = stage(held, self._open_directory)
        self.staged.fill(self.size, self._read_unchanged())
        return True


def stage(held: ExitStack, open_directory: DirectoryOpener) -> StagedFile:
    with open_directory() as directory:
        return held.enter_context(closing(StagedFile(directory)))


class TransferPool:
    """Runs transfers in order, in threads that are started on demand and have their own connections to the daemon.

    `on_done` is called in the worker thread. The threads do not delay the exit of the process.
    """

    def __init__(self, node: Client, keyspace: str, on_done: Callable[[Transfer], None]) -> None:
        self._node = node
        self._keyspace = keyspace
        self._on_done = on_done
        self._queue: PriorityQueue[tuple[float, int, Transfer]] = PriorityQueue()
        self._threads: list[threading.Thread] = []

    def submit(self, transfer: Transfer) -> None:
        """Queue a transfer. Raises PeernodeError if a new thread cannot connect to the daemon."""
        if len(self._threads) < FILE_TRANSFERS_MAX:
            node = Client(self._node.path, timeout_s=self._node.timeout_s)
            self._threads.append(threading.Thread(target=self._work, args=(node,), daemon=True))
            self._threads[-1].start()
        self._enqueue(transfer)

    def check(self) -> None:
        """Fail if a bug has ended a thread, because its transfer would remain pending for ever."""
        assert all(thread.is_alive() for thread in self._threads), "a transfer thread has crashed"

    def _enqueue(self, transfer: Transfer) -> None:
        """Queue a transfer further back the longer it has waited, so that missing chunks do not delay new files."""
        now_s = time.monotonic()
        self._queue.put((now_s + min(now_s - transfer.created_s, SETBACK_S_MAX), id(transfer), transfer))

    def _work(self, node: Client) -> None:
        while True:
            *_, transfer = self._queue.get()
            if transfer.released.is_set():
                continue
            wait_s = max(POLL_RANGE_S[0], POLL_RANGE_S[1] / (1 + self._queue.qsize()))
            try:
                with ExitStack() as held:
                    if transfer.run(Blobs(node, self._keyspace), held, wait_s):
                        self._finish(transfer)
                        transfer.released.wait()
                    else:
                        self._enqueue(transfer)
            except (OSError, PeernodeError, Superseded) as error:
                transfer.error = error.with_traceback(None)  # the frames hold chunks and open files
                self._finish(transfer)

    def _finish(self, transfer: Transfer) -> None:
        transfer.is_done = True
        self._on_done(transfer)
