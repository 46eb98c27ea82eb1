"""Reads and writes paths in the synchronized directory, atomically and without following symbolic links.

Users may write to the directory concurrently. A new file is therefore swapped with the old one, and the old one is
inspected afterwards. If it does not have the expected content, it is kept next to the new file as a conflict copy.
"""

import ctypes
import errno
import fcntl
import os
import signal
import stat
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from itertools import chain
from pathlib import Path

from ....limits import BRIDGED_BYTES_MAX, SYNCED_FILE_DEFAULT_BYTES
from ....system import accounts
from ....system.descriptors import open_fd, sync_file, sync_if_supported
from ....text.progress import size_text
from ..ignore.rules import IGNORE_FILE, TEMP_PREFIX
from ..path_versions import (
    ABSENT,
    DIRECTORY,
    FILE,
    LINK,
    MODE_BITS,
    PATH_BYTES_MAX,
    LargeContent,
    PathState,
    StatSignature,
    conflict_paths,
    is_large_file,
    may_escape,
    parents_of,
)
from .batch_sync import is_worth_batching, sync_together
from .live_databases import HEADER, IN_USE_REASON, LOG_HEADERS, LOGS, excluding_sqlite, header_of, is_in_use
from .read_only import real_mode, writable
from .staged_file import StagedFile
from .symlinks import UnportableLink, portable_target

MISSING_PATH_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
OPEN_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY
OPEN_FILE_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
NO_REPLACE, EXCHANGE = 1, 2
RENAMEAT2 = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)


class UnsupportedPath(OSError):
    """A path cannot be synchronized. The message gives the reason."""


class UnreadContent(UnsupportedPath):
    """A large file has not been read since it last changed. `signature` is its current stat signature."""

    def __init__(self, signature: StatSignature) -> None:
        super().__init__("the file has not been read yet")
        self.signature = signature


