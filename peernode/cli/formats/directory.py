"""Maps the files of a directory to keys and values, and back. A key is the exact relative path, separated by `/`.

Reading opens only regular files. It never follows a symbolic link out of the directory, or to another directory, so
it cannot loop. Writing never leaves the directory, whatever the keys contain: other members wrote them, so they are
untrusted. Each path component is opened relative to its parent and must be a real directory, so an existing link
cannot lead outside. Each file is written atomically.
"""

import fnmatch
import os
import secrets
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

from ...client.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

NAME_BYTES_MAX = 255
"""The maximum length of a file or directory name on nearly all file systems."""

NON_FILE_REASONS = {
    stat.S_IFDIR: "a link to a directory; its files are imported only under their real paths",
    stat.S_IFIFO: "a named pipe, not a file",
    stat.S_IFSOCK: "a socket, not a file",
    stat.S_IFCHR: "a device, not a file",
    stat.S_IFBLK: "a device, not a file",
}
PATH_CLASH = "the key's path would be both a file and a directory; use a .jsonl file for such keys"
FAILED_EXPORT_FILE = ".peernode-export-failed"
"""An empty file that marks the directory of a failed export."""
EXPORT_HAS_FAILED = "this is the output of a failed export, which may lack keys or a part of a transaction"


class Skipped(NamedTuple):
    """A file or key that was not transferred, and the reason.

    `is_failure` distinguishes an error from an expected omission.
    """

    path: bytes
    reason: str
    is_failure: bool = False


class ImportedFile(NamedTuple):
    """A file that was read for import. `path` is relative to the imported directory."""

    path: bytes
    content: bytes


# Reading


def read_directory(root: Path, exclude: Sequence[bytes] = ()) -> Iterator[ImportedFile | Skipped]:
    """Read all files under `root` in path order, except names that match a glob in `exclude`."""
    real = os.path.realpath(os.fsencode(root)).rstrip(b"/")
    for path in walk_paths(real, exclude):
        yield path if isinstance(path, Skipped) else read_file(real, path)


def walk_paths(root: bytes, exclude: Sequence[bytes] = ()) -> Iterator[bytes | Skipped]:
    """Yield the relative path of every non-directory under `root`, listing one directory at a time."""
    stack = [b""]
    while stack:
        directory = stack.pop()
        if len(directory) > KEY_BYTES_MAX:
            yield Skipped(
                directory, f"the paths in this directory exceed the key limit of {KEY_BYTES_MAX} bytes"
            )
            continue
        try:
            with os.scandir(root + b"/" + directory) as entries:
                children = sorted(
                    (entry.name, entry.is_dir(follow_symlinks=False))
                    for entry in entries
                    if not any(fnmatch.fnmatchcase(entry.name, glob) for glob in exclude)
                )
        except OSError as error:
            yield Skipped(directory, reason_of(error), is_failure=True)
            continue
        prefix = directory + b"/" if directory else b""
        stack += [prefix + name for name, is_directory in reversed(children) if is_directory]
        yield from (prefix + name for name, is_directory in children if not is_directory)


def read_file(root: bytes, path: bytes) -> ImportedFile | Skipped:
    """Read the file at `path`, following a symbolic link only if its target is under `root`."""
    try:
        real_path = os.path.realpath(root + b"/" + path, strict=True)
        if not (real_path + b"/").startswith(root + b"/"):
            return Skipped(path, "a link that points outside the directory")
        info = os.lstat(real_path)
        if (kind := stat.S_IFMT(info.st_mode)) != stat.S_IFREG:
            return Skipped(path, NON_FILE_REASONS.get(kind, "not a file"))
        if info.st_size > VALUE_BYTES_MAX:
            return Skipped(path, too_large_reason(info.st_size))
        return read_regular_file(path, real_path)
    except OSError as error:
        return Skipped(path, reason_of(error), is_failure=True)


def read_regular_file(path: bytes, real_path: bytes) -> ImportedFile | Skipped:
    """Read a file, checking before and after the read that no other process replaced or changed it."""
    with os.fdopen(
        os.open(real_path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC), "rb"
    ) as file:
        before = os.fstat(file.fileno())
        if not stat.S_ISREG(before.st_mode):
            return Skipped(path, "the path is no longer a regular file", is_failure=True)
        content = file.read(VALUE_BYTES_MAX + 1)
        after = os.fstat(file.fileno())
    if (before.st_size, before.st_mtime_ns) != (after.st_size, after.st_mtime_ns):
        return Skipped(path, "the file changed while it was being read", is_failure=True)
    return ImportedFile(path, content)


def too_large_reason(size: int) -> str:
    return f"the file has {size} bytes; values are limited to {VALUE_BYTES_MAX}"


