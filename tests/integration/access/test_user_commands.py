"""The `peernode user` commands, run against one real daemon."""

import json
import os
import shlex
from contextlib import closing
from http.client import HTTPConnection

import pytest

from peernode.cli.root import run

from ...e2e.access.users import add_user, login_outcome
from ...e2e.harness.daemons import daemons_in
from ...waiting import DEADLINE_S, wait_until


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("users")) as daemons:
        started = daemons("a").start("--log-level", "warning", "--http", "127.0.0.1:0")
        with started.connect() as node:
            add_user(node, "app", "write --keyspace default")
        yield started


@pytest.fixture
def user(daemon, capfd):
    """Return a function that runs `peernode user ...`, checks its exit code, and returns its output."""

    def command(line, code=0):
        target = ["--socket", str(daemon.directory / "sock"), "--timeout", f"{DEADLINE_S:g}s"]
        exit_code, output = run([*target, "user", *shlex.split(line)]), capfd.readouterr()
        assert exit_code == code, output
        return output

    return command


def test_life_of_a_user(daemon, user):
    """Each change is stored and audited once, even if it is repeated. The password is stored and logged nowhere."""
    for line in 2 * ["add shop", "grant shop WRITE --keyspace ' default' --prefix shop/"]:
        user(line)
    password = user("password shop --ttl 1h").out.strip()
    assert login_outcome(daemon, password) == "shop"
    assert "write --keyspace default --prefix shop/" in user("list").out
    (credential,) = json.loads(user("show shop --json").out)["credentials"]
    for line in 2 * [
        f"revoke shop {credential['id'][:8]}",
        "ungrant shop write --keyspace default --prefix shop/",
    ]:
        user(line)
    assert login_outcome(daemon, password) == "not_allowed"
    for _ in range(2):
        user("remove shop")
    user("show shop", 3)

    changes = json.loads(user("log shop --json").out)
    assert [it["change"] for it in changes] == ["add", "grant", "password", "revoke", "ungrant", "remove"]
    assert {(it["node"], it["uid"]) for it in changes} == {("a", os.getuid())}
    wait_until(
        lambda: sum("audit.changed" in it and "shop" in it for it in daemon.log.read_text().splitlines()) == 6
    )
    for path in (daemon.log, *(it for it in daemon.directory.iterdir() if it.is_file())):
        assert password.encode() not in path.read_bytes()


def test_password_file_in_utf16_is_refused(user, tmp_path):
    """The error says how to save the file."""
    (tmp_path / "password").write_text("x" * 32, "utf-16")
    assert "save it as UTF-8" in user(f"password app --from-file {tmp_path / 'password'}", 2).err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_password_from_a_file(daemon, user, tmp_path, encoding):
    """A file works as editors save it. Its password belongs to one user, and stays revoked."""
    password, file = encoding.ljust(32, "x"), tmp_path / "password"
    file.write_bytes(f"{password} \r\n".encode(encoding))
    user("add other")
    assert password not in "".join(user(f"password app --from-file {file}"))
    repeated = json.loads(user(f"password app --from-file {file} --json").out)
    assert not repeated["changed"] and login_outcome(daemon, password) == "app"
    assert "identifies the user app" in user(f"password other --from-file {file}", 6).err
    user(f"revoke app {repeated['id']}")
    assert "was revoked" in user(f"password app --from-file {file}", 6).err


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("add default", 2, "reserved"),
        ("add Shop", 2, "lowercase"),
        ("grant app read --keyspace a --keyspace b", 2, "exactly one scope"),
        ("grant app read --keyspace a --prefix b --prefix c", 2, "exactly one scope"),
        ("grant app read --all-keyspaces --prefix a", 2, "needs --keyspace"),
        ("grant app read --keyspace ''", 2, "needs a keyspace"),
        ("grant app read --topics peernode-report", 2, "cannot be granted"),
        ("grant app read --topics 'a/*'", 0, "not a pattern"),
        ("grant app read --keyspace '*'", 0, "use --all-keyspaces"),
        ("ungrant app write --keyspace default --prefix a", 3, "exactly as it was given"),
        ("password app --from-file /dev/null", 2, "0 characters"),
        ("password app --ttl 0s", 2, "longer than 0"),
    ],
)
def test_mistakes_are_explained(user, line, code, text):
    """No mistake silently gives other rights than were meant."""
    assert text in user(line, code).err


def test_failed_logins_are_counted(daemon):
    """The metric names the frontend and the reason."""
    assert login_outcome(daemon, "pnp1wrong") == "not_allowed"
    with daemon.connect() as node:
        port = int(node.members()[0]["tags"]["http"].rpartition(":")[2])
    with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as http:
        http.request("GET", "/metrics")
        assert (
            b'peernode_access_refused_total{frontend="socket",why="wrong_password"}'
            in http.getresponse().read()
        )


def test_ungrant_names_a_wider_grant(user):
    """The operator learns that the user has not lost the access."""
    user("grant app read --keyspace default --prefix b")
    assert "grant: write --keyspace default" in user("ungrant app read --keyspace default --prefix b").err


@pytest.mark.parametrize(
    ("port", "option"), [("--redis", "--redis-password-file"), ("--http", "--http-token-file")]
)
def test_require_user_excludes_shared_secrets(daemons, port, option):
    """A shared password or token would never be accepted, so the node does not start."""
    (file := daemons.home / "secret").write_text("secret")
    refused = daemons("b")
    refused.launch("--require-user", port, "127.0.0.1:0", option, str(file))
    assert refused.wait() == 2
    assert "--require-user" in refused.log.read_text() and option in refused.log.read_text()