class SyncedDirectory:
    """File access within the synchronized directory. Methods raise OSError.

    `node` is the local node's name, which is used in the names of conflict copies. No method reads or writes the
    content of a large file, because that would block the caller for too long. Other threads may use `open_file` and
    `open_nearest_parent` to do so.
    """

    def __init__(self, root: Path, node: str, file_bytes_max: int = SYNCED_FILE_DEFAULT_BYTES) -> None:
        self.root = root
        self._node = node
        self.file_bytes_max = file_bytes_max
        self._large_contents: dict[bytes, tuple[StatSignature, LargeContent]] = {}
        self.databases_in_use: set[bytes] = set()
        """The paths that have failed their last `check_unused`."""
        self._unsynced: set[bytes] = set()
        self._synced_ahead: dict[bytes, tuple[StatSignature, PathState] | OSError] = {}
        """What `sync_ahead` has made durable at each path, or why it could not."""
        self._prepared: dict[bytes, tuple[bytes, PathState]] = {}
        """The name and the summary of the durable temporary file that `preparing` has created for each path."""

    def signature(self, path: bytes) -> StatSignature:
        """Return the stat fields used to detect changes to `path`, or `()` if it does not exist."""
        try:
            with self._open_parent(path) as (parent, name):
                return signature_of(os.lstat(name, dir_fd=parent))
        except OSError as error:
            if error.errno in MISSING_PATH_ERRNOS:
                return ()
            raise

    def is_directory(self, path: bytes) -> bool:
        return any(map(stat.S_ISDIR, self.signature(path)[:1]))

    def read(self, path: bytes) -> PathState:
        """Return the content and metadata of `path`. A missing path has the kind `ABSENT`.

        Raises UnreadContent for a large file, unless it is unchanged since `remember` or `write`.
        """
        if len(path) > PATH_BYTES_MAX:
            raise UnsupportedPath(f"the path is longer than {PATH_BYTES_MAX} bytes")
        try:
            with self._open_parent(path) as (parent, name):
                return self._read_at(parent, name, path)
        except OSError as error:
            if error.errno in MISSING_PATH_ERRNOS:
                self._large_contents.pop(path, None)
                return PathState()
            raise

    def remember(self, path: bytes, signature: StatSignature, content: LargeContent) -> None:
        """Record the content that the large file at `path` has for as long as it has `signature`."""
        self._large_contents[path] = signature, content

    def check_size(self, path: bytes, size: int) -> None:
        """Raise UnsupportedPath if a file of `size` bytes is too large to be synchronized at `path`."""
        if size > self.file_bytes_max:
            raise UnsupportedPath(f"{too_large_reason(self.file_bytes_max)}; see --max-file-size")
        if size > BRIDGED_BYTES_MAX and path.rpartition(b"/")[2] == IGNORE_FILE:
            raise UnsupportedPath(f"{too_large_reason(BRIDGED_BYTES_MAX)} for an ignore file")

    @contextmanager
    def open_file(self, path: bytes) -> Iterator[int]:
        """Open a file for reading."""
        with self._open_parent(path) as (parent, name), open_fd(name, OPEN_FILE_FLAGS, parent) as file:
            yield file

    @contextmanager
    def open_nearest_parent(self, path: bytes) -> Iterator[int]:
        """Open the deepest existing directory above `path`, to create a file in it."""
        nearest = next(parent for parent in parents_of(path) if not parent or self.is_directory(parent))
        with self._open_writable_parent(nearest and nearest + b"/") as (parent, _):
            yield parent

    def rename(self, path: bytes, new_path: bytes) -> None:
        """Rename a file durably within its directory. `new_path` must not exist."""
        with self._open_writable_parent(path) as (parent, name):
            rename_at(parent, name, new_path.rpartition(b"/")[2], NO_REPLACE)
            sync_file(parent)

    def can_move(self, path: bytes, destination: Path) -> bool:
        """Return whether a file can be renamed into the directory `destination`, and has no other name."""
        with self._open_parent(path) as (parent, name):
            status = os.lstat(name, dir_fd=parent)
            try:  # a rename between two mounts fails before its source is looked up
                os.rename(TEMP_PREFIX, os.fsencode(destination) + b"/" + TEMP_PREFIX, src_dir_fd=parent)
            except OSError as error:
                if error.errno != errno.ENOENT:
                    return False
        is_owner = os.geteuid() in (0, status.st_uid)
        return is_owner and status.st_nlink == 1 and status.st_dev == destination.stat().st_dev

    @contextmanager
    def shared_with_bridge(self) -> Iterator[None]:
        """Keep other processes from calling `clean_up` during the block."""
        with open_fd(os.fsencode(self.root), OPEN_DIRECTORY_FLAGS, None) as root:
            with suppress(OSError):  # the file system has no locks
                fcntl.flock(root, fcntl.LOCK_SH | fcntl.LOCK_NB)
            yield

    def clean_up(self, path: bytes) -> None:
        """Remove what a killed process has left behind: a temporary file, or the write permission of a directory.

        The path of a directory ends with a slash, or is empty.
        """
        with suppress(OSError), open_fd(os.fsencode(self.root), OPEN_DIRECTORY_FLAGS, None) as root:
            try:
                fcntl.flock(root, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno == errno.EWOULDBLOCK:
                    return
            with self._open_writable_parent(path) as (parent, name):
                if name:
                    os.unlink(name, dir_fd=parent)

    def has_only(self, path: bytes, matches: Callable[[bytes, bool], bool]) -> bool:
        """Whether a directory is not empty, and `matches(path, is_directory)` is true of all its entries."""
        has_entries = False
        with os.scandir(os.fsencode(self.root) + b"/" + path) as entries:
            for entry in entries:
                if not matches(path + b"/" + entry.name, entry.is_dir(follow_symlinks=False)):
                    return False
                has_entries = True
        return has_entries

    def is_being_written(self, path: bytes) -> bool:
        with suppress(OSError), self._open_parent(path) as (parent, name):
            return is_open_for_writing(parent, name)
        return False

    def check_unused(self, path: bytes, *, is_replacing: bool) -> None:
        """Raise UnsupportedPath if `path` is a SQLite database that cannot be sent now, or cannot be replaced.

        An idle connection to a database with a rollback journal has no lock, but would keep using a replaced file.
        """
        self.databases_in_use.discard(path)
        with suppress(OSError), self._open_parent(path) as (parent, name):
            is_open = is_replacing and header_of(name, parent) == HEADER and is_open_for_writing(parent, name)
            if is_open or is_in_use(parent, name, counts_readers=is_replacing):
                self.databases_in_use.add(path)
        if path in self.databases_in_use:
            raise UnsupportedPath(IN_USE_REASON)

    @contextmanager
    def preparing(self, bodies: Mapping[bytes, PathState]) -> Iterator[None]:
        """Create and sync many small files at once, under temporary names, for the calls of `write` in the block.

        `write` itself creates any that fail here, and reports the error.
        """
        names: dict[bytes, bytes] = {}
        try:
            with ExitStack() as stack:
                files, summaries = {}, {}
                for path, body in bodies.items() if is_worth_batching(len(bodies)) else ():
                    with suppress(OSError), self._open_writable_parent(path) as (parent, _):
                        names[path] = new_temp_name()
                        file = stack.enter_context(new_file(parent, names[path], body.content))
                        summaries[path], files[path] = set_metadata(file, self._owned(path, body)), file
                durable = files.keys() - sync_together(files, sync_file).keys()
            self._prepared = {path: (names[path], summaries[path]) for path in durable}
            for path in names.keys() - durable:
                self._remove_beside(path, names[path])
            yield
        finally:
            while self._prepared:
                path, (name, _) = self._prepared.popitem()
                self._remove_beside(path, name)

    def write(
        self,
        path: bytes,
        body: PathState,
        before: PathState,
        staged: StagedFile | None = None,
        destination: Path | None = None,
    ) -> PathState:
        """Create, replace or delete `path` so that it matches `body`. Return a summary of the result.

        `before` is the `PathState.summary` that the path is expected to have. A file with other content is not
        discarded. `staged` holds the content if `body` is a large file. The replaced file is moved to
        `destination`, if that is given.
        """
        body = self._owned(path, body)
        if body.kind == FILE:
            self.check_size(path, len(body.content))
        if body.kind == LINK and may_escape(path, body.content):
            raise UnsupportedPath(
                "the cluster has a symbolic link at this path whose target is not a "
                "plain relative path inside the directory"
            )
        if body.kind == ABSENT == before.kind:
            return PathState()
        header = os.pread(staged.fd, len(HEADER), 0) if staged else body.content
        if path.endswith(LOGS) and header.startswith(LOG_HEADERS):
            raise UnsupportedPath("the WAL or journal of a SQLite database is never written")
        self.check_unused(path, is_replacing=True)
        with self._open_writable_parent(path) as (parent, name):
            self._unsynced.add(path)
            if before.kind == DIRECTORY != body.kind:
                os.rmdir(name, dir_fd=parent)
            temp_name, exists = new_temp_name(), before.kind in (FILE, LINK)
            if body.kind in (FILE, LINK):
                try:
                    if path in self._prepared:
                        temp_name, summary = self._prepared.pop(path)
                    else:
                        summary = create_at(parent, temp_name, body, staged)
                    created = signature_of(os.fstat(staged.fd)) if staged else ()
                    self._forget_if_changed(path)
                    with excluding_sqlite(parent, name):
                        rename_at(parent, temp_name, name, EXCHANGE if exists else NO_REPLACE)
                except OSError:
                    with suppress(FileNotFoundError):
                        os.unlink(temp_name, dir_fd=parent)
                    raise
            elif exists:
                self._forget_if_changed(path)
                with excluding_sqlite(parent, name):
                    os.rename(name, temp_name, src_dir_fd=parent, dst_dir_fd=parent)
            if exists:
                self._discard_replaced(parent, temp_name, path, before, destination)
            if body.large_content and is_renamed(created, installed := self.signature(path)):
                self.remember(path, installed, body.large_content)
            if body.kind == DIRECTORY:
                if before.kind != DIRECTORY:
                    os.mkdir(name, 0o700, dir_fd=parent)
                with open_fd(name, OPEN_DIRECTORY_FLAGS | os.O_NOFOLLOW, parent) as directory:
                    summary = set_owner_and_mode(directory, body)
        return PathState() if body.kind == ABSENT else summary

    def set_time(self, path: bytes, signature: StatSignature, modified_ns: int) -> StatSignature:
        """Set the modification time of a file, if it has `signature` and may be changed. Return what to record."""
        with suppress(OSError), self.open_file(path) as file:
            if signature_of(os.fstat(file)) == signature:
                set_times(file, os.fstat(file).st_atime_ns, modified_ns)
                signature = signature_of(os.fstat(file))
                if is_large_file(signature):
                    self.remember(path, signature, self._large_contents[path][1])
                sync_if_supported(file)
        return signature

    def sync_ahead(self, paths: Collection[bytes]) -> None:
        """Sync many changed paths at once, so that `sync_change` can skip those that stay as they are now."""
        self._synced_ahead, files = {}, {}
        with ExitStack() as stack:
            for path in paths if is_worth_batching(len(paths)) else ():
                with suppress(OSError):  # the caller's own read reports it
                    signature, state = self.signature(path), self.read(path)
                    if state.kind in (FILE, DIRECTORY):
                        files[path] = stack.enter_context(self.open_file(path))
                        self._synced_ahead[path] = signature, state.summary
            self._synced_ahead.update(sync_together(files, sync_if_supported))

    def sync_change(self, path: bytes, state: PathState) -> None:
        """Sync what another program has written to `path`, which was read as `state`.

        The path's directory entry becomes durable with the next call of `sync`.
        """
        if isinstance(synced := self._synced_ahead.pop(path, None), OSError):
            raise synced
        if state.kind in (FILE, DIRECTORY) and not (
            synced and synced == (self.signature(path), state.summary)
        ):
            with self.open_file(path) as file:
                sync_if_supported(file)
        self._unsynced.add(path)

    def sync(self) -> None:
        """Sync the directories above all changed paths. Call this before the changes are recorded.

        Otherwise a power cut could undo a change, and the result would be mistaken for a local edit.
        """
        directories = sorted({parent for path in self._unsynced for parent in parents_of(path)})
        is_batch = is_worth_batching(len(directories))
        with ExitStack() as stack:
            files = {}
            for directory in directories:
                try:
                    with self._open_parent(directory and directory + b"/") as (parent, _):
                        if is_batch:
                            files[directory] = os.dup(parent)
                            stack.callback(os.close, files[directory])
                        else:
                            sync_if_supported(parent)
                except OSError as error:
                    if error.errno not in (*MISSING_PATH_ERRNOS, errno.EACCES):
                        raise
            for failure in sync_together(files, sync_if_supported).values():
                raise failure
        self._unsynced.clear()

    def _owned(self, path: bytes, body: PathState) -> PathState:
        """Return `body` with the owner of the existing file filled in, if the version of a file names none."""
        if body.kind != FILE or (body.user and body.group) or not (signature := self.signature(path)):
            return body
        mode, _, user_id, group_id, *_ = signature
        if not stat.S_ISREG(mode):
            return body
        return body.with_owner_of(PathState(user=str(user_id), group=str(group_id)))

    def _remove_beside(self, path: bytes, temp_name: bytes) -> None:
        with suppress(OSError), self._open_writable_parent(path) as (parent, _):  # or else a scan removes it
            os.unlink(temp_name, dir_fd=parent)

    def _read_at(self, parent: int, name: bytes, path: bytes) -> PathState:
        """Read the entry `name` as the content of `path`. A link gets the target that the cluster stores for it."""
        status = os.lstat(name, dir_fd=parent)
        if stat.S_ISREG(status.st_mode):
            self.check_size(path, status.st_size)
        if is_large_file(signature := signature_of(status)):
            known, content = self._large_contents.get(path, ((), b""))
            if not (is_renamed(known, signature) if name.startswith(TEMP_PREFIX) else known == signature):
                raise UnreadContent(signature)
            return state_from_stat(FILE, content, status)
        body = read_at(parent, name, status)
        if body.kind != LINK:
            return body
        try:
            return body._replace(content=portable_target(os.fsencode(self.root), path, body.content))
        except UnportableLink as error:
            raise UnsupportedPath(str(error)) from None

    def _forget_if_changed(self, path: bytes) -> None:
        """Check a large file's inode change time for the last time, before a rename overwrites it."""
        if path in self._large_contents and self._large_contents[path][0] != self.signature(path):
            del self._large_contents[path]

    def _discard_replaced(
        self, parent: int, temp_name: bytes, path: bytes, expected: PathState, destination: Path | None
    ) -> None:
        """Delete or move away a file that was just swapped out, unless it has changed or is open for writing.

        Such a file gets its name back if that is free, and otherwise becomes a conflict copy.
        """
        name = path.rpartition(b"/")[2]
        with suppress(UnsupportedPath):
            if not is_open_for_writing(parent, temp_name) and self._read_at(
                parent, temp_name, path
            ).summary.has_same_content(expected):
                if destination:
                    with suppress(OSError):  # the history then lists the version without its content
                        os.rename(temp_name, destination, src_dir_fd=parent)
                        return
                os.unlink(temp_name, dir_fd=parent)
                return
        for candidate in chain([name], conflict_paths(name, self._node)):
            with suppress(FileExistsError):
                rename_at(parent, temp_name, candidate, NO_REPLACE)
                return

    @contextmanager
    def _open_writable_parent(self, path: bytes) -> Iterator[tuple[int, bytes]]:
        with self._open_parent(path) as (parent, name), writable(parent):
            yield parent, name

    @contextmanager
    def _open_parent(self, path: bytes) -> Iterator[tuple[int, bytes]]:
        *parts, name = path.split(b"/")
        directory = os.open(self.root, OPEN_DIRECTORY_FLAGS)
        try:
            for part in parts:
                parent_fd = directory
                directory = os.open(part, OPEN_DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=directory)
                os.close(parent_fd)
            yield directory, name
        finally:
            os.close(directory)


def signature_of(status: os.stat_result) -> StatSignature:
    identity = status.st_mode, status.st_ino, status.st_uid, status.st_gid
    return (
        identity
        if stat.S_ISDIR(status.st_mode)
        else (*identity, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    )


def is_renamed(before: StatSignature, after: StatSignature) -> bool:
    """Return whether two signatures of a file differ at most in the inode change time, which a rename sets."""
    return before[:-1] == after[:-1]


def too_large_reason(limit_bytes: int) -> str:
    return f"the file is larger than the limit of {size_text(limit_bytes).replace('.0 ', ' ')}"


def read_at(parent: int, name: bytes, status: os.stat_result) -> PathState:
    if stat.S_ISLNK(status.st_mode):
        return PathState(LINK, os.readlink(name, dir_fd=parent))
    if stat.S_ISDIR(status.st_mode):
        return state_from_stat(DIRECTORY, b"", status)
    if not stat.S_ISREG(status.st_mode):
        raise UnsupportedPath("devices, sockets and pipes are not supported")
    with os.fdopen(os.open(name, OPEN_FILE_FLAGS, dir_fd=parent), "rb") as file:
        return state_from_stat(FILE, file.read(status.st_size + 1) or b"", status)


def create_at(parent: int, name: bytes, body: PathState, staged: StagedFile | None = None) -> PathState:
    """Create a file or link durably, and return its summary. `staged` holds the content of a large file."""
    if body.large_content:
        assert staged is not None
        staged.link(parent, name)
        return finish_file(staged.fd, body)
    if body.kind == LINK:
        os.symlink(body.content, name, dir_fd=parent)
        return body.summary
    with new_file(parent, name, body.content) as file:
        return finish_file(file, body)


def new_temp_name() -> bytes:
    return TEMP_PREFIX + os.urandom(8).hex().encode()


@contextmanager
def new_file(parent: int, name: bytes, content: bytes) -> Iterator[int]:
    with os.fdopen(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent), "wb") as file:
        file.write(content)
        file.flush()
        yield file.fileno()


def finish_file(file: int, body: PathState) -> PathState:
    """Apply the metadata in `body` to a newly written file, sync it, and return its summary."""
    summary = set_metadata(file, body)
    sync_file(file)
    return summary


def set_metadata(file: int, body: PathState) -> PathState:
    summary = set_owner_and_mode(file, body)
    set_times(file, body.modified_ns, body.modified_ns)
    return summary


def set_times(file: int, accessed_ns: int, modified_ns: int) -> None:
    """Set a file's times, or the nearest ones that a `time_t` of 32 bits can hold."""
    try:
        os.utime(file, ns=(accessed_ns, modified_ns))
    except OverflowError:
        nearest_s = (2**31 - 1) * (1 if modified_ns > 0 else -1)
        os.utime(file, (nearest_s, nearest_s))


def set_owner_and_mode(file: int, body: PathState) -> PathState:
    """Apply the owner and mode in `body` to an open file, where permitted. Return its new summary."""
    user, group = accounts.owner_id(body.user, is_user=True), accounts.owner_id(body.group, is_user=False)
    for owner in ((user, -1), (-1, group)):
        with suppress(OSError):
            os.fchown(file, *owner)
    with suppress(PermissionError):
        os.fchmod(file, body.mode | os.fstat(file).st_mode & stat.S_ISGID)
    return state_from_stat(body.kind, body.content, os.fstat(file)).summary


owner_name = lru_cache(256)(accounts.owner_name)


def state_from_stat(kind: str, content: bytes, status: os.stat_result) -> PathState:
    user, group = owner_name(status.st_uid, is_user=True), owner_name(status.st_gid, is_user=False)
    return PathState(
        kind, content, real_mode(status.st_mode) & MODE_BITS[kind], user, group, status.st_mtime_ns
    )


def is_open_for_writing(parent: int, name: bytes) -> bool:
    """Return whether any process has the file open for writing.

    Linux refuses a read lease on such a file; see fcntl(2). Only the file's owner may take a lease, so other users
    always get False.
    """
    if not hasattr(fcntl, "F_SETLEASE") or not stat.S_ISREG(os.lstat(name, dir_fd=parent).st_mode):
        return False
    try:
        with open_fd(name, OPEN_FILE_FLAGS, parent) as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # the default, SIGIO, would kill this process
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        return error.errno == errno.EAGAIN
    return False


def rename_at(parent: int, old: bytes, new: bytes, flags: int) -> None:
    """Rename within the directory `parent`, like renameat2(2).

    If that system call is unavailable, an exchange is emulated in three steps, and a concurrent rename between
    those steps goes unnoticed.
    """
    if RENAMEAT2 is not None:
        if RENAMEAT2(parent, old, parent, new, flags) == 0:
            return
        if (code := ctypes.get_errno()) not in (errno.EINVAL, errno.ENOSYS):
            raise OSError(code, os.strerror(code))
    if flags == NO_REPLACE:
        os.link(old, new, src_dir_fd=parent, dst_dir_fd=parent, follow_symlinks=False)
        os.unlink(old, dir_fd=parent)
    else:
        os.link(new, old + b"+", src_dir_fd=parent, dst_dir_fd=parent, follow_symlinks=False)
        os.rename(old, new, src_dir_fd=parent, dst_dir_fd=parent)
        os.rename(old + b"+", old, src_dir_fd=parent, dst_dir_fd=parent)
