"""Waits for the prices to reach the shops."""

from ....waiting import DEADLINE_S, wait_until
from .chain import Box, Chain, text_of

SHARED, PRIVATE = "files /srv/shared: equal", "files /srv/private: equal"


def await_prices(chain: Chain, shop: Box, text: str) -> None:
    wait_until(
        lambda: text_of(shop.srv / "shared/prices.csv") == text, 2 * DEADLINE_S, f"{text!r} in {shop.name}"
    )
