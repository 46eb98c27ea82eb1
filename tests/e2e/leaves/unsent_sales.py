"""Checks whether a leaf counts its sales as sent."""

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import (
    REFUSED,
    await_values,
)
from ..harness.ordering import await_in_sync

SALES, GRANT = "sales", "write sales"


def run(daemons: Daemons, *words: object) -> None:
    result = daemons.command(*map(str, words))
    assert result.returncode == 0, result.stderr


def assert_counted_as_unsent(daemons: Daemons, leaf: Daemon) -> None:
    """Check that no claim of a leaf says that the members have its writes."""
    with leaf.connect() as site:
        assert not site.sync_status()["in_sync"]
        assert not site.call("node.ok_to_stop")["ok"]
        assert not site.health()["healthy"]
        assert daemons.command("--node", leaf.name, "leave", "--timeout", "1s").returncode != 0
        assert site.status()


def await_all_sent(leaf: Daemon) -> None:
    await_values(leaf, REFUSED, {})
    await_in_sync(leaf)
    with leaf.connect() as site:
        wait_until(lambda: site.call("node.ok_to_stop")["ok"] and site.health()["healthy"], what="the claims")
