"""The alert for the problems of sites, on a server and a metered shop in virtual time.

Bridges are processes, so the scenario supplies their reports. All else is the daemons' own.
"""

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from peernode.admin import ticket as tickets
from peernode.api.api import Api
from peernode.api.callbacks import result_of
from peernode.api.subscriptions import NotificationSink
from peernode.bridge_reports import REPORTS_KEYSPACE, Report
from peernode.cli.leaf_list import Patience
from peernode.cli.site_alerts import SiteAlerts
from peernode.daemon import serve
from peernode.daemon.bootstrap import create_cluster
from peernode.features.access import user as users
from peernode.features.leaves.enrollment import enroll, open_leaf
from peernode.features.leaves.listing import LeafList, list_page
from peernode.log import Log
from peernode.net.listener import open_listener
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.identity.tickets import Ticket, parse
from peernode.protocol.inputs import CreateKeyspace, Put
from peernode.run_options import RunOptions
from peernode.runtime.data_dir import DataDir

from .network import HOST
from .simulation import PORT, Host, Simulation, simulate

HOUR_S, THRESHOLD_S = 3600, 600
DIRECTORY = {
    "files": 1,
    "conflict_count": 0,
    "left_out_count": 0,
    "paused": None,
    "conflicts": [],
    "left_out": [],
}


class Machine(Host):
    """A host that serves the API, as a member or, with a ticket, as a leaf. `reports` are those of its bridges."""

    api: Api

    def __init__(self, simulation: Simulation, name: str, directory: Path) -> None:
        super().__init__(simulation, name, f"10.0.0.{len(simulation.hosts) + 1}", directory / name, 0)
        simulation.hosts.append(self)
        self.reports: dict[str, Report] = {}

    def report(self, kind: str, keyspace: str, **fields: object) -> None:
        self.reports[kind] = {"node": self.name, "place": f"/{keyspace}", "keyspace": keyspace, **fields}

    def has_prices(self, version: int, pending: int = 0) -> None:
        self.report("files", "shared", **DIRECTORY, total=version, pending=pending)

    def keeps_till(self, role: str, transfer: Report | None = None) -> None:
        self.report("keep", "till", role=role, pages=0, total=None, at_ms=None, transfer=transfer)

    async def call(self, method: Callable[..., None], params: object) -> Report:
        sink = NotificationSink(lambda *_: True)
        response = await result_of(lambda respond: method(self.api, params, respond, sink))
        assert isinstance(response, dict), response
        return response

    async def reboot(self, for_s: float) -> None:
        await self.kill()
        await trio.sleep(for_s)
        self.launch(self._ticket)
        await self._ready.wait()

    async def attach(self, api: Api) -> None:
        self.api = api
        api.store.queries.ephemeral_entries = lambda: [
            (
                REPORTS_KEYSPACE,
                SimpleNamespace(key=f"{kind}/{self.name}/1".encode(), value=json.dumps(it).encode()),
            )
            for kind, it in self.reports.items()
        ]

    async def _run_daemon(self, ticket: Ticket | None) -> None:
        HOST.set(self.ip)
        self._ticket, log = ticket, Log("info", lambda: self.environment.now().wall_ms, self.log)
        directory, uplink, listener = DataDir(self.directory), None, None
        try:
            with self._scope:
                if ticket is not None:
                    await enroll(directory, ticket, (), self.environment, log)
                    uplink = open_leaf(directory, (), self.environment)
                else:
                    listener = await open_listener(self.ip, PORT)
                    if not directory.is_member:
                        create_cluster(directory, self.environment)
                keys = Ed25519Keys(directory.node_key(b""), directory.chains())
                setup = serve.DaemonSetup(
                    directory, keys, self.name, f"{self.ip}:{PORT}", listener, uplink, self
                )
                setup.options = RunOptions(network="metered" if uplink else "lan")
                setup.new_committer = self._committer
                await serve.serve(setup, self.environment, log, self._stop, self._on_ready)
        finally:
            directory.close()
            self._exited.set()


