"""What a shop of the recipe pays for a day. Run it with `-rP` to see the figures.

The day is the sum of four measured parts, in IP bytes of both directions:

- 1,000 sales, each a transaction that reaches the server before the next begins, so that no two share a message;
- ten changes of one price in a file of 2,000 items, of which three are made, each confirmed before the next;
- one restart of all services, in place of the reconnection that a leaf makes once a day;
- the idle link, which is measured over whole ping intervals and scaled to 24 hours.

The first transfer of the till and of the prices is not a part of the day.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ....waiting import DEADLINE_S, wait_until
from ...docs.machines import explained
from .chain import Box, Chain, query, text_of

EARLIER_SALES, SALES, PRICE_CHANGES, ITEMS = 30_000, 1000, 10, 2000
MEASURED_CHANGES = 3
"""Fewer than a day has, because a leaf confirms only one a minute once it has sent five summaries."""
IDLE_S, DAY_S = 140, 86_400
ETHERNET_HEADER_BYTES = 14
SHARED = "files /srv/shared: equal"


class Meter:
    """Counts the traffic of a shop's network interface."""

    def __init__(self, shop: Box) -> None:
        self._shop, self.parts = shop, dict[str, int]()
        self.attach()

    def attach(self) -> None:
        """Find the counters through the daemon's process, which is cheaper than entering its namespace."""
        self._file = Path(f"/proc/{self._shop.services()['peernode']}/net/dev")

    def read(self) -> int:
        counts = list(map(int, self._file.read_text().partition("eth0:")[2].split()[:10]))
        return counts[0] + counts[8] - ETHERNET_HEADER_BYTES * (counts[1] + counts[9])

    @contextmanager
    def part(self, name: str) -> Iterator[None]:
        before = self.read()
        yield
        self.parts[name] = self.read() - before

    def await_packet(self) -> float:
        before = self.read()
        wait_until(lambda: self.read() != before, 2 * DEADLINE_S, "a ping")
        return time.monotonic()


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_day_costs_less_than_ten_megabytes(chain: Chain) -> None:
    """While the shop is idle, another one loses its link without a sign, and the owner is alerted."""
    prices = [
        f"{it},{chain.random.randbytes(6).hex()},{chain.random.randrange(5000)}\n" for it in range(ITEMS)
    ]
    chain.push_prices("".join(prices))
    shop = chain.add_shop("shop17", EARLIER_SALES)
    chain.await_sales(shop)
    chain.await_listing(shop, SHARED)
    meter = Meter(shop)
    first_bytes = meter.read()

    with meter.part("sales"):
        for number in range(EARLIER_SALES + 1, EARLIER_SALES + SALES + 1):
            sell_one(chain, shop, number)
    with meter.part("restart"):
        shop.run("systemctl restart 'peernode*'")
        meter.attach()
        sell_one(chain, shop, EARLIER_SALES + SALES + 1)
        chain.await_listing(shop, "current", SHARED, "sql keep")
    with meter.part("prices"):
        for change in range(MEASURED_CHANGES):
            prices[chain.random.randrange(ITEMS)] = f"{ITEMS + change},offer,99\n"
            chain.push_prices("".join(prices))
            wait_until(lambda: text_of(shop.srv / "shared/prices.csv") == "".join(prices))
            chain.await_listing(shop, SHARED)

    silent = chain.new_box("shop18")
    ticket = chain.server.run("peernode user add shop18", "peernode invite --client --user shop18").strip()
    silent.run(f"peernode service --install run --leaf --name shop18 --network metered --ticket {ticket}")
    chain.server.run(*chain.recipe.commands("7"), replacing={"10m": "2s", "2d": "2s"})
    chain.await_listing(silent, "current")
    silent.disconnect()
    began_s = meter.await_packet()
    with meter.part("idle"):
        while (idle_s := meter.await_packet() - began_s) < IDLE_S:
            pass

    scales = {"prices": PRICE_CHANGES / MEASURED_CHANGES, "idle": DAY_S / idle_s}
    day = {name: round(measured * scales.get(name, 1)) for name, measured in meter.parts.items()}
    print(f"\nfirst transfer: {first_bytes:,} bytes, with a till of {shop.till.stat().st_size:,}")
    print(f"idle: {meter.parts['idle']:,} bytes in {idle_s:.0f} s")
    print(f"a day: {sum(day.values()):,} bytes:", ", ".join(f"{name} {it:,}" for name, it in day.items()))
    assert sum(day.values()) < 10_000_000
    with explained(lambda: str(chain.mail())):
        wait_until(lambda: chain.mail() == ["shop18 problem"], what="the alert")


def sell_one(chain: Chain, shop: Box, number: int) -> None:
    shop.sell(1)
    wait_until(lambda: query(chain.copy_of(shop), "SELECT max(id) FROM sale") == [(number,)], what="the sale")
