"""Tests of nodes that have only link-local IPv6 addresses."""

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.network_namespaces import hosts


def test_nodes_join_on_an_interface_with_capital_letters(daemons: Daemons) -> None:
    """The interface of a link-local address is kept when the node listens, advertises and dials."""
    with hosts(2) as machines:
        for number, host in enumerate(machines, 1):
            host.run("ip link set eth0 down && ip link set eth0 name enP1s0 && ip link set enP1s0 up")
            host.run(f"ip address add fe80::{number}/64 dev enP1s0 nodad")
        one, two = "[fe80::1%enP1s0]:7766", "[fe80::2%enP1s0]:7766"
        first = daemons("a").start(listen=one, prefix=machines[0].prefix)
        daemons("b").start("--seed", one, listen=two, prefix=machines[1].prefix)
        with first.connect() as client:
            wait_until(
                lambda: {it["address"] for it in client.members() if it["state"] == "alive"} == {one, two}
            )
