"""A Django site on three nodes, of which the last receives everything 30 ms late."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import cut, daemons_in, environment

SHOP = [sys.executable, "-P", "-m", "shop"]


def variables(member, **more):
    path = {"PYTHONPATH": str(Path(__file__).parent)}
    return environment(member.home) | {"PEERNODE_NODE": member.name} | path | more


@contextmanager
def serving(member, **more):
    with (
        (member.home / "site.log").open("a") as log,
        subprocess.Popen(
            [*SHOP, "serve"], env=variables(member, **more), stdout=subprocess.PIPE, stderr=log
        ) as server,
    ):
        try:
            yield int(server.stdout.readline())
        finally:
            server.kill()


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("django")) as daemons, ExitStack() as servers:
        a, b, c = daemons.start("abc", may_be_cut=True)
        c.faults.write_text(json.dumps({"late_ms": {a.address: 30, b.address: 30}}))
        with c.connect() as node:
            node.call("faults.reload")
        for member in daemons.all:
            member.port = servers.enter_context(serving(member))
        yield a, b, c


class Visitor:
    """A browser, which keeps and deletes cookies."""

    def __init__(self):
        self.cookies = {}

    def get(self, member, path):
        """Return the body, or the status of a failure."""
        with closing(
            HTTPConnection("127.0.0.1", getattr(member, "port", member), timeout=DEADLINE_S)
        ) as connection:
            cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
            connection.request("GET", path, headers={"Cookie": cookies, "Host": "shop"})
            response = connection.getresponse()
            for header in response.headers.get_all("Set-Cookie", ()):
                self.cookies |= {name: morsel.coded_value for name, morsel in SimpleCookie(header).items()}
            self.cookies = {name: value for name, value in self.cookies.items() if value != '""'}
            return response.read() if response.status == 200 else response.status


def test_a_login_is_there_on_the_next_machine(members):
    """A logout deletes the cookie, and a malformed token is ignored."""
    a, _, late = members
    for _ in range(5):
        visitor = Visitor()
        assert visitor.get(a, "/login/ada") == visitor.get(late, "/user") == b"ada"
    visitor.cookies["peernode_token"] = "malformed"
    assert visitor.get(a, "/user") == b"ada"
    visitor.get(a, "/logout")
    assert "sessionid" not in visitor.cookies


def test_large_values(members):
    """A page is compressed, or else a miss. A session that is too large is an error."""
    get = lambda path: Visitor().get(members[0], path)  # noqa: E731
    assert len({get("/page/1000000") for _ in range(2)}) == 1
    assert [len(page) for page in {get("/page/300000?random") for _ in range(2)}] == [300_008] * 2
    assert get("/login/ada?cart=300000") == 500


def test_add_and_incr_are_decided_once(members):
    """Concurrent visitors of all machines get different numbers, although the counter is new."""
    with ThreadPoolExecutor(9) as threads:
        for name in "xyz":
            counts = threads.map(
                lambda member, name=name: Visitor().get(member, f"/count/{name}"), members * 3
            )
            assert sorted(counts) == [b"%d" % number for number in range(1, 10)]


def test_a_task_runs_on_another_machine(members):
    """It is a coroutine whose first try fails."""
    assert len(Visitor().get(members[0], "/enqueue/report")) == 16
    words = [*SHOP, "peernode_worker", "--until-empty"]
    with members[1].connect() as node:
        wait_until(lambda: node.queue("default").counts()["waiting"])
    worker = subprocess.run(words, env=variables(members[1]), capture_output=True, text=True, check=True)
    assert worker.stdout == "report 2\n"


def test_no_outage_logs_a_visitor_out(members):
    """A request fails while the daemon is down, or while the session is only on a machine that is cut off.

    A session that has ended stays so, although that machine writes it again.
    """
    a, b, c = members
    visitor, other, leaving, stolen = (Visitor() for _ in range(4))
    assert visitor.get(b, "/login/ada") == b"ada"
    b.terminate()
    assert visitor.get(b, "/user") == 503
    b.start(listen=b.address)
    assert visitor.get(b, "/user") == b"ada"
    assert leaving.get(a, "/login/eve") == leaving.get(b, "/user") == b"eve"
    stolen.cookies = leaving.cookies.copy()
    cut(b, a, c)
    for member in (a, c):
        cut(member, b)
    assert other.get(b, "/login/bob") == other.get(b, "/user") == b"bob"
    del other.cookies["peernode_token"]  # it has expired
    assert other.get(a, "/visit") == 503
    leaving.get(a, "/logout")
    assert stolen.get(b, "/visit") == b"eve"
    for member in members:
        cut(member)
    wait_until(lambda: other.get(a, "/user") == b"bob")
    wait_until(lambda: stolen.get(b, "/user") == stolen.get(a, "/user") == b"anonymous")


@pytest.mark.parametrize("has_earlier_token", [False, True])
def test_a_daemon_that_dies_during_a_login_logs_no_visitor_out(members, has_earlier_token):
    """It has stored the session, and has neither replicated it nor given a token that covers it."""
    a, b, c = members
    visitor = Visitor()
    if has_earlier_token:
        assert visitor.get(a, "/visit") == visitor.get(b, "/user") == b"anonymous"
    cut(b, a, c)
    for member in (a, c):
        cut(member, b)
    assert visitor.get(b, f"/login/ada?kill={b.pid}") == b"ada"
    b.kill()
    try:
        assert visitor.get(a, "/user") == 503
    finally:
        b.start(listen=b.address)
        for member in members:
            cut(member)
    wait_until(lambda: visitor.get(a, "/user") == b"ada")


def test_a_token_of_another_cluster_locks_no_visitor_out(members, daemons):
    """All members confirm that the session does not exist."""
    visitor = Visitor()
    with daemons("other").start().connect() as node:
        node.put("key", "value")
        visitor.cookies = {"sessionid": "x" * 32, "peernode_session_token": f'"{node.token()}"'}
    wait_until(lambda: visitor.get(members[0], "/user") == b"anonymous")
