"""Tests of how a leaf stays connected."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from ..harness.clusters import value
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import (
    PROMPT_REDIAL,
    add_leaf,
    add_leaf_behind_nat,
    await_grants,
    await_uplink,
    grant_parameters,
    start_leaf,
    uplink_events,
)
from ..harness.nat import internet_in
from ..harness.ordering import await_in_sync
from ..harness.patched_daemon import patched
from ..harness.suspend import Machine
from ..redis.servers import free_port

FAST_PINGS = patched(
    "from peernode.protocol import network_profile\n"
    "network_profile.LEAF_PING_S.update(dict.fromkeys(network_profile.LEAF_PING_S, 2.0))"
)


def await_price(hub: Daemon, leaf: Daemon, price: bytes) -> None:
    with hub.connect() as owner, leaf.connect() as shop:
        owner.put("price", price)
        wait_until(lambda: is_stored(shop, price))


def is_stored(shop: Client, price: bytes) -> bool:
    with suppress(PeernodeError):  # the range is not filled yet
        return value(shop, "price") == price
    return False


@pytest.mark.long
def test_a_leaf_moves_to_a_member_that_joined_later(daemons: Daemons) -> None:
    """It remembers that member's address over a restart."""
    first = daemons("first").start()
    leaf = add_leaf(daemons, first, "shop", "read default", options=("--network", "wan"))
    second = daemons("second").start("--seed", first.address)
    wait_until(lambda: second.address in next(leaf.directory.glob("uplink/*/members")).read_text())
    leaf.kill()
    first.terminate()
    await_uplink(start_leaf(leaf, "--network", "wan"))
    await_price(second, leaf, os.urandom(100_000).hex().encode())


@pytest.mark.long
def test_a_leaf_remembers_the_member_that_a_seed_has_led_to(daemons: Daemons) -> None:
    """The only hub was replaced while the leaf was off, so it needs `--seed`, but only once."""
    first = daemons("first").start()
    leaf = add_leaf(daemons, first, "shop", "read default")
    leaf.kill()
    second = daemons("second").start("--seed", first.address)
    first.terminate()
    start_leaf(leaf, "--seed", second.address)
    wait_until(lambda: second.address in next(leaf.directory.glob("uplink/*/members")).read_text())
    leaf.kill()
    await_uplink(start_leaf(leaf))


@pytest.mark.long
def test_a_leaf_keeps_a_working_address_that_no_member_advertises(daemons: Daemons) -> None:
    """Such is the address of a proxy."""
    hub = daemons("hub").start()
    leaf = add_leaf(daemons, hub, "shop", "read default")
    hub.terminate()
    hub.start("--advertise", hub.address, listen=(address := f"127.0.0.1:{free_port()}"))
    for number, options in enumerate([("--seed", address), (), ()]):
        leaf.kill()
        await_price(hub, start_leaf(leaf, *options), b"%d" % number)


@pytest.mark.long
def test_both_ends_notice_a_lost_nat_mapping(tmp_path: Path) -> None:
    """The router drops the packets of the old connection silently, and the leaf opens a new one."""
    with internet_in(tmp_path) as internet:
        internet.spawn("hub", prefix=FAST_PINGS)
        hub = internet["hub"].await_ready()
        leaf = add_leaf_behind_nat(
            internet, "a", "read default", options=("--network", "metered"), prefix=FAST_PINGS
        )
        await_price(hub, leaf, b"1")
        internet.routers["a"].reconnect()
        wait_until(lambda: "nothing was received" in hub.log.read_text())
        await_uplink(leaf, 2)
        await_price(hub, leaf, b"2")


@pytest.mark.long
def test_a_leaf_gives_up_a_paused_member(daemons: Daemons) -> None:
    """The member's kernel still acknowledges all packets."""
    hub = daemons("hub").start(prefix=FAST_PINGS)
    leaf = add_leaf(daemons, hub, "shop", "read default", prefix=FAST_PINGS)
    os.kill(hub.pid, signal.SIGSTOP)
    wait_until(lambda: "nothing was received" in "".join(uplink_events(leaf)))
    os.kill(hub.pid, signal.SIGCONT)
    await_uplink(leaf, 2)


@pytest.mark.long
def test_a_leaf_replaces_its_link_after_a_long_suspend(daemons: Daemons) -> None:
    """The time of the suspend counts as silence."""
    hub, machine = daemons("hub").start(), Machine(daemons.home, "shop")
    leaf = add_leaf(daemons, hub, "shop", "read default", prefix=machine.prefix)
    await_price(hub, leaf, b"1")
    machine.skip(3600)
    await_uplink(leaf, 2)
    await_price(hub, leaf, b"2")


@pytest.mark.long
def test_a_leaf_tries_to_leave_a_member_that_reaches_no_other(daemons: Daemons) -> None:
    """It returns if it finds no other, and `health` and `leaf list` give the age of their evidence."""
    hub, other = daemons.start(("hub", "other"))
    impatient = patched(
        "from peernode.features.leaves import summary_channel as it\nit.PATIENCE_S = (1.0, 3600.0)"
    )
    other.kill()
    leaf = add_leaf(daemons, hub, "shop", "read default", prefix=impatient)
    wait_until(lambda: any("reaches no other member" in line for line in uplink_events(leaf)))
    await_uplink(leaf, 2)
    wait_until(lambda: "last heard its member" in daemons.command("health", "--node", "shop").stdout)
    wait_until(lambda: "  <3" in daemons.command("leaf", "list", "--node", "hub").stdout)


@pytest.mark.long
def test_a_full_counter_is_reported_at_both_ends(daemons: Daemons) -> None:
    """The leaf gives the cause after a restart too."""
    small = patched(
        "from peernode.protocol.features.leaves.member import intake\nintake.COUNTER_ROWS_MAX = 1"
    )
    hub = daemons("hub").start(prefix=small)
    with hub.connect() as owner:
        owner.call("kv.incr", key="visits")
    leaf = add_leaf(daemons, hub, "shop", "write default")
    await_in_sync(leaf)
    with leaf.connect() as site:
        site.call("kv.incr", key="visits")
    cause = "because the counter has too many rows"
    wait_until(lambda: cause in daemons.command("leaf", "list", "--node", "hub").stdout)
    leaf.kill()
    with start_leaf(leaf).connect() as site:
        assert cause in str(site.health()["reasons"])


def test_a_change_of_grants_is_no_refusal(daemons: Daemons) -> None:
    """Each change ends the link. After refusals, the leaf would soon avoid its only member for minutes."""
    hub = daemons("hub").start()
    leaf = add_leaf(daemons, hub, "shop", prefix=patched(PROMPT_REDIAL))
    with hub.connect() as owner:
        for count in range(1, 11):
            owner.call("user.grant", name="shop", **grant_parameters(f"read default {count}/"))
            await_grants(leaf, count)
    assert "grants or their keyspaces have changed" in leaf.log.read_text()
