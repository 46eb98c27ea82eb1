"""The reasons why no committed state of a database can be read at present, and their remedies."""

from enum import Enum


class Obstacle(Enum):
    """A reason why the database cannot be read now, and what an operator can do. `FILE` stands for its name."""

    BUSY = (
        "a pause in the writes to FILE",
        "have the application use WAL mode, keep one connection open, and leave checkpoints to SQLite",
    )
    LOCKED = (
        "a program to release its lock on FILE",
        "end its transaction; with locking_mode=EXCLUSIVE, use a journal file or WAL mode; "
        "remove the directory FILE.lock if a crash has left it, or rename it if it is not SQLite's",
    )
    HOT_JOURNAL = (
        "the rollback of an interrupted transaction in FILE-journal",
        "start the application, or open the database once with SQLite",
    )
    HIDDEN_WAL = (
        "a program to close FILE, because its WAL is not in the same directory",
        "mount the whole directory into its container, or run PRAGMA journal_mode=DELETE; "
        "if a program on the same directory may not write FILE-shm, run this command as root or as its user",
    )
    FOREIGN_WAL = (
        "the removal of FILE-wal, which may not belong to FILE",
        "restart the application; if FILE was replaced, or is mounted alone into a container, "
        "stop all programs that use it, and move FILE-wal and FILE-shm away",
    )
    NO_PERMISSION = (
        "permission to read FILE with its -journal, -wal and -shm files",
        "run this command as their owner, or give the directory a default ACL that lets this user read",
    )
    NO_DATABASE = (
        "FILE to become a SQLite database",
        "check the path; a file that is encrypted, is truncated or has a damaged header cannot be sent; "
        "`peernode sql recover` writes the last version that was sent",
    )

    def awaited(self, name: str) -> str:
        return self.value[0].replace("FILE", name)

    def problem(self, name: str) -> str:
        return (
            f"the copies of {name} are behind: its changes wait for {self.awaited(name)}; {self.remedy(name)}"
        )

    def remedy(self, name: str) -> str:
        return self.value[1].replace("FILE", name)


class NoSnapshot(Exception):
    """Raised if no committed state of the database could be read.

    `obstacle` says why, and a later try may succeed.
    """

    def __init__(self, obstacle: Obstacle = Obstacle.BUSY) -> None:
        super().__init__(obstacle.name)
        self.obstacle = obstacle
