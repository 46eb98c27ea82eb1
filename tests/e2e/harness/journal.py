"""Controls whether the latest commits of a daemon are in its journal or in its database."""

from contextlib import closing, suppress
from pathlib import Path

from peernode.client import PeernodeError
from peernode.store.journal.files import journal_paths
from peernode.store.journal.recovery import COMMITS_META_KEY
from peernode.store.rollback_detection import counter_files
from peernode.store.schema import open_reader
from peernode.store.writer import StoreWriter

from ...waiting import wait_until
from .daemons import Daemon

KEEPS_JOURNAL = """from peernode.store.journal import pipeline
pipeline.JOURNAL_AGE_MAX_S = 1e6
if hasattr(pipeline, "JOURNAL_DELETE_DELAY_S"):  # 0.4 and earlier have one delay
    pipeline.JOURNAL_DELETE_DELAY_S = 1e6
"""
"""A patch with which a daemon does not apply its journal because of its age."""
APPLIES_AT_ONCE = "from peernode.store.journal import pipeline; pipeline.JOURNAL_AGE_MAX_S = 0\n"
"""A patch with which a daemon applies its journal whenever the SQLite thread is free."""
BYPASSES_JOURNAL = "from peernode.store.journal import pipeline; pipeline.JOURNAL_FREE_BYTES_MIN = 1 << 70\n"
"""A patch with which each commit is a SQLite transaction, as on a nearly full disk."""
NEVER_APPLIES = f"""{APPLIES_AT_ONCE}
from peernode.store.committer import SqliteThread; SqliteThread.start = lambda self, job: None
"""
"""A patch with which the first job of the SQLite thread never ends, so that both journal files hold commits."""


def journal_files(daemon: Daemon) -> list[Path]:
    return journal_paths(daemon.directory / "store.sqlite")


def journal_bytes(daemon: Daemon) -> bytes:
    return b"".join(file.read_bytes() for file in journal_files(daemon))


def replay_journal(database: Path) -> None:
    """Move the journal of a killed daemon into its database, as the next start would."""
    StoreWriter(database).close()


def await_applied(daemon: Daemon, *, applies_at_once: bool = False) -> None:
    """Wait until the database of a running daemon contains all commits that the daemon has made so far.

    This asks for an integrity check, whose result the daemon briefly reuses. `applies_at_once` avoids that under
    `APPLIES_AT_ONCE`, but reads may then still use the journaled rows, and miss damage on the disk.
    """
    last_commit = max(wait_until(lambda: counter_files(daemon.directory))).to_bytes(8, "big")
    if not applies_at_once:
        with daemon.connect() as node, suppress(PeernodeError):
            node.call("store.check", fresh=True)  # it applies the journal, whatever it then finds
    query = "SELECT 1 FROM mark WHERE name = ? AND value >= ?"
    with closing(open_reader(daemon.directory / "store.sqlite")) as database:
        wait_until(
            lambda: database.execute(query, (COMMITS_META_KEY, last_commit)).fetchall(),
            what="the journal to be applied",
        )
