"""The webapp recipe: its own tests, and its workers under load through every kind of outage."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from itertools import cycle
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from ...release import NEWEST
from ...release.released import released, released_code
from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, cut, environment
from ..harness.old_releases import ROOT

RECIPE = ROOT / "docs/recipes/webapp"
[UNIT_COMMAND] = re.findall(r"ExecStart=\S+/(gunicorn .*)", (RECIPE / "webshop.service").read_text())
SERVERS = {
    "gunicorn": f"{UNIT_COMMAND} --bind 127.0.0.1:0 --keep-alive 60",
    "uvicorn": "uvicorn webshop:app --host 127.0.0.1 --port 0 --timeout-keep-alive 60 --no-access-log",
}
PID_ROUTE = '\nimport os\napp.get("/pid")(lambda: os.getpid())\n'
"""Code that lets a test ask which worker has accepted a connection."""
STOCK = {"tea": 1_000_000, "cake": 5}
"""The tea lasts through the test, and the cake sells out."""
HOPELESS_ORDER = "/orders/none?item=nothing"
"""An order that needs a quorum to be refused, and changes nothing."""


def test_the_tests_of_the_recipe_pass(tmp_path: Path) -> None:
    """They pass in a copy of the recipe, without a warning."""
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "--basetemp", tmp_path / "temporary"]
    copy = shutil.copytree(RECIPE, tmp_path / "copy")
    done = subprocess.run(command, cwd=copy, env=environment(tmp_path), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


class Shop:
    """A running server of the recipe."""

    def __init__(self, log: Path, workers: int) -> None:
        self.log = log
        self.port = int(wait_until(lambda: re.search(r"http://127.0.0.1:(\d+)", log.read_text()))[1])
        self.pids: set[int] = set()

        def has_all_workers() -> bool:
            with suppress(ConnectionRefusedError):  # uvicorn prints its port before it listens
                self.pids.add(self.send("GET", "/pid")[1])
            return len(self.pids) == workers

        wait_until(has_all_workers, what="all workers")

    def connect(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE_S))

    def send(self, method: str, path: str) -> tuple[int, Any]:
        with self.connect() as connection:
            return exchange(connection, method, path)

    def await_each_worker(self, method: str, path: str, status: int, body: object = None) -> None:
        """Repeat a request until each of the original workers has given this response. No `body` matches any."""
        waiting = set(self.pids)

        def has_all_responses() -> bool:
            with self.connect() as connection:
                _, pid = exchange(connection, "GET", "/pid")
                assert pid in self.pids, f"a worker was restarted:\n{self.log.read_text()}"
                if pid in waiting:
                    response = exchange(connection, method, path)
                    if response[0] == status and body in (None, response[1]):
                        waiting.remove(pid)
            return not waiting

        wait_until(has_all_responses, what=f"{status} {body} from each worker for {method} {path}")


def exchange(connection: HTTPConnection, method: str, path: str) -> tuple[int, Any]:
    connection.request(method, path)
    response = connection.getresponse()
    body = response.read()
    return response.status, body if response.status == 500 else json.loads(body)


@contextmanager
def serving(server: str, workers: int, daemon: Daemon) -> Iterator[Shop]:
    (directory := daemon.home / f"shop-{daemon.name}").mkdir()
    (directory / "webshop.py").write_text((RECIPE / "webshop.py").read_text() + PID_ROUTE)
    with (log := directory / "log").open("w") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *SERVERS[server].split(), "--workers", str(workers)],
            cwd=directory,
            env=environment(daemon.home) | {"PEERNODE_NODE": daemon.name},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield Shop(log, workers)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())


class Customers:
    """Threads that read the home page, fill carts and buy. They count the responses, and record their orders."""

    def __init__(self, shops: list[Shop]) -> None:
        self.shops, self.is_done = shops, threading.Event()
        self.responses: list[tuple[str, int, str]] = []
        self.slowest_s: dict[str, float] = {}
        self.orders: dict[str, str] = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(4 * len(self.shops)) as threads:
            try:
                visits = (self.read_home, self.fill_cart, self.buy, self.buy)
                futures = [
                    threads.submit(self._repeat, visit, shop) for shop in self.shops for visit in visits
                ]
                yield
            finally:
                self.is_done.set()
        for future in futures:
            future.result()

    def read_home(self, shop: Shop) -> None:
        self._send("home", shop, "GET", "/")

    def fill_cart(self, shop: Shop) -> None:
        self._send("cart", shop, "PUT", "/carts/ann/tea")
        self._send("cart", shop, "GET", "/carts/ann")

    def buy(self, first: Shop) -> None:
        """Place one order, and repeat it at each shop in turn until it has a result."""
        order_id, item = uuid4().hex, "cake" if len(self.responses) % 10 == 0 else "tea"
        shops = cycle(sorted(self.shops, key=lambda shop: shop is not first))
        path = f"/orders/{order_id}?item={item}"

        def final_status() -> int | None:
            status = self._send("order", next(shops), "PUT", path)
            return None if status == 503 else status

        if wait_until(final_status, what="an order's result") == 200:
            self.orders[order_id] = item
            if order_id < "4":  # for a quarter of the orders, act as if the response was lost
                assert wait_until(final_status, what="a repeated order's result") == 200

    def _repeat(self, visit: Callable[[Shop], None], shop: Shop) -> None:
        while not self.is_done.wait(0.02):
            visit(shop)

    def _send(self, page: str, shop: Shop, method: str, path: str) -> int:
        began_s = time.monotonic()
        status, body = shop.send(method, path)
        self.slowest_s[page] = max(self.slowest_s.get(page, 0), round(time.monotonic() - began_s, 2))
        self.responses.append((page, status, body["error"] if status == 503 else ""))
        return status


@pytest.mark.timeout(900)
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize(
    ("workers", "stop_s", "outage_s"),
    [pytest.param(2, 6, 0, id="short"), pytest.param(4, 60, 20, id="full", marks=pytest.mark.long)],
)
def test_the_shop_outlives_every_outage(
    daemons: Daemons,
    tmp_path_factory: pytest.TempPathFactory,
    server: str,
    workers: int,
    stop_s: float,
    outage_s: float,
) -> None:
    """No worker restarts, the home page never fails, and stock plus orders stays exact."""
    old_code = released_code(NEWEST, tmp_path_factory)
    with released(old_code):
        a, b, c = daemons.start("abc", may_be_cut=True)
    with b.connect() as node:
        node.create_keyspace("shop", "coordinated", voters=["a", "b", "c"])
        for item, count in STOCK.items():
            node.put(f"stock/{item}", str(count), keyspace="shop")
    a.kill()
    with ExitStack() as stack:
        shop, other = shops = [stack.enter_context(serving(server, workers, node)) for node in (a, b)]
        customers = Customers(shops)

        def check_outage(banner: str, duration_s: float, *, is_current: bool = False) -> None:
            until_s, sold = time.monotonic() + duration_s, len(customers.orders)
            shop.await_each_worker("GET", "/", 200, {"banner": banner, "is_current": is_current})
            shop.await_each_worker("PUT", HOPELESS_ORDER, 503)
            wait_until(lambda: len(customers.orders) > sold, what="the other shop to sell")
            wait_until(lambda: time.monotonic() > until_s, duration_s + DEADLINE_S)

        def check_recovery(banner: str) -> None:
            daemons.await_links()
            with c.connect() as node:
                node.put("config/banner", banner)
            for each in shops:
                each.await_each_worker("GET", "/", 200, {"banner": banner, "is_current": True})
                each.await_each_worker("PUT", HOPELESS_ORDER, 409)

        with customers.running():
            check_outage("Welcome", outage_s)
            with released(old_code):
                a.start()
            check_recovery("on the last release")

            for daemon in (c, b, a):
                assert daemon.terminate() == 0
                daemon.start()
                check_recovery(f"{daemon.name} is upgraded")

            a.kill()
            check_outage("a is upgraded", 0)
            a.start()
            check_recovery("after the crash")

            assert a.terminate() == 0
            check_outage("after the crash", stop_s)
            a.start()
            check_recovery("after the stop")

            os.kill(a.pid, signal.SIGSTOP)
            check_outage("after the stop", outage_s)
            os.kill(a.pid, signal.SIGCONT)
            check_recovery("after the pause")

            for daemon, others in ((a, (b, c)), (b, (a,)), (c, (a,))):
                cut(daemon, *others)
            check_outage("after the pause", outage_s, is_current=True)
            shop.await_each_worker("PUT", "/carts/bob/tea", 200)
            for daemon in (a, b, c):
                cut(daemon)
            check_recovery("after the partition")

        print(sorted(Counter(customers.responses).items()), customers.slowest_s, len(customers.orders))
        assert "Traceback" not in shop.log.read_text() + other.log.read_text()

    allowed = {"home": {200}, "cart": {200, 503}, "order": {200, 409, 503}}
    assert {response for response in customers.responses if response[1] not in allowed[response[0]]} == set()
    with c.connect() as node:
        sold = Counter(customers.orders.values())
        left = node.snapshot([f"stock/{item}" for item in STOCK], keyspace="shop")
        assert {item: int(entry.value) + sold[item] for item, entry in zip(STOCK, left, strict=True)} == STOCK
        expected = {
            f"orders/{order_id}".encode(): item.encode() for order_id, item in customers.orders.items()
        }
        wait_until(
            lambda: {entry.key: entry.value for entry in node.scan("orders/", keyspace="shop")} == expected,
            what="the stored orders to be the confirmed ones",
        )
