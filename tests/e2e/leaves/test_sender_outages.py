"""A sender on a leaf needs only one member."""

from .fleets import Fleet, fleet  # noqa: F401 (a fixture)
from .shops import Shop, sell


def test_a_sender_restarts_while_another_member_is_down(fleet: Fleet) -> None:  # noqa: F811
    """The sales of each start reach the copy."""
    shop = Shop(fleet, "leaf")
    fleet.daemons("other").start("--seed", fleet.hub.address).kill()
    for _ in range(2):
        shop.stop(shop.sender)
        sell(shop.till, 1)
        shop.sender = shop.send("old", shop.till)
        shop.await_copy(shop.till)