class Chain:
    """A server, a shop, and the messages of the alert with their times."""

    def __init__(self, simulation: Simulation, directory: Path) -> None:
        self.server, self.shop = (Machine(simulation, it, directory) for it in ("server", "shop"))
        self.messages: list[tuple[float, str, list[str]]] = []
        self.row: Report = {}

    async def open(self) -> None:
        server = self.server
        await server.start()
        await server.ask(lambda ref: CreateKeyspace(ref, "till", "lww"))
        await server.call(users.add, users.UserName("shop"))
        await server.call(
            users.grant, users.UserGrant(name="shop", level="write", scope="keys", keyspace="till")
        )
        ticket = await server.call(tickets.create, tickets.TicketCreate(client=True, user="shop"))
        for machine, role in ((server, "receives"), (self.shop, "sends")):
            machine.has_prices(0)
            machine.keeps_till(role)
        await self.shop.start(parse(ticket["ticket"]))

    async def watch(self) -> None:
        alerts = SiteAlerts(Patience(1000 * THRESHOLD_S))
        while True:
            await trio.sleep(5)
            if self.server.is_up and self.server.is_ready:
                (self.row,) = (
                    await result_of(lambda it: list_page(self.server.api, LeafList(expected=True), it))
                )["items"]
                for row, state in alerts.changes([self.row], trio.current_time()):
                    self.messages.append((trio.current_time(), state, row["site_problems"]))

    async def sell(self, for_s: float, *, changes_prices: bool) -> None:
        """Make a sale in each half minute, at which the sender is busy. Prices take some seconds to arrive."""
        for _ in range(round(for_s / 30)):
            version = self.server.reports["files"]["total"] + changes_prices
            self.server.has_prices(version)
            self.shop.has_prices(version - changes_prices, pending=int(changes_prices))
            self.shop.keeps_till("sends", {"activity": "sending", "bytes_done": 0, "bytes_remaining": 1})
            await self.shop.ask(lambda ref: Put(ref, "till", b"sale", b"1"))
            await trio.sleep(5)
            self.shop.has_prices(version)
            self.shop.keeps_till("sends")
            await trio.sleep(25)


@pytest.fixture(autouse=True)
def api_without_a_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "serve_clients", lambda machine, api, *_: machine.attach(api))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("hours", [1, pytest.param(24, marks=[pytest.mark.slow, pytest.mark.long])])
def test_a_healthy_day_with_reboots_raises_no_alert(tmp_path: Path, hours: int) -> None:
    """In each hour the shop sells, gets prices and rests, and one machine reboots."""

    async def scenario(simulation: Simulation) -> None:
        await (chain := Chain(simulation, tmp_path)).open()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(chain.watch)
            for hour in range(hours):
                await (chain.server if hour % 3 == 2 else chain.shop).reboot(180)
                await chain.sell(900, changes_prices=True)
                await chain.sell(900 + 30 * hour, changes_prices=False)
                await trio.sleep(900)
                assert (chain.messages, chain.row["site_problems"], chain.row["current"]) == ([], [], True)
            nursery.cancel_scope.cancel()

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("jump_s", [-24 * HOUR_S, pytest.param(24 * HOUR_S, marks=pytest.mark.long)])
def test_old_prices_raise_the_alert_in_time(tmp_path: Path, jump_s: int) -> None:
    """Meanwhile both machines crash, and the server's clock jumps."""

    async def scenario(simulation: Simulation) -> None:
        await (chain := Chain(simulation, tmp_path)).open()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(chain.watch)
            await trio.sleep(30)
            chain.server.has_prices(1)
            began_s = trio.current_time()
            await trio.sleep(200)
            await chain.server.reboot(1)
            await trio.sleep(100)
            chain.server.environment.skew_ms += 1000 * jump_s
            await chain.shop.reboot(60)
            await trio.sleep(300)
            ((at_s, state, problems),) = chain.messages
            assert (state, "files /shared: differs" in problems) == ("problem", True)
            assert THRESHOLD_S <= at_s - began_s <= 1.1 * THRESHOLD_S
            nursery.cancel_scope.cancel()

    simulate(1, tmp_path, scenario)
