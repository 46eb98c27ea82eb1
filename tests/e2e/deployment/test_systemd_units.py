"""The units that `peernode service` prints and installs. tests/platforms/ runs them under a real systemd."""

import configparser
import json
import os
import re
import shlex
import subprocess
import sys

import pytest

from peernode.cli import unit_files
from peernode.cli.commands.systemd_unit import own_command
from peernode.cli.root import run
from peernode.protocol.identity.tickets import Ticket
from peernode.system import daemon_registry

from ..harness.old_releases import ROOT
from ..redis.servers import require_program
from .unit_commands import words_of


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
    assert set(unit.parser["Unit"]) == {
        "description",
        "after",
        "requiresmountsfor",
        "startlimitintervalsec",
        "text",
    }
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


@pytest.fixture
def name_of(capsys):
    def printed(line: str) -> str:
        assert run(["service", "--json", *shlex.split(line)]) == 0
        document = json.loads(capsys.readouterr().out)
        assert f"/etc/systemd/system/{document['name']}," in document["unit"]
        return document["name"]

    return printed


DIFFERENT_SERVICES = (
    "run",
    "--unit second run --name b",
    "files /a/conf",
    "files /b/conf",
    "files /a-conf",
    "files /",
    "files /srv/été",
    "files '/srv/100% \"$x\"'",
    f"files /{'long' * 60}",
    "sql keep app.db",
    "sql keep other/app.db",
    "sql sync app.db --table item",
    "sql sync postgresql://shop@one/app --table item",
    "sql sync postgresql://shop@two/app --table item",
    "reply fleet.status -- status",
    "reply fleet.upgrade -- upgrade",
    "reply fleet.upgrade --node b -- upgrade",
    "register --service web --port 8000",
    "register --service web --port 8001",
    "register web",
    "watch sites/ -- reload nginx",
    "watch sites/ -- reload haproxy",
    "watch sites/ --keyspace other -- reload nginx",
    "subscribe 'news.*'",
    "subscribe 'news.>'",
    "lock a serve",
    "lock b serve",
    "members watch -- notify",
    "members watch --away 10m -- notify",
)


@pytest.mark.fast
def test_different_services_get_different_names(name_of):
    """Saving one unit never replaces that of another service, and no name needs quoting."""
    names = [name_of(line) for line in DIFFERENT_SERVICES]
    assert len(set(names)) == len(names)
    assert [name for name in names if not re.fullmatch(r"[\w-]{1,80}\.service", name, re.ASCII)] == []
    assert names[:2] == ["peernode.service", "second.service"]


@pytest.mark.fast
@pytest.mark.parametrize(
    ("line", "changed"),
    [
        ("files conf", "files keep {directory}/conf/ --receive-only -- reload"),
        ("sql keep app.db -- serve", "sql keep ./app.db --stop-timeout 1m -- serve --fast"),
        ("sql sync app.db --table a", "sql sync {directory}/app.db --table a,b"),
        ("reply status -- old", "reply status -- new"),
        ("--unit shop run", "--unit shop.service run"),
    ],
)
def test_a_service_keeps_its_name_with_other_options(name_of, tmp_path, monkeypatch, line, changed):
    """The unit for a changed command replaces the old one, instead of running beside it."""
    monkeypatch.chdir(tmp_path)
    assert name_of(line) == name_of(changed.format(directory=tmp_path))


@pytest.mark.fast
@pytest.mark.parametrize("name", ["", "../x", "a b", "-x", "a@"])
def test_an_invalid_unit_name_is_refused(name):
    """The name becomes that of a file, and an argument of systemctl."""
    assert run(["service", f"--unit={name}", "run"]) == 2


@pytest.mark.fast
@pytest.mark.parametrize(
    "line", ["register --service web --port 80 --drain 5m", "register key --drain 5m -- serve"]
)
def test_systemd_waits_for_the_drain(unit_of, line):
    """After the drain, the command still has systemd's default time to stop."""
    assert unit_of(*line.split())["TimeoutStopSec"] == "390"


