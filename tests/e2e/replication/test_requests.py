"""Requests to selected members, and permits, through the command line, HTTP and both Python clients."""

import json
import os
import signal
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path
from select import select

import msgpack
import pytest

import peernode
from peernode.client import Client, NotAllowed, NotFound, PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user, settled_login_outcome
from ..harness.daemons import daemons_in
from ..harness.responders import command_for, replying, request, statuses
from ..http.http_client import HttpClient

PATIENT = f"--timeout={DEADLINE_S:g}s"


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """An HTTP client of the daemon `hub`, and the daemon `shop`. A second shop, `off`, is stopped."""
    with daemons_in(tmp_path_factory.mktemp("fleet")) as daemons:
        web = HttpClient(daemons("hub")).start()
        shop, off = (
            daemons(it).start("--seed", web.daemon.address, "--tag=role=shop") for it in ("shop", "off")
        )
        daemons.await_links()
        off.terminate()
        yield web, shop


@pytest.mark.fast
def test_each_member_gets_lines(fleet):
    """Output is printed as escaped lines, a failure has its error output, and a plain request names who is silent."""
    hub, shop = fleet[0].daemon, fleet[1]
    with (
        replying(shop, "lines", r"printf 'one\n\033[2Jtwo\n'"),
        replying(hub, "lines", "echo no space >&2; exit 3"),
    ):
        staged = request(hub, "lines", "--to=shop", "--to=hub", "--to=off", "--batch=1", PATIENT)
        plain = request(hub, "lines", "--json", PATIENT)
    assert (staged.returncode, staged.stdout.splitlines()) == (
        8,
        [
            "shop  one",
            r"shop  \x1b[2Jtwo",
            "hub  failed: exit 3",
            "hub  no space",
            "off  not delivered: an earlier batch did not succeed",
        ],
    )
    assert (plain.returncode, plain.stderr) == (0, "no reply from: off\n")
    assert {"origin": "hub", "error": "exit 3"} in json.loads(plain.stdout)


def test_stopped_member_owes_an_answer(fleet):
    """A tag selects a stopped member too."""
    done = request(fleet[0].daemon, "nobody", "--tag=role=shop", "--timeout=2s", "--json")
    assert (done.returncode, list(statuses(done)), statuses(done)["off"]) == (
        8,
        ["off", "shop"],
        "not_delivered",
    )


def test_line_does_not_wait_for_other_members(fleet):
    """A member's line is printed while another member of its batch is away, so an interrupt does not lose it."""
    command = command_for(fleet[0].daemon, "request", "early", "--tag=role=shop", "--timeout=1h")
    with (
        replying(fleet[1], "early", "echo done"),
        subprocess.Popen(command, stdout=subprocess.PIPE) as requester,
    ):
        try:
            wait_until(lambda: select([requester.stdout], [], [], 0)[0], what="a line")
            assert requester.stdout.readline() == b"shop  done\n"
        finally:
            requester.kill()


@pytest.mark.parametrize("service", ["cat {fifo}", "yes '' | head -c 9; cat {fifo}", "cat {fifo} >/dev/null"])
def test_command_may_leave_a_process_behind(fleet, tmp_path, service):
    """A command that starts a service is answered when it exits, although the service has inherited its output."""
    os.mkfifo(fifo := tmp_path / "fifo")
    with replying(fleet[1], "start", f"echo started; ({service.format(fifo=fifo)}) &"):
        try:
            done = request(fleet[0].daemon, "start", "--to=shop", PATIENT)
        finally:
            fifo.write_text("")
    assert (done.returncode, done.stdout.split()[:2]) == (0, ["shop", "started"])


def test_tag_takes_one_value(fleet):
    """Two values of a tag are refused, instead of one being dropped with its members."""
    done = request(fleet[0].daemon, "nobody", "--tag=role=hub", "--tag=role=shop")
    assert (done.returncode, done.stdout) == (2, "")


