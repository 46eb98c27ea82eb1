"""Moves the bookshop from a real Redis and etcd by the guide's steps, and then takes it through outages."""

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from itertools import count, cycle
from threading import Event

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import environment
from ..redis.servers import free_port, real_redis, require_program
from .examples import MOVING_IN, ROOT, Step, blocks_of, run_blocks, run_step, shell_in

MACHINES = ("n1", "n2", "n3")
ORDERS_MAX = 10
ON_REDIS = """
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["REDIS_URL"]}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
"""
ON_ETCD = """
import json, subprocess

flags = {"flags/sale": json.loads(subprocess.check_output(["etcdctl", "get", "flags/sale", "--print-value-only"]))}
"""


@contextmanager
def running(directory, variables, *command):
    with (
        (directory / "programs.log").open("a") as log,
        subprocess.Popen(command, cwd=directory, env=variables, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def real_etcd(directory, variables):
    """Run one member of etcd at `ETCDCTL_ENDPOINTS`."""
    clients, peers = variables["ETCDCTL_ENDPOINTS"], f"http://127.0.0.1:{free_port()}"
    options = {
        **dict.fromkeys(("listen-client-urls", "advertise-client-urls"), clients),
        **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), peers),
        "initial-cluster": f"default={peers}",
    }
    with running(
        directory,
        variables,
        require_program("etcd", "etcd-server"),
        *(f"--{k}={v}" for k, v in options.items()),
    ):
        probe = [require_program("etcdctl", "etcd-client"), "endpoint", "health"]
        wait_until(
            lambda: subprocess.run(probe, env=variables, capture_output=True, check=False).returncode == 0
        )
        yield


class Site:
    """A copy of the recipe, with a web server for each machine."""

    def __init__(self, directory, variables):
        self.directory, self.outbox = directory, directory / "outbox"
        self.outbox.mkdir()
        for file in (ROOT / "docs/recipes/bookshop").glob("*.py"):
            shutil.copy(file, directory)
        self.variables = variables | {
            "DJANGO_SETTINGS_MODULE": "settings",
            "SECRET_KEY": "test",
            "OUTBOX": str(self.outbox),
        }
        self.ports = {machine: free_port() for machine in MACHINES}
        self.visitors, self._numbers = [], count()

    def configure(self, stores):
        """Replace the last block of the settings."""
        settings = self.directory / "settings.py"
        settings.write_text(settings.read_text().partition("\nCACHES = ")[0] + stores)

    @contextmanager
    def on(self, machine, *, has_worker):
        """Run a machine's programs, and yield their processes."""
        serve = [
            "-m",
            "gunicorn",
            "django.core.wsgi:get_wsgi_application()",
            "--no-control-socket",
            "--threads",
            "4",
        ]
        commands = [[*serve, "--bind", f"127.0.0.1:{self.ports[machine]}"], ["manage.py", "peernode_worker"]]
        variables = self.variables | {"PEERNODE_NODE": machine, "PYTHONDONTWRITEBYTECODE": "1"}
        with ExitStack() as stack:
            processes = [
                stack.enter_context(running(self.directory, variables, sys.executable, *command))
                for command in commands[: 1 + has_worker]
            ]
            wait_until(lambda: Visitor(self, "").send(machine, "/")[0] == 200, what=f"the site on {machine}")
            yield processes

    def log_in(self, machine):
        """Return a new visitor, or None if the machine has failed."""
        visitor = Visitor(self, f"user{next(self._numbers)}")
        if visitor.send(machine, f"/login/{visitor.name}", "POST")[0] != 200:
            return None
        self.visitors.append(visitor)
        return visitor

    @contextmanager
    def under_load(self):
        """Let visitors log in, and order beyond their limit on all machines in turn."""
        done = Event()

        def visit(machines):
            while not done.is_set():
                if visitor := self.log_in(next(machines)):
                    for _ in range(ORDERS_MAX + 3):
                        if not done.is_set():
                            visitor.order(next(machines))
                    self.visitors[0].order(next(machines))

        with ThreadPoolExecutor() as threads:
            loops = [threads.submit(visit, cycle(MACHINES[at:] + MACHINES[:at])) for at in range(3)]
            try:
                yield
            finally:
                done.set()
        for loop in loops:
            loop.result()

    def await_orders(self):
        before = sum(len(visitor.orders) for visitor in self.visitors)
        wait_until(lambda: sum(len(visitor.orders) for visitor in self.visitors) > before + 2, what="orders")


