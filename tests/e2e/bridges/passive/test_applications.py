"""An application gets the same results, and leaves the same files, whether or not a sender runs beside it."""

import os
import shutil
import stat
import subprocess
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from hashlib import sha256
from pathlib import Path

import pytest

from ....waiting import wait_until
from ..running import TIMEOUT_S, repeating
from .application import BALANCE, REPRICE, SALE, SCHEMA, STATE, Application, insert, transaction
from .containers import EXCLUSIVE, OTHER_USER, WAL, WITHOUT_PRIVILEGES, copied_state, mounting, needs_root


class Shop:
    """A till's directory and its programs. `await_state` is called wherever the copy should be able to catch up."""

    def __init__(self, stack, user=None):
        self._stack, self._user = stack, user
        self.root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.root.chmod(0o755)
        self.path, self.transcript, self.committed = self.root / "till/till.db", [], set()
        self.path.parent.mkdir()
        if user:
            os.chown(self.path.parent, user, user)
        self.await_state = lambda state: None
        app = self.start()
        app.open(self.path, f"{SCHEMA}; {transaction(insert(500))}")
        self.note(app)
        app.disconnect()

    def start(self, prefix=()):
        app = self._stack.enter_context(closing(Application(prefix, self.transcript)))
        if self._user:
            app.call("become", self._user)
        return app

    def note(self, app):
        self.state = tuple(app.run(STATE)[0][:2])
        self.committed.add(self.state)

    def sell(self, app, count, sale=SALE):
        for _ in range(count):
            app.run(sale)
            self.note(app)

    def settle(self):
        self.await_state(self.state)

    def note_files(self):
        """Record the names, owners, modes and sizes, and the content of the databases. Logs have random salts."""
        for path in sorted(self.path.parent.iterdir()):
            status = path.stat()
            content = sha256(path.read_bytes()).hexdigest() if path.suffix == ".db" else None
            self.transcript.append(
                (path.name, status.st_uid, stat.filemode(status.st_mode), status.st_size, content)
            )


def long_connection(setup, shop, query="", is_readable=True):
    app = shop.start()
    app.open(shop.path, setup, query)
    for sale in (SALE, transaction(REPRICE), SALE):
        shop.sell(app, 10, sale)
        if is_readable:
            shop.settle()
    app.run("PRAGMA journal_mode")
    shop.note_files()
    app.disconnect()


def short_connections(setup, shop):
    app = shop.start()
    for number in range(30):
        app.open(shop.path, setup)
        shop.sell(app, 1)
        app.disconnect()
        if not number % 10:
            shop.settle()
        shop.note_files()


def changing_modes(shop):
    app = shop.start()
    app.open(shop.path)
    for mode in ("WAL", "DELETE", "PERSIST", "WAL", "TRUNCATE"):
        app.run(f"PRAGMA journal_mode={mode}")
        shop.sell(app, 3)
        shop.settle()
    app.run("PRAGMA page_size=1024; VACUUM")
    shop.sell(app, 1)


def container(setup, shop):
    """Each container mounts only the file. One with a rollback journal is killed, and one with a WAL is stopped."""
    for number in range(2):
        inside = shop.root / f"container{number}/till.db"
        inside.parent.mkdir()
        inside.touch()
        app = shop.start(mounting(shop.path, inside))
        app.open(inside, setup)
        shop.sell(app, 26)
        app.disconnect() if setup else app.kill()
        shop.settle()


def vacuum_into_and_rename(setup, shop):
    app = shop.start()
    for _ in range(2):
        app.open(shop.path, setup)
        shop.sell(app, 5)
        shop.settle()
        app.run(f"VACUUM INTO '{shop.path}.new'")
        app.disconnect()
        Path(f"{shop.path}.new").rename(shop.path)
    app.open(shop.path, setup)
    shop.sell(app, 5)
    app.run("PRAGMA integrity_check")
    app.disconnect()


def close_and_copy(setup, shop):
    app = shop.start()
    app.open(shop.path, setup)
    shop.sell(app, 3)
    shop.settle()
    shop.sell(app, 100)
    app.disconnect()
    subprocess.run(["cp", shop.path, backup := shop.path.with_name("backup.db")], check=True)
    app.open(backup, STATE)


def killed_in_a_commit_over_two_files(shop):
    """The process dies when it has written the till, and is enlarging the other file."""
    attach = f"ATTACH '{shop.path.with_name('stock.db')}' AS stock"
    app = shop.start()
    app.open(shop.path, f"{attach}; CREATE TABLE stock.item AS SELECT zeroblob(500000) AS picture")
    shop.sell(app, 1)
    shop.settle()
    app.call("die_beyond", 600_000)
    assert (
        app.run(f"BEGIN; {insert(1)}; {BALANCE}; INSERT INTO item VALUES (zeroblob(200000)); COMMIT")
        == "killed"
    )
    app = shop.start()
    app.open(shop.path, f"{attach}; SELECT count(*) FROM item")
    shop.note(app)
    shop.sell(app, 1)