@pytest.mark.parametrize(
    "selection", [{"to": ["shop", "typo"]}, {"to": []}, {"tags": {"role": "none"}}, {"tags": {}}, {}]
)
def test_empty_selection_is_an_error(fleet, selection):
    """A selection with an unknown name, or without members, sends nothing."""
    with fleet[1].connect() as node, pytest.raises(PeernodeError) as refused:
        node.request_members("nobody", **selection)
    assert refused.value.code in ("not_found", "invalid")


@contextmanager
def socket_request(web, params, *, half_close=False):
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(web.daemon.directory / "sock"))
        client.sendall(msgpack.packb([0, 1, "event.request", [params]]))
        if half_close:
            client.shutdown(socket.SHUT_WR)
        yield client


@contextmanager
def http_request(web, params, *, half_close=False):
    body = json.dumps(params).encode()
    with socket.create_connection(("127.0.0.1", web.port)) as client:
        head = (
            f"POST /v1/rpc/event.request HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n"
        )
        client.sendall(head.encode() + body)
        if half_close:
            client.shutdown(socket.SHUT_WR)
        yield client
        ports = f":{web.port:04X} 0100007F:{client.getsockname()[1]:04X} "
        inodes = [row.split()[9] for row in Path("/proc/net/tcp").read_text().splitlines() if ports in row]
    descriptors = Path(f"/proc/{web.daemon.pid}/fd")
    wait_until(
        lambda: (
            not any(
                os.path.realpath(it).endswith(f"[{inode}]")
                for it in descriptors.iterdir()
                for inode in inodes
            )
        ),
        what="the daemon to close its end",
    )


@pytest.mark.parametrize("selection", [{}, {"to": ["shop"]}])
def test_http_client_may_close_its_sending_side(fleet, selection):
    """A client that only waits for the response, as `nc -N` does, gets the output of a slow command."""
    params = {"topic": "slow", "timeout_ms": 600_000, **selection}
    with (
        replying(fleet[1], "slow", "sleep 0.3; echo done"),
        http_request(fleet[0], params, half_close=True) as client,
        client.makefile("rb") as stream,
    ):
        response = stream.read()
    assert response.startswith(b"HTTP/1.1 200 OK\r\n")
    assert b'"data":"done"' in response


@pytest.mark.parametrize("selection", [{}, {"to": ["hub"]}])
@pytest.mark.parametrize(
    "sending", [socket_request, http_request, lambda *it: socket_request(*it, half_close=True)]
)
def test_request_ends_with_its_client(fleet, tmp_path, sending, selection):
    """A paused responder does not start a request whose client has disconnected meanwhile."""
    web, ran, topic = fleet[0], tmp_path / "ran", tmp_path.name
    with replying(web.daemon, topic, f"cat >>{ran}") as responder:
        responder.send_signal(signal.SIGSTOP)
        with sending(web, {"topic": topic, "data": "late", "timeout_ms": 600_000, **selection}):
            wait_until(lambda: topic in web.daemon.log.read_text(), what="the audit line")
        with web.daemon.connect() as node:
            node.info()
            responder.send_signal(signal.SIGCONT)
            assert [result.status for result in node.request_members(topic, "next", to="hub")] == ["ok"]
    assert ran.read_text() == "next"


@pytest.mark.anyio
async def test_async_client(fleet):
    """An async handler answers a selected request of an async client."""
    async with peernode.connect(fleet[1].directory / "sock", timeout_s=DEADLINE_S) as node:
        node.reply("greet", lambda event: b"hello " + event.data)
        (result,) = await node.request_members("greet", "Ada", to="shop")
    assert (result.member, result.status, result.data) == ("shop", "ok", b"hello Ada")


