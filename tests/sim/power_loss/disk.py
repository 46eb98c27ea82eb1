"""A disk model that computes what may remain after a power cut, given the system calls made before it.

The model gives the weakest guarantees that SQLite can work with:

- Data written to a file is durable once a later sync of that file has completed. No other data is guaranteed.
- Other writes survive or not, sector by sector, in any combination: later writes without earlier ones, or the
  middle of a page without its ends. Of several writes to one sector, some prefix survives. A lost sector keeps its
  old content or, if the cut *garbles*, holds arbitrary data, but only in the bytes being written. Adjacent bytes
  are never harmed (SQLite calls this powersafe overwrite, and relies on it).
- A file may have any size that it had since its last sync, regardless of its data. A hole reads as zeros.
  Truncation is atomic, because the size is a single number. SQLite relies on this too when it empties its WAL.
- Creating, renaming or removing a file is durable once the directory is synced. Until then, each directory entry
  can be lost independently.
- The kernel reports a failed sync only once. It still serves the written data from its cache, marks the page clean,
  and never writes it unless the page is modified again ("Can Applications Recover from fsync Failures?", USENIX ATC
  2020, for ext4 and XFS). All directory entries share one page.

Real file systems are more forgiving: they order directory changes, and update sizes together with data. A store
that passes under this model needs neither.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import assert_never

PAGE = 4096
"""The page size in bytes. The kernel writes back a whole page if any byte of it changed."""

SECTORS = (512, 4096)
"""The possible sector sizes in bytes. A disk writes each sector atomically."""


@dataclass(frozen=True, slots=True)
class Write:
    """A write of bytes at an offset of a file, which may extend the file."""

    name: str
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Resize:
    """A change of a file's size, which truncates the file or pads it with zeros."""

    name: str
    size: int


@dataclass(frozen=True, slots=True)
class Create:
    """The creation of an empty file under an unused name."""

    name: str


@dataclass(frozen=True, slots=True)
class Remove:
    """The removal of a file from the directory."""

    name: str


@dataclass(frozen=True, slots=True)
class Rename:
    """The renaming of a file, which replaces any file that has the new name."""

    name: str
    to: str


@dataclass(frozen=True, slots=True)
class Sync:
    """An fsync of a file, which makes its content durable but not its directory entry."""

    name: str


@dataclass(frozen=True, slots=True)
class SyncFailed:
    """A failed fsync. Data written since the previous sync did not reach the disk, and is not retried."""

    name: str


@dataclass(frozen=True, slots=True)
class SyncDirectory:
    """An fsync of the directory, which makes all file names durable but not the files' content."""


@dataclass(frozen=True, slots=True)
class SyncDirectoryFailed:
    """A failed fsync of the directory. Later syncs do not persist its pending changes until another name changes."""


Change = Write | Resize | Create | Remove | Rename | Sync | SyncFailed | SyncDirectory | SyncDirectoryFailed


@dataclass(frozen=True, slots=True)
class LossModel:
    """Parameters for how a power cut treats unsynced data."""

    survival_probability: float
    """The probability that each unsynced sector, file size and directory entry survives."""
    sector: int
    garbles: bool
    """Whether a lost sector may hold arbitrary bytes instead of its previous content."""


class Disk:
    """A model of one directory and its files. `after_cut` can be called at any time and has no side effects."""

    def __init__(self) -> None:
        self._names: dict[str, list[File | None]] = {}
        """For each name, the files that it may refer to after a power cut, or None for no file.

        The first item is the durable state, and the last is what the process sees.
        """
        self._is_falsely_clean = False
        """Whether a sync of the directory failed and no name has changed since, so that further syncs have no
        effect.
        """

    def apply(self, change: Change) -> None:
        match change:
            case Write() | Resize():
                self._file(change.name).add(change)
            case Sync():
                self._file(change.name).sync()
            case SyncFailed():
                self._file(change.name).fail_sync()
            case Create():
                assert not self.has(change.name), f"{change.name} exists"
                self._bind(change.name, File())
            case Remove():
                assert self.has(change.name), f"there is no {change.name}"
                self._bind(change.name, None)
            case Rename():
                self._bind(change.to, self._file(change.name))
                self._bind(change.name, None)
            case SyncDirectory():
                if not self._is_falsely_clean:
                    self._names = {name: bindings[-1:] for name, bindings in self._names.items()}
            case SyncDirectoryFailed():
                self._is_falsely_clean = True
            case _:
                assert_never(change)

    def has(self, name: str) -> bool:
        """Return whether the running process sees a file with this name."""
        return name in self._names and self._names[name][-1] is not None

    def read(self, name: str) -> bytes:
        """Return a file's content as the running process sees it, including unsynced writes."""
        return self._file(name).cached

    def after_cut(self, loss_model: LossModel, random: Random) -> dict[str, bytes]:
        """Return one random possible state after a power cut, as file contents by name."""
        files = {
            name: bindings[-1]
            if random.random() < loss_model.survival_probability
            else random.choice(bindings)
            for name, bindings in self._names.items()
        }
        return {name: file.after_cut(loss_model, random) for name, file in files.items() if file is not None}

    def _bind(self, name: str, file: File | None) -> None:
        self._names.setdefault(name, [None]).append(file)
        self._is_falsely_clean = False

    def _file(self, name: str) -> File:
        file = self._names[name][-1]
        assert file is not None, f"there is no {name}"
        return file