class Visitor:
    """A browser, with the numbers of its accepted orders."""

    def __init__(self, site, name):
        self.site, self.name = site, name
        self.cookies, self.orders, self.failures = SimpleCookie(), [], 0

    def send(self, machine, path, method="GET"):
        """Return the status and the decoded body. A server that is down counts as a failure of the site."""
        cookies = "; ".join(f"{name}={cookie.coded_value}" for name, cookie in list(self.cookies.items()))
        with closing(HTTPConnection("127.0.0.1", self.site.ports[machine], timeout=DEADLINE_S)) as connection:
            try:
                connection.request(method, path, headers={"Cookie": cookies, "Host": "127.0.0.1"})
                response = connection.getresponse()
            except ConnectionError:
                return 502, None
            for header in response.headers.get_all("Set-Cookie", ()):
                self.cookies.load(header)
            return response.status, json.load(response) if response.status == 200 else None

    def order(self, machine):
        status, body = self.send(machine, "/order", "POST")
        assert status in (200, 429) or status >= 500, f"{self.name} is logged out on {machine}"
        self.failures += status >= 500
        if status == 200:
            self.orders.append(body["number"])
        return status


@pytest.mark.timeout(400)
def test_site_moves_in_and_outlives_outages(tmp_path):
    """Sessions, pages, limits and flags move. No outage logs a visitor out, loses a task or exceeds a limit."""
    with shell_in(tmp_path) as shell, ExitStack() as after:

        def run(command, *shown):
            run_step(Step(f"{command}; echo exit $?", ["...", *shown, "exit 0"]), shell, {})

        after.callback(shell.run, "peernode cluster down --purge")
        run("peernode cluster up -n 3; export PEERNODE_NODE=n1")
        with ExitStack() as old_stores:
            redis_url = f"redis://127.0.0.1:{old_stores.enter_context(real_redis(tmp_path))}/0"
            addresses = {"REDIS_URL": redis_url, "ETCDCTL_ENDPOINTS": f"http://127.0.0.1:{free_port()}"}
            site = Site(tmp_path, environment(tmp_path) | addresses)
            old_stores.enter_context(real_etcd(tmp_path, site.variables))
            run("export " + " ".join(map("=".join, addresses.items())))
            run("etcdctl put flags/sale true")
            run("etcdctl put leader n1 --lease $(etcdctl lease grant 600 | cut -d' ' -f2)")
            site.configure(ON_REDIS)
            (tmp_path / "flags.py").write_text(ON_ETCD)
            with site.on("n1", has_worker=False):
                regulars = [site.log_in("n1") for _ in range(20)]
                assert [regulars[1].order("n1") for _ in range(ORDERS_MAX - 1)] == [200] * (ORDERS_MAX - 1)
                edition = regulars[0].send("n1", "/catalog")

            run_blocks(blocks_of(MOVING_IN, "Move"), shell, {})
            site.configure("\n" + "\n".join(blocks_of("docs/guide/django.md")[0].lines[1:]))
            programs = {
                machine: after.enter_context(site.on(machine, has_worker=True)) for machine in MACHINES
            }

        run("peernode ls --keyspace config", "KEY VALUE", "flags/sale true")
        for visitor, machine in zip(regulars, cycle(MACHINES)):
            assert visitor.send(machine, "/") == (200, {"user": visitor.name, "sale": True})
        assert [regulars[0].send(machine, "/catalog") for machine in MACHINES] == [edition] * 3
        assert [regulars[1].order(machine) for machine in MACHINES] == [200, 429, 429]

        def roles():
            conditions = json.loads(shell.run("peernode status --json | cat"))["conditions"]
            return conditions["backup"] and conditions["decider"]

        with site.under_load():
            for machine in MACHINES:
                run(f"peernode ok-to-stop --wait 10m --node {machine} && peernode cluster restart {machine}")
                site.await_orders()

            run(f"peernode cluster kill {(killed := wait_until(roles))}")
            programs[killed][1].kill()
            site.await_orders()
            run(f"peernode cluster restart {killed}")

            failures = sum(visitor.failures for visitor in site.visitors)
            run(f"peernode cluster partition {wait_until(roles)}")
            wait_until(
                lambda: sum(visitor.failures for visitor in site.visitors) > failures, what="a refusal"
            )
            site.await_orders()
            run("peernode cluster heal")
            site.await_orders()

        receipts = {f"receipt-{it.name}-{number}" for it in site.visitors for number in it.orders}
        wait_until(lambda: receipts <= {file.name for file in site.outbox.iterdir()}, what="all receipts")
        for visitor, machine in zip(site.visitors, cycle(MACHINES)):
            assert len(set(visitor.orders)) == len(visitor.orders) <= ORDERS_MAX
            assert visitor.send(machine, "/") == (200, {"user": visitor.name, "sale": True})
        run_step(Step("peernode health", ["healthy"]), shell, {})
