"""How commands behave as the main process of a unit, and how `service --install` waits for them."""

import os
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from peernode.cli import supervision, unit_files
from peernode.cli.commands import systemd_unit
from peernode.cli.root import run
from peernode.protocol.identity.tickets import Ticket

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemons, environment
from ..nat.shops import systemctl
from ..redis.servers import free_port
from .installing import install

__all__ = ["install"]


@pytest.mark.fast
@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("files late", 75),
        ("files /etc/passwd", 75),
        ("run --config late.toml", 75),
        ("files late --no-such-option", 2),
        ("files verify late", 2),
        ("sql keep app.db --send-only --receive-only", 2),
    ],
)
def test_only_a_service_retries_and_only_what_can_pass(tmp_path, monkeypatch, line, code):
    """A child of a service inherits its variables, and gets the usage error as a person does."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(supervision, "RETRY_PAUSE_S", 0)
    monkeypatch.setattr(supervision.signal, "signal", lambda *_: None)
    monkeypatch.setattr(os, "isatty", lambda _: False)
    for pid, expected in ((os.getpid(), code), (os.getppid(), 2)):
        monkeypatch.setenv("SYSTEMD_EXEC_PID", str(pid))
        assert run(line.split()) == expected


@pytest.mark.long
def test_a_daemon_is_restarted_for_a_late_file(tmp_path):
    """Its units do not restart it after the exit code 2."""
    command = [sys.executable, "-P", "-m", "peernode", "run", "--secret-file", tmp_path / "late"]
    options = {"env": environment(tmp_path), "stdin": subprocess.DEVNULL, "capture_output": True}
    codes = [subprocess.run([*it, *command], **options).returncode for it in ((), systemctl.WITH_OWN_PID)]
    assert codes == [2, 75]


@pytest.mark.long
def test_a_node_that_waits_to_join_lets_the_boot_continue(daemons: Daemons):
    """It reports readiness without claiming to run, and turns off the watchdog that it cannot serve yet."""
    ticket = Ticket(bytes(8), bytes(16), bytes(32), (f"127.0.0.1:{free_port()}",)).text()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{daemons.home}")
        systemd.settimeout(DEADLINE_S)
        prefix = ("env", f"NOTIFY_SOCKET=@{daemons.home}", "WATCHDOG_USEC=60000000")
        daemons("shop").launch("--leaf", "--ticket", ticket, listen=None, prefix=prefix)
        while "READY=1" not in (message := systemd.recv(4096).decode()):
            pass
    assert message == "STATUS=waiting: no member has admitted this node yet\nREADY=1\nWATCHDOG_USEC=0"


@pytest.mark.fast
def test_a_volume_starts_the_units_that_use_it(tmp_path, monkeypatch):
    """The names are escaped as systemd does it."""
    points = ("/", "/srv", r"/srv/my\040till-1", "/srv/other", "/.data")
    (table := tmp_path / "mounts").write_text("".join(f"none {it} ext4 rw 0 0\n" for it in points))
    monkeypatch.setattr(systemd_unit, "MOUNT_TABLE", table)
    assert systemd_unit.mount_units(["/srv/my till-1/till.db", "/.data", "/home/ann"]) == [
        r"\x2edata.mount",
        r"srv-my\x20till\x2d1.mount",
        "srv.mount",
    ]


@pytest.mark.long
def test_install_sees_each_kind_of_command_run(install, monkeypatch):
    """A command that never reported would make the installation time out."""
    monkeypatch.setattr(unit_files, "SETTLE_S", 0)
    with closing(sqlite3.connect("app.db")) as database:
        database.execute("CREATE TABLE item (id text PRIMARY KEY)")
    for line in (
        "run --listen 127.0.0.1:0",
        f"files {Path.cwd()}/docs -k docs --receive-only",
        "sql keep till.db -k till --send-only",
        "sql sync app.db --table item",
        "reply status -- true",
        "subscribe news",
        "watch sites/ -- true",
        "members watch -- true",
        "members watch --away 10m -- true",
        "register one",
        "register two -- sleep 600",
        "lock leader sleep 600",
    ):
        code, errors = install(line)
        assert code == 0, f"{line}: {errors}"


def test_install_shows_why_a_command_does_not_run(install, daemons: Daemons, monkeypatch):
    """A failure exits with 1, and a wait with 5. Repeating the installation succeeds once the cause is gone."""
    node = daemons("a").start()
    sender = "sql keep late/till.db -k till --send-only"
    code, errors = install(sender)
    assert (code, "has failed: cannot read " in errors, "keeps trying" in errors) == (1, True, True), errors
    Path("late").mkdir()
    assert install(sender)[0] == 0
    code, errors = install("reply status -- no-such-program")
    assert (code, "there is no such program" in errors) == (2, True)
    monkeypatch.setattr(unit_files, "SETTLE_S", DEADLINE_S)
    code, errors = install("lock leader false")
    assert (code, "from the journal" in errors, "its command has ended" in errors) == (1, True, True), errors
    node.terminate()
    code, errors = install("--wait 1s reply status -- true")
    assert (code, "has not started within 1 s" in errors) == (5, True), errors
