"""Runs the configurations of the DNS guide while the node is stopped, and with no instance left.

Each program's default timers are replaced by ones with which a missing setting shows within seconds, or lasts for an
hour. The guide's own settings come later in the file, and are used unchanged.
"""

import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import dns.exception
import dns.query
import pytest

from peernode.service_keys import Registration

from ...waiting import DEADLINE_S, wait_until
from ..redis.servers import free_port
from .name_server import NameServer, name_server, outcome, query
from .proxies import HAPROXY, NGINX, UNBOUND, example, nginx_has_resolve, running

pytestmark = pytest.mark.long

OUTAGE_S = 12
"""Longer than the scaled timers need to give up on the node."""
HAPROXY_TIMERS = "    hold timeout 1s\n    hold other 1h\n    hold nx 1h\n"
UNBOUND_TIMERS = "server:\n    infra-cache-max-rtt: 2000\n"


class Backend(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def backend_port() -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Backend) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def results_of_outage(server: NameServer, request: Callable[[], object]) -> list[object]:
    """Stop the node, make requests for `OUTAGE_S`, start the node again, and return their results."""
    server.close()
    server.daemon.terminate()
    results, until_s = [], time.monotonic() + OUTAGE_S
    wait_until(lambda: results.append(request()) or time.monotonic() > until_s, OUTAGE_S + DEADLINE_S)
    server.client = server.daemon.start(*server.options).connect()
    return results


@pytest.mark.parametrize("proxy", ["nginx", "haproxy"])
def test_a_proxy_outlasts_the_node_and_drops_the_last_instance(tmp_path, backend_port, proxy):
    """A stopped node fails no request, except in an old nginx. An instance that fails or ends gets none."""
    front, passing = free_port(), Registration(backend_port, "127.0.0.1")

    def status() -> int:
        with closing(HTTPConnection("127.0.0.1", front, DEADLINE_S)) as connection:
            connection.request("GET", "/")
            with connection.getresponse() as response:
                return response.status

    def offer() -> None:
        server.register("web", passing)
        wait_until(lambda: status() == 200, what="the instance to be used")

    with name_server(tmp_path) as server:
        text = re.sub(r" :?80\b", f" 127.0.0.1:{front}", example(proxy, server.port))
        text = text.replace(":8000", f":{backend_port}")
        if proxy == "nginx":
            command, config = "nginx -p . -e nginx.log -c", NGINX + "resolver_timeout 1h;\n" + text + "}"
        else:
            command, config = "haproxy -db -f", HAPROXY + text.replace("\n", "\n" + HAPROXY_TIMERS, 1)
        with running(tmp_path, command, config, front):
            offer()
            statuses = results_of_outage(server, status)
            if proxy == "nginx" and not nginx_has_resolve():
                assert statuses[-1] == 502
            else:
                assert set(statuses) == {200}
            wait_until(
                lambda: status() != 200, what="the instance to be dropped, which has ended with its node"
            )
            offer()
            server.register("web", passing._replace(state="failing"))
            wait_until(lambda: status() != 200, what="the failing instance to be dropped")
            offer()


def test_unbound_returns_to_the_node(tmp_path):
    """Unbound resolves names again soon after an outage, and has no address when no instance passes."""
    port = free_port()

    def addresses() -> list[str] | str | None:
        with suppress(dns.exception.Timeout):
            return outcome(dns.query.udp(query("web.service"), "127.0.0.1", 1, port))
        return None

    def await_addresses(expected: list[str] | str) -> None:
        wait_until(lambda: addresses() == expected, what=f"the answer {expected}")

    with name_server(tmp_path) as server:
        config = (
            UNBOUND_TIMERS + example("unbound", server.port) + UNBOUND.format(upstream=server.port, port=port)
        )
        with running(tmp_path, "unbound -d -c", config, port):
            server.register("web", Registration(80))
            await_addresses(["127.0.0.1"])
            assert results_of_outage(server, addresses)[-1] in (None, "SERVFAIL")
            await_addresses("NXDOMAIN")
            server.register("web", Registration(80))
            await_addresses(["127.0.0.1"])
            server.register("web", Registration(80, state="failing"))
            await_addresses([])