class File:
    """A file's durable content and its cached content. A sync makes them equal, unless an earlier sync failed."""

    def __init__(self) -> None:
        self._durable, self._cached = bytearray(), bytearray()
        self._pending: list[Write | Resize] = []

    @property
    def cached(self) -> bytes:
        return bytes(self._cached)

    def add(self, change: Write | Resize) -> None:
        self._pending.append(change)
        if isinstance(change, Write):
            overwrite(self._cached, change.offset, change.data)
        else:
            resize(self._cached, change.size)

    def sync(self) -> None:
        """Write back, in full, every page that was modified since the last sync."""
        for change in self._pending:
            offset, data = as_bytes(change, len(self._durable))
            first, end = offset - offset % PAGE, offset + len(data)
            overwrite(self._durable, first, self._cached[first : end + -end % PAGE])
        resize(self._durable, len(self._cached))
        self._pending.clear()

    def fail_sync(self) -> None:
        self._pending.clear()

    def after_cut(self, loss_model: LossModel, random: Random) -> bytes:
        content, size = bytearray(self._durable), len(self._durable)
        lost: set[int] = set()
        last = len(self._pending)
        sized = last if random.random() < loss_model.survival_probability else random.randint(0, last)
        for number, change in enumerate(self._pending):
            if isinstance(change, Write):
                self._write(content, change, lost, loss_model, random)
            elif number < sized:
                overwrite(content, *as_bytes(change, len(content)))
            if number < sized:
                size = size_after(change, size)
        resize(content, size)
        return bytes(content)

    def _write(
        self, content: bytearray, change: Write, lost: set[int], loss_model: LossModel, random: Random
    ) -> None:
        """Apply a random subset of an unsynced write's sectors to `content`.

        Dropped sectors are added to `lost`, and later writes to them are dropped too.
        """
        for offset, chunk in split_by_sector(change.offset, change.data, loss_model.sector):
            sector = offset // loss_model.sector
            if sector in lost:
                continue
            if random.random() < loss_model.survival_probability:
                overwrite(content, offset, chunk)
                continue
            lost.add(sector)
            if loss_model.garbles:
                overwrite(content, offset, random.randbytes(len(chunk)))


def size_after(change: Write | Resize, size: int) -> int:
    if isinstance(change, Write):
        return max(size, change.offset + len(change.data))
    return change.size


def as_bytes(change: Write | Resize, size: int) -> tuple[int, bytes]:
    """Return a change as (offset, data). A truncation gives zeros, which are read if the file grows again."""
    if isinstance(change, Write):
        return change.offset, change.data
    return change.size, bytes(max(0, size - change.size))


def split_by_sector(offset: int, data: bytes, sector: int) -> Iterator[tuple[int, bytes]]:
    """Split a write at sector boundaries, and yield (offset, data) for each sector."""
    first = 0
    while first < len(data):
        end = min(len(data), first + sector - (offset + first) % sector)
        yield offset + first, data[first:end]
        first = end


def overwrite(content: bytearray, offset: int, data: bytes | bytearray) -> None:
    if offset > len(content):
        resize(content, offset)
    content[offset : offset + len(data)] = data


def resize(content: bytearray, size: int) -> None:
    del content[size:]
    content.extend(bytes(size - len(content)))
