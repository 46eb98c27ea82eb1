"""A client whose password was revoked or saved wrongly is told the real cause."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from peernode import PeernodeError
from peernode.client import Client, NotAllowed

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import daemons_in, environment
from ..http.http_client import HttpClient
from .users import add_user

GRANTS = ("admin --all-keyspaces", "read --status")


@pytest.fixture(scope="module")
def web(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpClient]:
    with daemons_in(tmp_path_factory.mktemp("refusals")) as daemons:
        yield HttpClient(daemons("a")).start()


@pytest.fixture
def owner(web: HttpClient) -> Iterator[Client]:
    with web.daemon.connect() as client:
        yield client


@contextmanager
def running(web: HttpClient, directory: Path, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command that logs in with the file `password` in `directory`, and writes its output to `log`."""
    env = environment(web.daemon.home) | {"PEERNODE_PASSWORD_FILE": str(directory / "password")}
    line = [sys.executable, "-P", "-m", "peernode", words[0], "--timeout", "30s", *words[1:]]
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(line, env=env, stdin=subprocess.PIPE, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def await_output(directory: Path, text: str) -> None:
    wait_until(lambda: text in (directory / "log").read_text())


def test_register_reports_a_refusal_and_recovers(web: HttpClient, owner: Client, tmp_path: Path) -> None:
    """A service does not vanish silently when its login ends, and returns with a new password."""
    (tmp_path / "password").write_text(add_user(owner, "service", *GRANTS))
    with running(web, tmp_path, "register", "service", "--", "sh", "-c", "echo started; cat"):
        await_output(tmp_path, "started")
        owner.call("user.remove", name="service")
        await_output(tmp_path, "was revoked")
        (tmp_path / "next").write_text(add_user(owner, "service", *GRANTS))
        (tmp_path / "next").replace(tmp_path / "password")  # the command must never read an empty file
        await_output(tmp_path, "registered the key again")
        assert owner.get("service") is not None


@pytest.mark.long
def test_lock_names_the_refusal(web: HttpClient, owner: Client, tmp_path: Path) -> None:
    """A lock that is lost with its login is not blamed on the network."""
    (tmp_path / "password").write_text(add_user(owner, "job", *GRANTS))
    with running(
        web, tmp_path, "lock", "job", "--ttl", "12s", "--", "sh", "-c", "echo started; cat"
    ) as process:
        await_output(tmp_path, "started")
        owner.call("user.remove", name="job")
        assert process.wait(DEADLINE_S) == 6
    assert "was revoked" in (tmp_path / "log").read_text()


def test_files_exits_with_not_allowed(web: HttpClient, owner: Client, tmp_path: Path) -> None:
    """The exit code is 7 even if the watch is the first connection to be refused."""
    (tmp_path / "password").write_text(add_user(owner, "mirror", *GRANTS))
    with running(web, tmp_path, "files", str(tmp_path / "mirrored")) as process:
        wait_until(lambda: list(owner.scan("files/", keyspace="bridges")))
        owner.call("user.remove", name="mirror")
        assert process.wait(DEADLINE_S) == 7


def test_encoding_of_password_file(
    web: HttpClient, owner: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients read a file with a byte order mark, and say how to save one that is in UTF-16."""
    password = add_user(owner, "windows") + "\r\n"
    monkeypatch.setenv("PEERNODE_PASSWORD_FILE", str(tmp_path / "password"))
    (tmp_path / "password").write_text(password, "utf-16")
    with pytest.raises(PeernodeError) as refused, web.daemon.connect() as client:
        client.call("auth.whoami")
    assert "save it as UTF-8" in refused.value.hint
    (tmp_path / "password").write_text(password, "utf-8-sig")
    with web.daemon.connect() as client:
        assert client.call("auth.whoami")["user"] == "windows"


@pytest.mark.parametrize("template", ['"{}"', "app:{}", "PASSWORD={}", "{};", "Bearer {}"])
def test_text_around_a_password(web: HttpClient, owner: Client, template: str) -> None:
    """The refusal names the mistake, and an open port does not give the client the rights of `default`."""
    pasted = template.format(add_user(owner, "app"))
    assert web.get("/v1/kv", authorization=f"Bearer {pasted}").status == 401
    with pytest.raises(NotAllowed, match="extra text"):
        owner.call("auth.login", password=pasted)


def test_invalid_header_is_not_echoed(web: HttpClient, owner: Client) -> None:
    """`$(cat FILE)` keeps the CR of a Windows file. The error, which scripts log, does not contain the password."""
    password = add_user(owner, "app")
    with socket.create_connection(("127.0.0.1", web.port), DEADLINE_S) as sock, sock.makefile("rb") as file:
        sock.sendall(
            f"GET / HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {password}\r\r\n\r\n".encode()
        )
        response = file.read().decode()
    assert password[:12] not in response and "carriage return" in response
