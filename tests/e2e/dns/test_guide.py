"""Runs the examples of the DNS guide with dig, Unbound, nginx and HAProxy."""

import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from threading import Event

import pytest

from peernode.service_keys import Registration

from ...waiting import DEADLINE_S, wait_until
from ..docs.machines import ROOT, Machine, check_sections, examples_in, explained, write_program
from ..redis.servers import free_port, require_program
from .name_server import DOMAIN, NameServer, many, name_server
from .proxies import HAPROXY, NGINX, PAGE, UNBOUND, example, running

SERVE = f"""#!{sys.executable} -S
import http.server, os, socketserver
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % os.getpid())
    def log_message(*_):
        pass
socketserver.TCPServer.allow_reuse_address = True
socketserver.TCPServer.request_queue_size = 512
socketserver.ThreadingTCPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""
"""A backend that responds with its process id."""
STREAK = 45
"""So many requests in a row avoid one of three instances only if it is out of use: (2/3) ** 45 is 1e-8."""


def dig(port: int, name: str, rdtype: str) -> tuple[str, list[str]]:
    """Return the status and the sorted data of the answer."""
    command = [require_program("dig", "bind9-dnsutils"), "-r", "@127.0.0.1", "-p", str(port), "+time=30"]
    command += ["+noall", "+comments", "+answer", f"{name}.{DOMAIN}".lstrip("."), rdtype]
    output = subprocess.check_output(command, text=True, timeout=DEADLINE_S)
    assert "malformed" not in output and "extra bytes" not in output
    records = [it.split(None, 4)[4] for it in output.splitlines() if it and not it.startswith(";")]
    return re.findall(r"status: (\w+)", output)[-1], sorted(records)


def machine_of(server: NameServer, stack: ExitStack) -> Machine:
    (server.daemon.home / "bin").mkdir()
    machine = Machine(server.daemon, server.daemon.home / "work", stack)
    write_program(machine.directory / "serve", SERVE)
    return machine


@pytest.mark.fast
def test_every_example_has_a_test():
    """The page has no further examples. That of systemd-resolved is not run: Debian 13 has only systemd 257."""
    check_sections(PAGE, ("Look up a service", "nginx", "HAProxy", "systemd-resolved", "Unbound"))


@pytest.mark.fast
def test_the_services_guide_registers_in_the_same_way():
    """The only indented example of the guide to services is a command that `test_lookups` runs."""
    [command] = re.findall(r"^    \S.*\n", (ROOT / "docs/guide/services.md").read_text(), re.MULTILINE)
    assert command in (ROOT / PAGE).read_text()


def test_lookups(tmp_path):
    """The commands register an instance, and dig prints what the page shows."""
    require_program("dig", "bind9-dnsutils")
    with (
        name_server(tmp_path, listen="127.0.0.4:0") as server,
        ExitStack() as stack,
        examples_in(PAGE, ["Look up a service"]) as examples,
    ):
        port, machine = str(free_port()), machine_of(server, stack)
        local = {"8600": str(server.port), r"\b8000": port, r"\b10(?=[.-]0)": "127"}
        assert examples.take("peernode run").command == f"peernode run {server.options[0]}"
        machine.start(examples.take("peernode register", local), HOST="127.0.0.1", PORT=port)
        for _ in range(3):
            machine.run_until(examples.take("dig", local))


def test_unbound_and_dig_resolve_every_name(tmp_path):
    """Through Unbound with strict QNAME minimisation, dig gets what it gets from the node, also for 200 instances."""
    with name_server(tmp_path) as server:
        server.register("web", Registration(80), Registration(81, "fd00::7"), Registration(82, "10.0.0.4"))
        server.register("big", *many(200))
        config = example("unbound", server.port) + UNBOUND.format(
            upstream=server.port, port=(port := free_port())
        )
        counts = {("_web._tcp.service", "SRV"): 3, ("", "SOA"): 1, ("", "NS"): 1, ("no.service", "A"): None}
        counts |= {("web.service", "A"): 2, ("web.service", "AAAA"): 1, ("web.service", "SRV"): 3}
        counts |= {
            ("_web._tcp.service", "A"): 2,
            ("a.node", "A"): 1,
            ("a.node", "AAAA"): 0,
            ("service", "A"): 0,
        }
        counts |= {("10-0-0-4.addr", "A"): 1, ("big.service", "A"): 200, ("_big._tcp.service", "SRV"): 200}
        with running(tmp_path, "unbound -d -c", config, port):
            for question, count in counts.items():
                status, records = dig(port, *question)
                assert (status, len(records)) == ("NXDOMAIN" if count is None else "NOERROR", count or 0), (
                    question
                )
                assert (status, records) == dig(server.port, *question)

            assert dig(port, "new.service", "A")[0] == "NXDOMAIN"
            server.register("new", Registration(80))
            wait_until(
                lambda: dig(port, "new.service", "A")[1] == ["127.0.0.1"], what="negative caching to end"
            )


class Load:
    """Sends 30 requests a second to a proxy, without waiting for responses. A result is a backend's pid, or None."""

    def __init__(self, port: int) -> None:
        self._port, self._stop, self._pool = port, Event(), ThreadPoolExecutor(400)
        self.requests: list[tuple[float, Future[int | None]]] = []
        self._pool.submit(self._send)

    def close(self) -> None:
        self._stop.set()
        self._pool.shutdown(cancel_futures=True)

    def results(self, first: int = 0) -> list[int | None]:
        return [it.result() if it.done() else None for _, it in self.requests[first:]]

    def latest_backends(self) -> set[int | None]:
        """Return who answered the latest requests, apart from the two that may be under way."""
        return set(self.results(-STREAK - 2)[:STREAK])

    def _send(self) -> None:
        while not self._stop.wait(1 / 30):
            self.requests.append((time.monotonic(), self._pool.submit(backend_at, "127.0.0.1", self._port)))


