"""Long-running commands start their log lines with a timestamp, as the daemon does."""

import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from ..harness.daemons import Daemons, environment

LOG_LINE = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z [a-z/]")


@pytest.mark.parametrize(
    "command",
    [
        "files shared",
        "sql keep app.db",
        "sql sync app.db --table item",
        "lock held -- true",
        "register key",
        "tunnel",
    ],
)
def test_log_lines_start_with_a_timestamp(daemons: Daemons, tmp_path: Path, command: str) -> None:
    """The first line on stderr has one timestamp, which in UTC has the format of the daemon's log."""
    daemon = daemons("a").start()
    (tmp_path / "shared").mkdir()
    with closing(sqlite3.connect(tmp_path / "app.db")) as database:
        database.execute("CREATE TABLE item (id text PRIMARY KEY)")
    arguments = [sys.executable, "-P", "-m", "peernode", *command.split()]
    if command == "tunnel":
        arguments += ["--ticket", daemons.command("invite", "--client", "-o", "raw").stdout.strip()]
    with daemon.connect() as node:
        node.acquire("held", ttl=600)
        with subprocess.Popen(
            arguments, cwd=tmp_path, env=environment(daemons.home), stderr=subprocess.PIPE, text=True
        ) as process:
            try:
                line = process.stderr.readline()
            finally:
                process.terminate()
    assert LOG_LINE.match(line), line
    assert any(map(LOG_LINE.match, daemon.log.read_text().splitlines()))


def test_child_output_and_final_errors_have_no_timestamp(daemons: Daemons) -> None:
    """A child's output and final error messages have no timestamp, because scripts parse them."""
    daemons("a").start()
    done = daemons.command("lock", "job", "--", "sh", "-c", "echo out; echo err >&2")
    assert (done.stdout, done.stderr) == ("out\n", "err\n")
    assert daemons.command("register", "key", "--", "./missing").stderr.startswith("error: cannot run")
