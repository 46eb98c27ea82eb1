"""Boots a prepared chain, measures it, and checks each result against the right answer."""

import json
import os
import re
import shutil
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from functools import partial
from itertools import cycle, islice
from statistics import median
from threading import Event

import trio

from peernode.bridges.files.comparison.convergence_check import current_reports
from peernode.bridges.main_loop import read_reports
from peernode.cli.leaf_list import all_leaves
from peernode.client import Client
from peernode.client.tunnel.client_certificate import Credential
from peernode.features.leaves.summary import BridgeSummary, Summary
from peernode.text.leaves import Leaf

from .chain import Chain
from .imitation import ImitatedShop, dialing
from .machines import PATIENCE_S, Machine, bytes_in
from .tills import Till, checksum_of, last_sale

SALES_PER_S = 12
"""The average rate of 1,000 shops with 1,000 sales a day."""
SALES_MAX, ROUNDS_MAX = 300, 3
"""The number of measured sales, in all and in one shop."""
REAL_SALES = 5
DASHBOARD_PATHS = (
    "overview",
    "overview/others",
    "overview/clients",
    "overview/leaves",
    "overview/prefixes?keyspace=default",
)
"""What the page reads when all its parts are due."""


class Measurement:
    """One run of a chain. `figures` has the results by name."""

    def __init__(self, chain: Chain, idle_s: float) -> None:
        self._chain, self._server, self._idle_s = chain, chain.server, idle_s
        self.figures: dict[str, float] = {}
        heads: dict[tuple[bytes, int], int] = {}
        self._shops = [
            ImitatedShop(name, Credential(chain.directory / "imitated" / name, (chain.hub,)), heads)
            for name in chain.imitated
        ]
        self._last_sales = {name: last_sale(chain.copy_of(name)) for name in chain.imitated}
        self._tills: dict[str, Till] = {}
        self._idle_rates = Counter[str]()

    def run(self) -> dict[str, float]:
        with ExitStack() as stack:
            for name, machine in self._chain.real.items():
                self._tills[name] = stack.enter_context(closing(Till(self._chain.till_of(name))))
                machine.boot()
            for shop in self._shops:
                shop.upload(*self._next_sale(shop))
            for name, till in self._tills.items():
                self._last_sales[name] = till.sell()
            started_s = time.monotonic()
            self._server.boot()
            token = stack.enter_context(dialing(self._shops))
            node = stack.enter_context(self._server.connect())
            self._await_recovery(node, started_s)
            self._send_summaries(node, token)
            self._measure_rest()
            self._measure_sales(token)
            self._measure_real_sales()
            run_all(
                self._check_copies,
                self._measure_leaf_list,
                self._measure_sql_status,
                *(partial(self._run_command, it) for it in ("health", "doctor", "status")),
                partial(self._measure, "dashboard", self._refresh_dashboard),
                self._measure_metrics,
                self._note_memory,
                partial(self._measure_request, node),
                self._measure_price_change,
                self._measure_backup,
            )
        return self.figures

    def _next_sale(self, shop: ImitatedShop) -> tuple[bytes, bytes]:
        self._last_sales[shop.name] += 1
        sale = self._chain.sales.get(self._last_sales[shop.name])
        assert sale, f"earlier runs have used up the recorded sales; remove {self._chain.directory}"
        return sale.key, sale.value

    def _await_recovery(self, node: Client, started_s: float) -> None:
        """Wait for all shops, and for the sale that each has made while the server was down."""
        outdated, delays_s = [*self._chain.names], []

        def has_recovered() -> bool:
            delays_s.append(seconds_of(partial(node.put, "elsewhere", os.urandom(100))))
            Event().wait(0.25)
            while outdated and last_sale(self._chain.copy_of(outdated[-1])) == self._last_sales[outdated[-1]]:
                outdated.pop()
            return not outdated and sum(it["current"] for it in all_leaves(node)) == self._chain.sizes.shops

        self._chain.wait(has_recovered, "all copies to be current")
        self._note(reboot_s=time.monotonic() - started_s, slowest_write_s=max(delays_s))
        self._note_usage("reboot_cpu_s", lambda prefix: self._server.usage(prefix)["cpu_s"])

    def _send_summaries(self, node: Client, token: trio.lowlevel.TrioToken) -> None:
        """Let each imitated shop report what the first shop does, with the checksums of its own directories."""

        def await_equal(names: Iterable[str]) -> None:
            def are_equal() -> bool:
                leaves = json.loads(self._server.run("peernode leaf list --json"))
                return {it["user"] for it in leaves if is_in_order(it)}.issuperset(names)

            self._chain.wait(are_equal, "the shops to be listed as equal")

        await_equal(self._chain.real)
        first = next(it for it in all_leaves(node) if it["user"] == self._chain.first)
        reports = {it["keyspace"]: it for it in read_reports(node, "files")}
        (private,), _ = current_reports(node, "private", [reports["private"]], self._chain.imitated)
        for shop in self._shops:
            summary = summary_like(
                first, shop.name, reports["shared"]["total"], private["subtotals"][shop.name]
            )
            token.run_sync_soon(shop.report, summary)
        await_equal(self._chain.names)

    def _measure_rest(self) -> None:
        shop, prefixes = self._chain.real[self._chain.first], ("", *self._server.services)
        Event().wait(self._idle_s / 10)
        before = {it: self._server.usage(it) for it in prefixes}
        link_bytes, shop_before, sender_before = shop.link_bytes(), shop.usage(), shop.usage("sql keep")
        seconds = seconds_of(partial(Event().wait, self._idle_s))

        def rate(machine: Machine, prefix: str, earlier: Counter[str], name: str) -> float:
            return (machine.usage(prefix)[name] - earlier[name]) / seconds

        self._idle_rates.update({it: rate(self._server, "", before[""], it) for it in ("cpu_s", "written")})
        self._note_usage(
            "idle_percent", lambda prefix: 100 * rate(self._server, prefix, before[prefix], "cpu_s")
        )
        self._note(
            shop_idle_percent=100 * rate(shop, "", shop_before, "cpu_s"),
            sender_read_kb=rate(shop, "sql keep", sender_before, "read") / 1e3,
            link_mb=(shop.link_bytes() - link_bytes) / seconds * 86_400 / 1e6,
        )

    def _measure_sales(self, token: trio.lowlevel.TrioToken) -> None:
        """Let the imitated shops sell in turn, and find what that adds to the costs of the idle server."""
        sellers = list(islice(cycle(self._shops), min(SALES_MAX, ROUNDS_MAX * len(self._shops))))
        before, started_s = self._server.usage(), time.monotonic()
        for number, shop in enumerate(sellers):
            Event().wait(max(0.0, started_s + number / SALES_PER_S - time.monotonic()))
            if number >= len(self._shops):  # two sales that arrive together cost less
                self._chain.await_sale(shop.name, self._last_sales[shop.name])
            token.run_sync_soon(shop.upload, *self._next_sale(shop))
        for shop in sellers:
            self._chain.await_sale(shop.name, self._last_sales[shop.name])
        after, seconds = self._server.usage(), time.monotonic() - started_s
        each = {
            it: (after[it] - before[it] - seconds * rate) / len(sellers)
            for it, rate in self._idle_rates.items()
        }
        # A history saves whole pages now and then, so only a day's sales give its average.
        name = sellers[0].name
        logged_sales = self._last_sales[name] - self._chain.sizes.old_sales
        self._note(
            sale_cpu_ms=1000 * each["cpu_s"],
            sale_written_kb=each["written"] / 1e3,
            sale_history_kb=bytes_in([self._chain.history_of(name)]) / logged_sales / 1e3,
        )

    def _measure_real_sales(self) -> None:
        def sell(name: str) -> None:
            self._chain.await_sale(name, self._tills[name].sell())

        names = [*self._tills] * REAL_SALES
        self._note(sale_delay_s=median(seconds_of(partial(sell, it)) for it in names))

    def _check_copies(self) -> None:
        chain = self._chain
        expected = {it: chain.sales[self._last_sales[it]].checksum for it in chain.imitated}
        expected |= {it: checksum_of(chain.till_of(it)) for it in chain.real}
        differing = [
            name for name, checksum in expected.items() if checksum_of(chain.copy_of(name)) != checksum
        ]
        assert not differing, f"these copies differ from their tills: {differing}"
        print(f"  All {len(expected):,} copies equal their tills.", flush=True)

    def _measure_leaf_list(self) -> None:
        lines = self._run_command("leaf list").splitlines()[1:]
        listed = [it.split()[0] for it in lines if it.split()[1] == "current" and it.count(": equal") == 2]
        assert listed == self._chain.names, f"`leaf list` shows {len(listed)} shops as current and equal"

    def _measure_sql_status(self) -> None:
        lines = self._run_command("sql status").splitlines()[1:]
        current = (it for it in lines if re.search(r" (yes|unknown) +yes ", it))
        listed = sorted(it.split()[0].removesuffix(".db") for it in current)
        assert listed == self._chain.names, f"`sql status` shows {len(listed)} copies as current: {lines[:3]}"

    def _measure_metrics(self) -> None:
        metrics = self._measure("metrics", partial(self._fetch, "metrics")).decode()
        assert f'peernode_leaves{{state="current"}} {self._chain.sizes.shops}.0' in metrics

    def _run_command(self, command: str) -> str:
        return self._measure(command, partial(self._server.run, f"peernode {command}"))

    def _refresh_dashboard(self) -> None:
        parts = {it: json.loads(self._fetch(f"v1/{it}")) for it in DASHBOARD_PATHS}
        leaves, bridges = parts["overview/leaves"], parts["overview/clients"]["bridges"]
        assert (leaves["counts"], leaves["attention"]) == ({"current": self._chain.sizes.shops}, 0), leaves
        assert len(bridges["items"]) >= len(self._server.services) - 1, bridges

    def _fetch(self, path: str) -> bytes:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self._chain.http}/{path}", timeout=PATIENCE_S) as response:
            return response.read()

    def _note_memory(self) -> None:
        self._note_usage("memory_mib", lambda prefix: self._server.usage(prefix)["pss_mib"])
        self._note(shop_memory_mib=self._chain.real[self._chain.first].usage()["pss_mib"])

    def _measure_request(self, node: Client) -> None:
        ids = [it["id"] for it in all_leaves(node)]
        ask = partial(node.call, "event.request", topic="shop", data=b"echo ok", to=ids, timeout_ms=60_000)
        results = self._measure("request", ask)["results"]
        assert Counter(it["status"] for it in results) == {"ok": self._chain.sizes.shops}

    def _measure_price_change(self) -> None:
        started_s = time.monotonic()
        self._chain.write_prices()
        prices = (self._server.srv / "shared/prices.csv").read_bytes()
        files = [it.srv / "shared/prices.csv" for it in self._chain.real.values()]
        self._chain.wait(lambda: all(it.changed_s > started_s for it in self._shops), "the new prices")
        self._chain.wait(lambda: all(it.read_bytes() == prices for it in files), "the new prices")
        self._note(prices_s=time.monotonic() - started_s)

    def _measure_backup(self) -> None:
        command = "peernode backup --identity server.tar.gz"  # as in the recipe's backup-server
        archive = self._server.root / command.split()[-1]
        megabytes = bytes_in([self._server.data_directory]) / 1e6
        self._note(disk_gb=bytes_in([self._server.home, self._server.srv]) / 1e9)
        assert shutil.disk_usage(archive.parent).free > 1e6 * megabytes, "the disk is too full for a backup"
        self._measure("backup", partial(self._server.run, command))
        archive.unlink()
        self._note(
            backup_mb_s=self.figures["backup_s"] / megabytes,
            backup_mb_cpu_s=self.figures["backup_cpu_s"] / megabytes,
        )

    def _measure[Result](self, name: str, action: Callable[[], Result]) -> Result:
        """Note the duration of an action, and the CPU time of the server's services and of its commands."""

        def cpu_s() -> float:
            return self._server.usage()["cpu_s"] + sum(os.times()[2:4])

        before_s, started_s = cpu_s(), time.monotonic()
        result = action()
        self._note(**{f"{name}_s": time.monotonic() - started_s, f"{name}_cpu_s": cpu_s() - before_s})
        return result

    def _note_usage(self, name: str, amount_of: Callable[[str], float]) -> None:
        """Note an amount for the whole server, and print the share of each service."""
        self._note(**{name: amount_of("")})
        for service in self._server.services:
            print(f"    {amount_of(service):.3g} in `{service}`", flush=True)

    def _note(self, **figures: float) -> None:
        self.figures |= figures
        print("  " + ", ".join(f"{name} = {amount:.3g}" for name, amount in figures.items()), flush=True)