@pytest.mark.fast
@pytest.mark.parametrize("variable", ["HOME", "XDG_STATE_HOME", "PEERNODE_HOME"])
@pytest.mark.parametrize("line", ["files conf", "sql keep app.db", "reply status -- status"])
def test_a_client_finds_the_same_daemons_as_the_shell(unit_of, tmp_path, monkeypatch, line, variable):
    """In the unit, a client has the shell's home directory, and sees the system's daemon if the shell does."""
    monkeypatch.setattr(daemon_registry, "SYSTEM_HOME", tmp_path / "system")
    started = daemon_registry.process_started(os.getpid())
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / "system"))
    daemon_registry.register(daemon_registry.Registration(os.getpid(), started, "a", "dev", "", "", "", ""))

    def view_with(variables):
        for name in ("HOME", "XDG_STATE_HOME", "PEERNODE_HOME"):
            monkeypatch.setenv(name, variables.get(name, ""))
        return daemon_registry.home(), daemon_registry.reachable_daemons()

    in_shell = view_with({variable: str(tmp_path / "own")})
    assert bool(in_shell[1]) == (variable != "PEERNODE_HOME")
    assignments = words_of(unit_of(*line.split())["Environment"])
    assert view_with(dict(assignment.split("=", 1) for assignment in assignments)) == in_shell


@pytest.mark.fast
@pytest.mark.parametrize(
    ("line", "paths"),
    [
        ("run", []),
        ("run --data-dir /volume/node", ["/volume/node"]),
        ("files '/volume/100% mine'", ["/volume/100% mine"]),
        ("sql keep /volume/app.db", ["/volume/app.db"]),
        ("sql sync postgresql://shop@localhost/app --table item", []),
    ],
)
def test_a_unit_waits_for_the_volumes_of_its_data(unit_of, tmp_path, monkeypatch, line, paths):
    """A unit starts only after the home directory and the paths of its command are mounted."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    assert words_of(unit_of(*shlex.split(line)).parser["Unit"]["RequiresMountsFor"]) == [
        str(tmp_path),
        *paths,
    ]


def test_the_daemons_units_are_restricted(unit_of, tmp_path):
    """systemd rates the exposure of the manual's unit below 3, and that of the printed one below 6."""
    require_program("systemd-analyze", "systemd")
    [manual] = re.findall(
        r"```ini\n(.*?)```", (ROOT / "docs/operations/deployment.md").read_text(), re.DOTALL
    )
    for text, threshold in ((manual, 29), (unit_of("run")["text"], 59)):
        (file := tmp_path / "app.service").write_text(text.replace("/opt/peernode", str(ROOT)))
        command = ["systemd-analyze", "security", "--offline=yes", f"--threshold={threshold}", file]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


TICKET = Ticket(bytes(8), bytes(16), bytes(32), ("127.0.0.1:7755",)).text()


@pytest.fixture
def units(tmp_path, monkeypatch):
    """Return the directory that `--install` uses. The only `systemctl` on the PATH logs its arguments to `calls`."""
    (directory := tmp_path / "units").mkdir()
    (tmp_path / "systemctl").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/calls\necho StatusText=running\n')
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(unit_files, "DIRECTORY", directory)
    monkeypatch.setattr(unit_files, "SETTLE_S", 0)
    return directory


@pytest.mark.fast
@pytest.mark.parametrize("command", ["run", "tunnel"])
@pytest.mark.parametrize(
    "options", [("--ticket", TICKET), (f"--ticket={TICKET}",), ()], ids=["word", "=", "variable"]
)
def test_install_keeps_the_ticket_private(units, monkeypatch, capsys, command, options):
    """The ticket is only in a file that no other user can read, and the unit is enabled and started."""
    monkeypatch.setenv("PEERNODE_TICKET", "" if options else TICKET)
    assert run(["service", "--install", command, *options, "--json"]) == 0
    unit = units / capsys.readouterr().out.strip()
    private = unit.with_suffix(".env")
    assert (private.read_text(), private.stat().st_mode & 0o777) == (f"PEERNODE_TICKET={TICKET}\n", 0o600)
    text = unit.read_text()
    assert f"peernode {command} --json\n" in text and f"EnvironmentFile=-{private}\n" in text
    assert TICKET not in text
    assert (units.parent / "calls").read_text().startswith(f"enable {unit.name}\nrestart {unit.name}\nshow ")