def reason_of(error: OSError) -> str:
    return (error.strerror or str(error)).lower()


# Writing


class DirectoryWriter:
    """Writes keys as private files under a directory. The keys must arrive in sorted order.

    In that order, `a` comes before `a/b`. `_prefix_keys` holds the written keys that are prefixes of the latest
    key, with their sizes, to detect a path that would be both a file and a directory. `files` and `bytes` count
    what was written and not removed again.
    """

    def __init__(self, root: Path, *, replace: bool = False) -> None:
        root.mkdir(0o700, parents=True, exist_ok=True)
        self._replace = replace
        self._root_fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._directory: tuple[bytes, ...] = ()
        self._directory_fd = os.dup(self._root_fd)
        self._prefix_keys: list[tuple[bytes, int]] = []
        self.files = self.bytes = 0
        self._temporary = b".peernode-%s.tmp" % secrets.token_hex(8).encode()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.close(self._directory_fd)
        os.close(self._root_fd)

    def write(self, key: bytes, content: bytes) -> list[Skipped]:
        """Write one key as a file, and return the keys skipped as a result.

        These may be `key` itself, or an earlier key whose file was removed because `key` needs a directory at that
        path.
        """
        skipped: list[Skipped] = []
        reason = unsafe_path_reason(key)
        if reason is not None:
            return [Skipped(key, reason)]
        try:
            skipped += self._remove_clashing_files(key)
            *directory, name = key.split(b"/")
            self._enter(tuple(directory))
            if self._replace or not exists(name, self._directory_fd):
                self._write_atomically(name, content)
                self._prefix_keys.append((key, len(content)))
                self._count(1, len(content))
            else:
                skipped.append(Skipped(key, "another key maps to the same file name on this file system"))
        except NotADirectoryError:
            skipped.append(Skipped(key, "a component of the key's path exists and is not a directory"))
        except IsADirectoryError:
            skipped.append(Skipped(key, "a directory with this name already exists"))
        except OSError as error:
            skipped.append(Skipped(key, reason_of(error), is_failure=True))
        return skipped

    def _remove_clashing_files(self, key: bytes) -> list[Skipped]:
        """Remove the files of earlier keys whose paths `key` needs as directories, and return those keys."""
        while self._prefix_keys and not key.startswith(self._prefix_keys[-1][0]):
            self._prefix_keys.pop()
        clashes = [earlier for earlier in self._prefix_keys if key.startswith(earlier[0] + b"/")]
        for earlier in clashes:
            self._prefix_keys.remove(earlier)
            *directory, name = earlier[0].split(b"/")
            self._enter(tuple(directory))
            os.unlink(name, dir_fd=self._directory_fd)
            self._count(-1, -earlier[1])
        return [Skipped(path, PATH_CLASH) for path, _ in clashes]

    def _count(self, files: int, size: int) -> None:
        self.files += files
        self.bytes += size

    def _enter(self, directory: tuple[bytes, ...]) -> None:
        """Make `directory`, given as components under the root, the open directory. Create it if needed."""
        if directory == self._directory:
            return
        handle = os.dup(self._root_fd)
        try:
            for part in directory:
                handle = descend(handle, part)
        except BaseException:
            os.close(handle)
            raise
        os.close(self._directory_fd)
        self._directory, self._directory_fd = directory, handle

    def _write_atomically(self, name: bytes, content: bytes) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        handle = os.open(self._temporary, flags, 0o600, dir_fd=self._directory_fd)
        try:
            with os.fdopen(handle, "wb") as file:
                file.write(content)
            os.rename(self._temporary, name, src_dir_fd=self._directory_fd, dst_dir_fd=self._directory_fd)
        except BaseException:
            os.unlink(self._temporary, dir_fd=self._directory_fd)
            raise


def unsafe_path_reason(key: bytes) -> str | None:
    """Return the reason why `key` is not a safe relative path, or None if it is safe."""
    parts = key.split(b"/")
    if b"\0" in key or any(part in (b"", b".", b"..") for part in parts):
        return "not a safe relative path; use a .jsonl file for such keys"
    if max(map(len, parts)) > NAME_BYTES_MAX:
        return f"a component of the key's path has more than {NAME_BYTES_MAX} bytes; use a .jsonl file for such keys"
    return None


def exists(name: bytes, directory: int) -> bool:
    try:
        os.stat(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return True


def descend(directory: int, name: bytes) -> int:
    """Open the subdirectory `name`, creating it if needed. Close the parent and return the new fd."""
    with suppress(FileExistsError):
        os.mkdir(name, 0o700, dir_fd=directory)
    child = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    os.close(directory)
    return child
