"""A probe passes only if the service itself has sent a whole response."""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

import pytest

from peernode import HealthCheck
from peernode.child_command import ProcessTree
from peernode.cli import service_checks
from peernode.resilience.health_probes import BODY_BYTES_MAX

from ...waiting import DEADLINE_S, wait_until
from ..net.certificates import ROOT, install

OK = b"HTTP/1.1 200 OK\r\n"
EMPTY = OK + b"Content-Length: 0\r\n\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n"


@contextmanager
def serving(
    response: bytes, *, closes: bool = False, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1"
) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the port of a server, and the requests of the clients that have read its response to the end."""
    requests: list[bytes] = []

    def respond(sock: socket.socket) -> None:
        with suppress(OSError), tls.wrap_socket(sock, server_side=True) if tls else sock as client:
            request = client.recv(4096)
            client.sendall(response)
            if not closes:
                client.recv(1)  # raises if the client has closed with unread data
            requests.append(request)

    def accept() -> None:
        with suppress(OSError):
            while True:
                respond(listener.accept()[0])

    with socket.create_server((host, 0)) as listener:
        (thread := threading.Thread(target=accept)).start()
        try:
            yield listener.getsockname()[1], requests
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def lenient_context() -> ssl.SSLContext:
    """Return the default context, without Python 3.13's demand for extensions that these certificates lack."""
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def failure_of(check: HealthCheck) -> str:
    check()
    return check.failure


@pytest.mark.parametrize(
    "response", [OK + b"\r\n", OK + b"Content-Length: 2\r\n\r\no", CHUNKED], ids=["open", "short", "chunked"]
)
def test_a_server_that_hangs_after_its_status_is_down(response: bytes) -> None:
    """The body must end, in whichever way the response marks its end."""
    with serving(response) as (port, _):
        assert "no complete response" in failure_of(HealthCheck(f"http://127.0.0.1:{port}", timeout_s=0.2))


def test_a_body_may_end_with_the_connection() -> None:
    """A response without a length is complete when the server closes, even if it has no body."""
    with serving(OK + b"\r\n", closes=True) as (port, _):
        assert failure_of(HealthCheck(f"http://127.0.0.1:{port}", timeout_s=DEADLINE_S)) == ""


@pytest.mark.parametrize(
    "response",
    [OK[:-3], OK, OK + b"Content-Le", OK + b"Content-Length: 2\r\n\r\no", CHUNKED],
    ids=["in the status", "after the status", "in a header", "short", "chunked"],
)
def test_a_server_that_dies_in_its_response_is_down(response: bytes) -> None:
    """Headers that do not end, and a body that is shorter than announced, are failures."""
    with serving(response, closes=True) as (port, _):
        check = HealthCheck(f"http://127.0.0.1:{port}", timeout_s=DEADLINE_S)
        assert failure_of(check) == "no valid HTTP response"


@pytest.mark.parametrize(
    "response",
    [
        OK + b"Content-Length: 200000\r\n\r\n" + bytes(200_000),
        CHUNKED + b"0\r\n\r\n",
        b"HTTP/1.1 204 No Content\r\n\r\n",
        OK + b"\r\n" + bytes(BODY_BYTES_MAX),
    ],
    ids=["long", "chunked", "no content", "endless"],
)
def test_a_healthy_server_gets_no_reset(response: bytes) -> None:
    """A probe reads the body up to its limit, and does not wait for the server to close the connection."""
    with serving(response) as (port, requests):
        assert failure_of(HealthCheck(f"http://127.0.0.1:{port}", timeout_s=DEADLINE_S)) == ""
        wait_until(lambda: requests)


def test_a_certificate_is_checked_against_the_given_host(tmp_path, monkeypatch) -> None:
    """The authorities are loaded once, and again only after they have rejected the certificate."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*install(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(authorities := tmp_path / "ca.pem"))
    monkeypatch.setattr(ssl, "_create_default_https_context", lenient_context)
    with serving(EMPTY, tls=tls, host="127.0.0.2") as (port, requests):
        checking = partial(HealthCheck, f"https://127.0.0.2:{port}", timeout_s=DEADLINE_S)
        check = checking(host="db.test")
        assert "verify failed" in failure_of(check)
        authorities.write_bytes(ROOT.pem)
        assert "mismatch" in failure_of(checking()) and "mismatch" in failure_of(checking(host="other.test"))
        assert failure_of(check) == ""
        authorities.unlink()
        assert failure_of(check) == ""
        assert b"Host: db.test:%d\r\n" % port in wait_until(lambda: requests)[0]


def test_a_rejected_certificate_does_not_reload_the_authorities_each_time(tmp_path, monkeypatch) -> None:
    """A check that keeps failing loads them again once, and then only after an interval."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*install(tmp_path))
    (authorities := tmp_path / "ca.pem").write_bytes(ROOT.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(authorities))
    monkeypatch.setattr(ssl, "_create_default_https_context", lenient_context)
    monkeypatch.setattr("peernode.resilience.health_probes.AUTHORITIES_KEPT_S", 3600)
    with serving(EMPTY, tls=tls, host="127.0.0.2") as (port, _):
        check = HealthCheck(f"https://127.0.0.2:{port}", timeout_s=DEADLINE_S)
        assert "mismatch" in failure_of(check) and "mismatch" in failure_of(check)
        authorities.unlink()
        assert "mismatch" in failure_of(check)


def test_a_connection_to_itself_is_no_service(monkeypatch) -> None:
    """If the kernel picks the checked port as the source port, the probe fails, and leaves the port free."""
    with socket.create_server(("127.0.0.3", 0)) as unused:
        address = unused.getsockname()
    monkeypatch.setattr(
        socket, "create_connection", partial(socket.create_connection, source_address=address)
    )
    assert failure_of(HealthCheck(f"tcp://127.0.0.3:{address[1]}")) == "Connection refused"
    with socket.socket() as service:
        service.bind(address)


def test_the_output_of_a_command_is_read_as_it_arrives(monkeypatch) -> None:
    """A check that prints 5 MB does not wait for a polling interval after each pipeful."""
    monkeypatch.setattr(service_checks, "POLL_S", DEADLINE_S)
    command = "head -c 5000000 /dev/zero; echo; echo broken; exit 1"
    with closing(service_checks.CommandProbe(command, ProcessTree())) as probe:
        assert probe(DEADLINE_S) == "exit code 1: broken"
