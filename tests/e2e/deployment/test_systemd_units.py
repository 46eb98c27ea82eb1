"""The units that `peernode service` prints for commands that run another program."""

import configparser
import os
import subprocess

import pytest

from peernode.cli.root import run

from ..redis.servers import require_program
from .test_config_file import words_of


@pytest.fixture
def unit_of(capsys):
    def printed(*words: str) -> configparser.SectionProxy:
        assert run(["service", *words]) == 0
        (unit := configparser.ConfigParser(interpolation=None)).read_string(text := capsys.readouterr().out)
        unit["DEFAULT"]["text"] = text
        return unit["Service"]

    return printed


def test_a_command_on_the_users_path_is_found_and_restarted_after_exit_code_2(
    daemons, unit_of, tmp_path, monkeypatch
):
    """A unit finds a command on the user's PATH, and restarts it after exit code 2, which every Go panic uses."""
    (tools := tmp_path / '100% "my" $tools').mkdir()
    (tools / "serve").write_text('#!/bin/sh\nprintf %s "$1"\nexit 2\n')
    (tools / "serve").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    monkeypatch.setenv("PEERNODE_HOME", str(daemons("a").start().home))
    unit = unit_of("register", "key", "--", "serve", "%n ${HOME}")
    assignments = words_of(unit["Environment"].replace("$", "$$"))  # systemd does not expand `$` there
    variables = dict(it.split("=", 1) for it in assignments)
    done = subprocess.run(
        words_of(unit["ExecStart"]), env=variables, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (2, "%n ${HOME}"), done.stderr
    assert (unit["Restart"], unit.get("RestartPreventExitStatus")) == ("always", None)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("line", "final_code"),
    [
        ("sql keep app.db -- serve", None),
        ("lock leader serve", None),
        ("sql keep app.db", "2"),
        ("sql sync app.db --table item", "2"),
        ("register key", "2"),
        ("files ./sites -- reload", "2"),
        ("watch sites/ -- reload", "2"),
    ],
)
def test_exit_code_2_is_final_only_where_it_is_peernodes_own(unit_of, line, final_code):
    """Exit code 2 prevents a restart only if it cannot come from the wrapped command.

    `files` and `watch` do not pass on the exit code of their command.
    """
    assert unit_of(*line.split()).get("RestartPreventExitStatus") == final_code


def test_systemd_waits_for_the_stop_timeout(unit_of, tmp_path):
    """The unit is valid, allows for --stop-timeout, and signals only peernode, which stops the application."""
    require_program("systemd-analyze", "systemd")
    assert int(unit_of("sql", "keep", "app.db", "--", "serve")["TimeoutStopSec"]) > 30
    unit = unit_of("sql", "keep", "app.db", "--stop-timeout", "10m", "--", "serve", ";", "", "%z$X")
    assert (int(unit["TimeoutStopSec"]) > 600, unit["KillMode"]) == (True, "mixed")
    (file := tmp_path / "app.service").write_text(unit["text"])
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True, check=False)
    assert (done.returncode, "app.service" in done.stderr) == (0, False), done.stderr


@pytest.mark.parametrize("line", ["members watch --away 10m -- notify", "reply upgrade -- upgrade"])
def test_fleet_units_outlive_the_daemon(unit_of, tmp_path, line):
    """The units of `members watch` and `reply` are valid, and a restart of the daemon's unit does not end them."""
    require_program("systemd-analyze", "systemd")
    unit = unit_of(*line.split())
    assert unit["ExecStart"].endswith(line)
    assert set(unit.parser["Unit"]) == {"description", "after", "startlimitintervalsec", "text"}
    (file := tmp_path / "app.service").write_text(unit["text"])
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True, check=False)
    assert (done.returncode, "app.service" in done.stderr) == (0, False), done.stderr


@pytest.mark.fast
@pytest.mark.parametrize(
    "line",
    [
        "members",
        "members --away 10m",
        "members watch --away soon",
        "members watch --away 1m --state dead",
        "sql watch",
    ],
)
def test_other_forms_of_members_are_no_service(line):
    """A command that would exit at once is refused."""
    assert run(["service", *line.split()]) == 2
