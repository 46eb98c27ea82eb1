"""Files that are written without pause, or cannot be read: they are sent, or `health` names the remedy."""

import os
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from peernode.bridges.sql_keep.passive import wal_holder

from ....waiting import wait_until
from ..keep import rows, write
from ..running import TIMEOUT_S
from . import impatient
from .application import REPRICE, SALE, SCHEMA, Application, insert, transaction
from .containers import WAL, copied_state, mounting, needs_root

PICTURES = (
    "CREATE TABLE picture (id INTEGER PRIMARY KEY, data); "
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000) "
    "INSERT INTO picture SELECT i, zeroblob(4000) FROM n"
)
RETOUCH = "UPDATE picture SET data = randomblob(4000) WHERE id = (SELECT abs(random() % 10000))"


def start(bridges, setup, prefix=()):
    till, copy = bridges.directory / "n1/till.db", bridges.directory / "n2/till.db"
    write(till, f"{SCHEMA}; {PICTURES}; {setup}")
    bridges.start("n2", "sql", "keep", copy, "--receive-only")
    return (
        till,
        copy,
        lambda: bridges.start(
            bridges.site, "sql", "keep", till, "--send-only", prefix=(*prefix, *impatient.PREFIX)
        ),
    )


@contextmanager
def writing(till, *statements, is_short):
    """Commit without pause during the block. The application must get no error."""
    script, stop = (
        f"PRAGMA busy_timeout=5000; PRAGMA synchronous=OFF; {transaction(*statements)}",
        till.parent.with_name("stop"),
    )
    with closing(Application()) as app:
        app.send("repeat", f"file:{till}", script, is_short, str(stop))
        wait_until(lambda: rows(till, "SELECT commits FROM ledger")[0][0] > 0)
        yield
        stop.touch()
        assert app.receive() is None


def wait_for_progress(copy):
    first = wait_until(lambda: copied_state(copy), TIMEOUT_S, "a copy")
    wait_until(lambda: (copied_state(copy) or first) > first, TIMEOUT_S, "a later state")


def wait_for_problem(bridges, text):
    wait_until(lambda: text in bridges.command("health").stdout, TIMEOUT_S, f"{text!r} in `health`")


def wait_for_last_commit(till, copy):
    wait_until(lambda: copied_state(copy) == copied_state(till), TIMEOUT_S, "the last commit")


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_one_connection_in_wal_mode_needs_no_pause(bridges):
    """Its updates overwrite pages all over the file while the first image is being stored."""
    till, copy, start_sender = start(bridges, WAL)
    with writing(till, RETOUCH, "SELECT length(randomblob(200000))", is_short=False):
        sender = start_sender()
        wait_for_progress(copy)
    wait_for_last_commit(till, copy)
    assert "keeping a connection" not in sender.output


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_short_connections_get_company_until_their_first_pause(bridges):
    """Afterwards the file is whole by itself again, and no lock is left on it."""
    till, copy, start_sender = start(bridges, WAL)
    with writing(till, "UPDATE picture SET data = randomblob(4000) WHERE id = 1", is_short=True):
        sender = start_sender()
        sender.wait_for_output("keeping a connection")
        wait_for_progress(copy)
    wait_until(lambda: [*till.parent.iterdir()] == [till], TIMEOUT_S, "the end of the WAL")
    wait_until(lambda: f":{till.stat().st_ino} " not in Path("/proc/locks").read_text(), TIMEOUT_S)
    wait_for_last_commit(till, copy)


def test_the_connection_leaves_the_file_stale_only_until_a_pause(tmp_path):
    """The connection completes the file at the next pause, although it still awaits a snapshot."""
    write(till := tmp_path / "till.db", f"{SCHEMA}; {WAL}")
    with closing(wal_holder.WalHolder(till)) as holder:
        holder._connect()
        wait_until(Path(f"{till}-shm").exists)
        copy = tmp_path / "copy.db"

        def is_copy_whole():
            subprocess.run(["cp", till, copy], check=True)
            holder.update(is_starved=True)
            return copied_state(copy) == copied_state(till)

        assert is_copy_whole()
        wait_until(lambda: write(till, f"PRAGMA busy_timeout=5000; {SALE}") or not is_copy_whole())
        wait_until(is_copy_whole, wal_holder.PATIENCE_S / 2)
        assert holder.awaits_snapshot


def test_the_connection_ends_when_vacuum_into_begins(tmp_path):
    """Otherwise its WAL would be applied to the result once that has been renamed into place."""
    write(till := tmp_path / "till.db", f"{SCHEMA}; {WAL}")
    line = sys.executable, "-m", wal_holder.__name__, till
    with subprocess.Popen(line, stdin=subprocess.PIPE) as holder, closing(Application()) as app:
        wait_until(Path(f"{till}-shm").exists)
        app.open(till, f"PRAGMA busy_timeout=5000; {SALE}; VACUUM INTO '{till}.new'")
        assert holder.wait(wal_holder.PATIENCE_S / 2) == 0
        app.disconnect()
    assert sorted(it.name for it in tmp_path.iterdir()) == ["till.db", "till.db.new"]


@pytest.mark.long
@pytest.mark.parametrize("case", ["rollback journal", pytest.param("read-only mount", marks=needs_root)])
@pytest.mark.usefixtures("sender_node")
def test_health_says_how_to_send_a_file_without_pauses(bridges, case):
    """The sender changes no journal mode, and opens no connection where it cannot write."""
    directory, is_wal = bridges.directory / "n1", case != "rollback journal"
    till, copy, start_sender = start(bridges, WAL * is_wal, mounting(directory, directory, "-o ro") * is_wal)
    with writing(till, "UPDATE picture SET data = randomblob(4000) WHERE id = 1", is_short=True):
        sender = start_sender()
        wait_for_problem(bridges, "use WAL mode, keep one connection open")
    wait_for_last_commit(till, copy)
    wait_until(lambda: bridges.command("health").returncode == 0, TIMEOUT_S)
    assert "keeping a connection" not in sender.output


@pytest.mark.usefixtures("sender_node")
def test_health_names_a_hot_journal_and_a_hidden_wal(bridges):
    """Neither state is sent, and `sql verify` and `sql status` do not call the file equal."""
    till, copy, start_sender = start(bridges, transaction(insert(3000)))
    start_sender()
    wait_for_last_commit(till, copy)
    before = copied_state(copy)
    with closing(Application()) as app:
        app.open(till, f"PRAGMA cache_size=5; BEGIN; {REPRICE}")
    wait_for_problem(bridges, "open the database once with SQLite")
    write(till, WAL)
    os.link(till, inside := bridges.directory / "n3/till.db")
    with closing(Application()) as app:
        app.open(inside, SALE)
        wait_for_problem(bridges, "mount the whole directory")
        assert bridges.command("sql", "verify", till).returncode == 8
        assert "unknown" in bridges.command("sql", "status").stdout
        assert copied_state(copy) == before
        app.disconnect()
    wait_for_last_commit(till, copy)
