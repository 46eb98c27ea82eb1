"""Detects a database rollback by keeping the commit count in the name of an empty file, `commits.N`.

The file is renamed after each commit. Copying older files into the data directory does not remove that name. If the
file is deleted as well, its inode cannot be recreated (see `DataDir.location_id`). A count higher than the
database's therefore proves that the database was replaced by an older copy. The rename is never synced, so the
count may be lower after a power failure, which proves nothing.

A program that copies the directory of a running node can miss the file, because its name changes. Such a copy has
lost the evidence of whether it is complete.
"""

import os
from pathlib import Path

NAME = "commits"


def counter_files(directory: Path) -> dict[int, Path]:
    """Return the `commits.N` files by ascending N. There is a second one after a backup was restored."""
    numbers = {file.name.removeprefix(f"{NAME}."): file for file in directory.glob(f"{NAME}.*")}
    return dict(sorted((int(number), file) for number, file in numbers.items() if number.isdecimal()))


class CommitCounter:
    """The `commits.N` file of a data directory. Removes any with a lower count.

    A missing file is created by the next `set`, so that its absence is still known at the next start until then.
    """

    def __init__(self, directory: Path) -> None:
        files = counter_files(directory)
        self.number, self._path_prefix = max(files, default=0), str(directory / f"{NAME}.")
        self._file = str(files.pop(self.number)) if files else None
        for older in files.values():
            older.unlink()

    @property
    def is_missing(self) -> bool:
        return self._file is None

    def set(self, number: int) -> None:
        renamed = f"{self._path_prefix}{number}"
        try:
            if self._file is None:
                os.close(os.open(renamed, os.O_CREAT | os.O_CLOEXEC, 0o600))
            else:
                os.rename(self._file, renamed)  # noqa: PTH104 - a Path costs more than the call
        except OSError:
            return  # a full disk: the count lags, as after a power failure
        self._file, self.number = renamed, number