@pytest.mark.fast
@pytest.mark.parametrize("ticket", ["", "TICKET", TICKET[:-9]], ids=["empty", "placeholder", "cut"])
def test_install_refuses_an_invalid_ticket(units, ticket):
    """Nothing is installed. With an empty ticket, the unit would create a cluster instead of joining one."""
    assert run(["service", "--install", "run", "--ticket", ticket]) == 2
    assert list(units.iterdir()) == []


@pytest.mark.fast
def test_install_replaces_only_its_own_units(units):
    """A unit that was written by hand may use another data directory, so it stays."""
    unit = units / "peernode.service"
    assert [run(["service", "--install", "run", "--name", name]) for name in "ab"] == [0, 0]
    assert "--name b" in unit.read_text()
    unit.write_text("[Unit]\n")
    assert (run(["service", "--install", "run"]), unit.read_text()) == (1, "[Unit]\n")


@pytest.mark.fast
def test_install_reports_a_unit_that_does_not_start(units, capsys):
    """`--install` fails with the reason that systemctl gives."""
    (units.parent / "systemctl").write_text(
        '#!/bin/sh\n[ "$1" != restart ] || { echo Job failed. >&2; exit 1; }\n'
    )
    assert run(["service", "--install", "run"]) == 1
    assert "systemctl restart failed: Job failed." in capsys.readouterr().err


@pytest.mark.parametrize(
    ("uid", "options", "is_needed"),
    [
        (1, "--socket-group shop", True),
        (1, "--socket-group shop --socket /run/peernode/till.sock", True),
        (1, "--socket-group shop --socket /srv/till.sock", False),
        (1, "", False),
        (0, "--socket-group shop", False),
    ],
)
def test_the_directory_of_a_shared_socket_outlasts_restarts(unit_of, monkeypatch, uid, options, is_needed):
    """A container that mounts it would keep the removed one. A daemon of root creates it, and never removes it."""
    monkeypatch.setattr(os, "getuid", lambda: uid)
    unit = unit_of("run", *options.split())
    settings = (unit.get("RuntimeDirectory"), unit.get("RuntimeDirectoryPreserve"))
    assert settings == (("peernode", "yes") if is_needed else (None, None))


def test_the_manual_preserves_every_runtime_directory():
    """No page or manifest sets `RuntimeDirectory=` alone."""
    texts = [path.read_bytes() for path in (ROOT / "docs").rglob("*") if path.is_file()]
    assert any(b"RuntimeDirectory=" in text for text in texts)
    for text in texts:
        assert text.count(b"RuntimeDirectory=") == text.count(b"RuntimeDirectoryPreserve=yes")


def test_no_recipe_creates_an_account_that_a_dynamic_user_holds():
    """`useradd` and `groupadd` refuse the name of a running unit with `DynamicUser=yes`."""
    files = (ROOT / "docs/operations/deployment.md", *(ROOT / "docs/recipes").glob("*/*"))
    text = "\n".join(file.read_text() for file in files if file.is_file() and file.suffix != ".pyc")
    dynamic = set(re.findall(r"# /etc/systemd/system/([\w-]+)\.service\n[^`]*?\nDynamicUser=yes", text))
    created = set(re.findall(r"\b(?:user|group)add (?:-\S+ )*([\w-]+)", text))
    assert "peernode" in dynamic and created
    assert dynamic & created == set()


def test_a_unit_names_no_minor_version_of_python(monkeypatch) -> None:
    """An environment that `python3.15` has made can later be made again with another version."""
    monkeypatch.setattr(sys, "executable", "/opt/peernode/bin/python3.15")
    monkeypatch.setattr(sys, "prefix", "/opt/peernode")
    assert own_command()[0] == "/opt/peernode/bin/python3"