def test_grants_cover_permits_and_answers(fleet):
    """A user can neither send nor answer a request on another topic, and the audit log names the sender."""
    hub = fleet[0].daemon
    with hub.connect() as owner, owner.subscribe("secret", answers=True) as requests:
        password = add_user(owner, "operator", "write --topics fleet.")
        wait_until(lambda: settled_login_outcome(hub, password) == "operator")
        with (
            Client(hub.directory / "sock", password=password, timeout_s=DEADLINE_S) as user,
            socket_request(fleet[0], {"topic": "secret", "to": ["hub"], "timeout_ms": 600_000}),
        ):
            event = requests.hear(DEADLINE_S)
            for method, params in (
                ("event.permit", {"request": event.request, "attempt": 1}),
                ("event.answer", {"request": event.request}),
                ("event.request", {"topic": "secret", "all": True}),
            ):
                with pytest.raises(NotAllowed):
                    user.call(method, **params)
            requests.reply(event, "once")
            with pytest.raises(NotFound):
                requests.reply(event, "twice")
            assert user.request_members("fleet.disk", to="hub")[0].status == "no_responder"
    wait_until(
        lambda: [it for it in hub.log.read_text().splitlines() if "fleet.disk" in it and "operator" in it]
    )


def test_skip_away_goes_past_an_absent_member(fleet):
    """The stopped member is named without a wait, the next batch runs, and the exit code is still 8."""
    with replying(fleet[1], "past", "echo done"):
        done = request(fleet[0].daemon, "past", "--tag=role=shop", "--batch=1", "--skip-away", "--timeout=1h")
    lines = ["off  not delivered: skipped, because it is away", "shop  done"]
    assert (done.returncode, done.stdout.splitlines()) == (8, lines)


def test_hung_command_is_killed_and_the_next_one_runs(fleet, tmp_path):
    """The scripts come from a file and from standard input, which is reported as ignored without `--file -`."""
    hub, script = fleet[0].daemon, tmp_path / "script"
    script.write_text("tail -f /dev/null")
    with replying(fleet[1], "hang", 'eval "$(cat)"', "--kill-after=2s"):
        hung = request(hub, "hang", "--to=shop", f"--file={script}", PATIENT)
        script.write_text("echo next")
        with script.open() as stdin:
            ignored = request(hub, "hang", "--to=shop", PATIENT, stdin=stdin)
            sent = request(hub, "hang", "--to=shop", "--file=-", PATIENT, stdin=stdin)
    assert (hung.returncode, hung.stdout) == (8, "shop  failed: killed after 2 s (--kill-after)\n")
    assert "standard input is ignored; to send it, use: --file -" in ignored.stderr
    assert (sent.returncode, sent.stdout, sent.stderr) == (0, "shop  next\n", "")


@pytest.mark.parametrize("is_open", [False, True])
def test_stalled_daemon_starts_no_request_of_a_client_that_has_left(fleet, tmp_path, is_open):
    """An HTTP client gives up during a stall, which begins before its request or while that awaits the responder."""
    web, ran, topic = fleet[0], tmp_path / "ran", tmp_path.name
    body = json.dumps({"topic": topic, "data": "late", "timeout_ms": 600_000, "to": ["hub"]})
    head = f"POST /v1/rpc/event.request HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n"
    with replying(web.daemon, topic, f"cat >>{ran}") as responder:
        with socket.create_connection(("127.0.0.1", web.port), timeout=3 if is_open else 0.2) as client:
            (responder if is_open else web.daemon.process).send_signal(signal.SIGSTOP)
            client.sendall((head + body).encode())
            if is_open:
                wait_until(lambda: topic in web.daemon.log.read_text(), what="the audit line")
                web.daemon.process.send_signal(signal.SIGSTOP)
                responder.send_signal(signal.SIGCONT)
            with pytest.raises(TimeoutError):
                client.recv(1)
        web.daemon.process.send_signal(signal.SIGCONT)
        assert request(web.daemon, topic, "next", "--to=hub", PATIENT).returncode == 0
    assert ran.read_text() == "next"
