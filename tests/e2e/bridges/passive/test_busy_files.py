"""Files that are written without pause, or cannot be read: they are sent, or `health` names the remedy."""

import os
from contextlib import closing, contextmanager

import pytest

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
        start_sender()
        wait_for_progress(copy)
    wait_for_last_commit(till, copy)


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_short_connections_in_wal_mode_are_paused(bridges):
    """The sender holds no connection, so the application's last one leaves a file that is whole by itself."""
    till, copy, start_sender = start(bridges, WAL)
    with writing(till, "UPDATE picture SET data = randomblob(4000) WHERE id = 1", is_short=True):
        start_sender()
        wait_for_progress(copy)
    assert [*till.parent.iterdir()] == [till]
    wait_for_last_commit(till, copy)


@pytest.mark.long(except_for=["short connections"])
@pytest.mark.parametrize("case", ["rollback journal", "short connections", "lasting WAL"])
def test_a_failover_writer_sends_a_file_without_pauses(bridges, case):
    """The application overwrites pages all over the file, also during the first copy, and gets no error."""
    till, copy, _ = start(bridges, WAL * (case != "rollback journal"))
    with writing(till, RETOUCH, "SELECT length(randomblob(200000))", is_short=case != "lasting WAL"):
        bridges.start("n1", "sql", "keep", till, "--ttl", "1m")
        wait_for_progress(copy)
    wait_for_last_commit(till, copy)
    assert rows(copy, "PRAGMA integrity_check") == [("ok",)]


@pytest.mark.long
@pytest.mark.parametrize("case", ["rollback journal", pytest.param("read-only mount", marks=needs_root)])
@pytest.mark.usefixtures("sender_node")
def test_health_says_how_to_send_a_file_without_pauses(bridges, case):
    """The sender changes no journal mode, and takes no lock with a rollback journal or where it cannot write."""
    directory, is_wal = bridges.directory / "n1", case != "rollback journal"
    till, copy, start_sender = start(bridges, WAL * is_wal, mounting(directory, directory, "-o ro") * is_wal)
    with writing(till, "UPDATE picture SET data = randomblob(4000) WHERE id = 1", is_short=True):
        start_sender()
        wait_for_problem(bridges, "use WAL mode, keep one connection open")
    wait_for_last_commit(till, copy)
    wait_until(lambda: bridges.command("health").returncode == 0, TIMEOUT_S)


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