def run_all(*steps: Callable[[], object]) -> None:
    """Run each step even if an earlier one has found a wrong answer, and then raise all their errors."""
    with ExitStack() as stack:
        for step in reversed(steps):
            stack.callback(step)


def is_in_order(leaf: Leaf) -> bool:
    """Return whether a shop is current and healthy, with three idle bridges and two equal directories."""
    bridges = sorted((it["command"], it["state"], bool(it["equal"])) for it in leaf["bridges"])
    expected = [("files", "idle", True), ("files", "idle", True), ("sql keep", "idle", False)]
    return bool(leaf["current"] and leaf["healthy"]) and bridges == expected


def summary_like(leaf: Leaf, name: str, shared_total: int, private_total: int) -> Summary:
    """Return the summary of a listed shop for the shop `name`, whose directories have these checksums."""
    checksums = {
        "shared": {"total": str(shared_total)},
        "private": {"subdirectory": name, "subtotal": str(private_total)},
    }
    bridges = [
        BridgeSummary(
            it["command"],
            it["place"].replace(leaf["user"], name),
            it["keyspace"].replace(leaf["user"], name),
            it["state"],
            **checksums.get(it["keyspace"], {}),
        )
        for it in leaf["bridges"]
    ]
    return Summary(name, leaf["version"], True, leaf["tags"], [], bridges)


def seconds_of(action: Callable[[], object]) -> float:
    started_s = time.monotonic()
    action()
    return time.monotonic() - started_s
