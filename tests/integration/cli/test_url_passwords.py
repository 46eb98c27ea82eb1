"""The password of a URL reaches no unit file and no message."""

import math
import shlex

import pytest

from peernode.cli.root import run
from peernode.cli.service_checks import FAILURES_MAX, Checker

REGISTER = "register --service web --port 80"


@pytest.mark.parametrize(
    "line",
    [
        f"service {REGISTER} --check http://u:s3cret@127.0.0.1/",
        f"service {REGISTER} --check=https://u@example.org:a/s3cret@127.0.0.1/",
        f"service {REGISTER} --check-command 'curl -f http://u:s3cret@127.0.0.1/'",
        "service watch k -- ./notify redis://:s3cret@127.0.0.1",
        "service sql sync 'postgresql://u:a s3cret@127.0.0.1/db'",
        "service sql sync postgresql://127.0.0.1/db?sslpassword=s3cret",
        f"{REGISTER} --check htp://u:s3cret@127.0.0.1/",
        f"{REGISTER} --check u:s3cret@127.0.0.1:80",
        f"{REGISTER} --check http://u:s3cret/a@127.0.0.1/",
        f"{REGISTER} --check http://u@127.0.0.1/ --check-password-file s3cret",
        "sql status postgresql://u:s3cret/a@127.0.0.1/db",
        "sql status postgresql://u:a@s3cret:x@127.0.0.1/db",
        "sql status app.db postgresql://u:s3cret@127.0.0.1/db",
    ],
)
def test_a_password_is_not_printed(line, capsys):
    """The command is refused, and its error leaves the password out."""
    assert run(shlex.split(line)) == 2
    output = capsys.readouterr()
    assert "s3cret" not in output.out + output.err


@pytest.mark.parametrize(
    "option",
    [
        "--check http://127.0.0.1:80/@me",
        "--check http://[::1]:80/@me",
        "--check-command 'curl http://127.0.0.1:80 || mail ops@localhost'",
    ],
)
def test_a_port_is_no_password(option):
    """A unit may have a URL with a colon and a later `@`."""
    assert run(shlex.split(f"service {REGISTER} {option}")) == 0


def test_an_unreachable_database_is_named_without_the_password_of_its_key(tmp_path, capsys):
    """libpq's `sslpassword` is a password too."""
    assert run(["sql", "status", f"postgresql:///db?host={tmp_path}&sslpassword=s3cret"]) != 0
    assert "s3cret" not in capsys.readouterr().err


def test_a_failing_check_publishes_no_password():
    """The reason of a failure, which all members can read, lacks the password of a URL that the check has printed."""
    checker = Checker([], 1)
    for _ in range(FAILURES_MAX):
        checker.record("exit code 1: cannot get http://u:s3cret@db/", math.inf)
    assert checker.verdict == ("failing", "exit code 1: cannot get http://u@db/")