def truncating_checkpoints(shop):
    app = shop.start()
    app.open(shop.path, f"{WAL}; CREATE TABLE picture AS SELECT zeroblob(20000000)")
    for _ in range(3):
        shop.sell(app, 10, f"{SALE}; PRAGMA wal_checkpoint(TRUNCATE)")
        shop.note_files()
        shop.settle()


MODES = {it: f"PRAGMA journal_mode={it}" for it in ("DELETE", "TRUNCATE", "PERSIST", "MEMORY", "OFF", "WAL")}
PROGRAMS = {
    **{f"{mode} long": partial(long_connection, setup) for mode, setup in MODES.items()},
    **{f"{mode} short": partial(short_connections, setup) for mode, setup in MODES.items()},
    "DELETE exclusive": partial(long_connection, EXCLUSIVE),
    "WAL exclusive": partial(long_connection, f"{EXCLUSIVE}; {WAL}"),
    "MEMORY exclusive": partial(long_connection, f"{EXCLUSIVE}; {MODES['MEMORY']}", is_readable=False),
    "dotfile": partial(long_connection, "", query="vfs=unix-dotfile"),
    "changing modes": changing_modes,
    "DELETE container": partial(container, ""),
    "WAL container": partial(container, WAL),
    "DELETE vacuum into": partial(vacuum_into_and_rename, ""),
    "WAL vacuum into": partial(vacuum_into_and_rename, WAL),
    "DELETE cp": partial(close_and_copy, ""),
    "WAL cp": partial(close_and_copy, WAL),
    "attached": killed_in_a_commit_over_two_files,
    "truncating checkpoints": truncating_checkpoints,
    "no automatic checkpoints": partial(short_connections, f"{WAL}; PRAGMA wal_autocheckpoint=0"),
}


def compare(bridges, program, user=None, sender_prefix=lambda shop: ()):
    copy, seen, transcripts = bridges.directory / "n2/till.db", set(), []
    for has_sender in (False, True):
        with ExitStack() as stack:
            shop = Shop(stack, user)
            if has_sender:
                bridges.start("n2", "sql", "keep", copy, "--receive-only")
                sender = bridges.start(
                    bridges.site, "sql", "keep", shop.path, "--send-only", prefix=sender_prefix(shop)
                )
                shop.await_state = lambda state: wait_until(lambda: copied_state(copy) == state, TIMEOUT_S)
                shop.settle()
                stack.enter_context(repeating(lambda: seen.add(copied_state(copy)), pause_s=0.02))
            program(shop)
            shop.settle()
            if has_sender:
                assert bridges.command("sql", "verify", shop.path).returncode == 0
                assert (health := bridges.command("health")).returncode == 0, health.stdout
                assert sender.stop() == 0
            shop.note_files()
            transcripts.append(shop.transcript)
    assert transcripts[1] == transcripts[0]
    assert not [it for it in transcripts[0] if str(it).startswith("error")]
    assert seen - {None} <= shop.committed


def marks_of(name):
    return [needs_root] * ("container" in name)


@pytest.mark.long(except_for=["member-WAL long"])
@pytest.mark.parametrize("name", [pytest.param(it, marks=marks_of(it)) for it in PROGRAMS])
@pytest.mark.usefixtures("sender_node")
def test_an_application_cannot_tell_that_a_sender_runs(bridges, name):
    """Each state of the copy was committed, the copy ends equal, and the node is healthy."""
    compare(bridges, PROGRAMS[name])


@needs_root
@pytest.mark.long
@pytest.mark.skipif(not shutil.which("setpriv"), reason="setpriv is not installed")
@pytest.mark.parametrize("name", ["DELETE short", "WAL short", "WAL long"])
@pytest.mark.usefixtures("sender_node")
def test_a_sender_needs_only_permission_to_read(bridges, name):
    """The application runs as another user, who alone may write the file and its directory."""
    compare(bridges, PROGRAMS[name], OTHER_USER, lambda _: WITHOUT_PRIVILEGES)


@needs_root
@pytest.mark.parametrize("name", ["DELETE long", pytest.param("WAL long", marks=pytest.mark.long)])
@pytest.mark.usefixtures("sender_node")
def test_a_sender_works_on_a_read_only_mount(bridges, name):
    """Only the sender sees the directory as read-only."""
    compare(bridges, PROGRAMS[name], None, lambda shop: mounting(shop.path.parent, shop.path.parent, "-o ro"))
