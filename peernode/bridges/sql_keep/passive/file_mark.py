"""Distinguishes a database file that SQLite has updated from another file, and from an earlier state of itself."""

from typing import NamedTuple


class FileMark(NamedTuple):
    """A file's checksum (`total`) and identity, with its change counter, schema cookie and number of pages."""

    total: int
    inode: int
    generation: int
    counter: int
    schema: int
    pages: int
    """This and `schema` are 0 if the stored mark lacks them."""

    def is_same_file(self, other: FileMark) -> bool:
        return (self.inode, self.generation) == (other.inode, other.generation)