def backend_at(host: str, port: int) -> int | None:
    """Return the pid of the backend that responds, or None if the request fails."""
    with closing(HTTPConnection(host, port, DEADLINE_S)) as it, suppress(OSError, HTTPException):
        it.request("GET", "/")
        with it.getresponse() as response:
            return int(response.read()) if response.status == 200 else None
    return None


def test_proxies_follow_the_instances(tmp_path):
    """Without retries, a rolling restart fails no request, and both proxies stop using a hung or a killed instance.

    `-s` shows how long after each fault the last request went to that instance.
    """
    hosts, port = [f"127.0.0.{it}" for it in (11, 12, 13)], free_port()
    with name_server(tmp_path) as server, ExitStack() as stack:
        machine, loads = machine_of(server, stack), {}

        def start(host: str) -> tuple[subprocess.Popen[bytes], int | None]:
            options = f"--service web --address {host} --port {port} --check http://{host}:{port}/healthz"
            process = machine.start(
                f"peernode register {options} --drain 4s -- ./serve", HOST=host, PORT=str(port)
            )
            wait_until(lambda: host in server.records("web.service"), what=f"{host} to pass its check")
            return process, backend_at(host, port)

        def await_only(*used: str) -> None:
            pids = {instances[it][1] for it in used}
            for name, load in loads.items():
                with explained(lambda it=load: f"expected {pids}, and got {it.results(-STREAK)}"):
                    wait_until(
                        lambda it=load: it.latest_backends() == pids, what=f"{name} to use only {used}"
                    )

        instances = {host: start(host) for host in hosts}
        for command, language, head, tail in (
            ("nginx -p . -e nginx.log -c", "nginx", NGINX, "}"),
            ("haproxy -db -f", "haproxy", HAPROXY, ""),
        ):
            text = re.sub(r" :?80\b", f" 127.0.0.1:{(front := free_port())}", example(language, server.port))
            stack.enter_context(
                running(tmp_path, command, head + text.replace(":8000", f":{port}") + tail, front)
            )
            loads[language] = stack.enter_context(closing(Load(front)))
        await_only(*hosts)

        first = {name: len(load.requests) for name, load in loads.items()}
        for host in hosts:
            instances[host][0].terminate()
            instances[host][0].wait(DEADLINE_S)
            instances[host] = start(host)
        await_only(*hosts)
        for name, load in loads.items():
            assert all(it.result() for _, it in load.requests[first[name] :]), f"{name} failed a request"

        stack.callback(os.kill, instances[hosts[0]][1], signal.SIGKILL)
        for at, fault in enumerate((signal.SIGSTOP, signal.SIGKILL)):
            began_s = time.monotonic()
            os.kill(instances[hosts[at]][1], fault)
            await_only(*hosts[at + 1 :])
            for name, load in loads.items():
                lost = [s for s, it in load.requests[:-2] if not (it.done() and it.result())]
                print(
                    f"{name}: the last request was lost {max(lost, default=0) - began_s:.2f} s after {fault.name}"
                )
