"""Clocks that lose time change no data: after a power cut, after a pause, and when a time service corrects them."""

import os
import re
import signal
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.clock_checks import DAY_S, HOUR_S, await_clocks, await_right_time, clock_of, contents
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import add_leaf, await_uplink
from ..harness.wrong_clock import Clock

NO_GRACE = "from peernode.protocol import majority_time\nmajority_time.RESUME_S = 0"
"""Code that lets paused clocks vote at once, so that a test need not wait for their effect."""


def start(daemons: Daemons, tmp_path: Path, names: str, *, is_synchronized: bool) -> dict[Daemon, Clock]:
    """Start a cluster whose clocks are right, and wait until each node has measured the others."""
    clocks = {daemons(name): Clock(tmp_path, name, 0) for name in names}
    first = next(iter(clocks))
    for node, clock in clocks.items():
        if is_synchronized:
            clock.synchronize()
        node.start(*(() if node is first else ("--seed", first.address)), prefix=clock.prefix_with(NO_GRACE))
    await_clocks(*clocks)
    return clocks


def write_on_each(nodes, name: str, *, acks: int) -> None:
    for node in nodes:
        with node.connect() as client:
            client.put(f"{name}/{node.name}", "v", ttl=600, acks=acks)


def assert_unchanged(nodes, expected: dict) -> None:
    for node in nodes:
        wait_until(lambda node=node: contents(node) == expected)
        assert "clock.mended" not in node.log.read_text()


@pytest.mark.parametrize(("behind_s", "is_synchronized"), [(40 * 60, True), (30 * DAY_S, False)])
def test_power_cut_changes_no_data(daemons: Daemons, tmp_path: Path, behind_s, is_synchronized) -> None:
    """All machines boot behind, and meet before the time server. One of them has missed a write and a delete."""
    clocks = start(daemons, tmp_path, "abc", is_synchronized=is_synchronized)
    a, b, c = nodes = list(clocks)
    with c.connect() as client:
        client.put("overwritten", "old", acks=2)
        client.put("deleted", "old", acks=2)
    c.terminate()
    write_on_each([a, b], "before", acks=1)
    with a.connect() as client:
        client.delete("deleted")
        client.put("overwritten", "new", acks=1)
    expected = contents(a)
    a.kill()
    b.kill()

    for node, clock in clocks.items():
        clock.lose_power(behind_s)
        node.launch(prefix=clock.prefix)
    for node in nodes:
        node.await_ready()
    await_clocks(*nodes)
    write_on_each(nodes, "during", acks=2)
    with a.connect() as client:
        reasons = client.health()["reasons"]
    expected |= {key: item for key, item in wait_until(lambda: contents(a)).items() if b"during" in key}
    for clock in clocks.values():
        clock.synchronize()
    await_right_time(*nodes)

    assert len(expected) == 6
    assert_unchanged(nodes, expected)
    assert any("this machine's clock is off" in reason for reason in reasons)


@pytest.mark.parametrize("is_cut", [True, False])
def test_members_return_behind_after_a_week(daemons: Daemons, tmp_path: Path, is_cut) -> None:
    """Their clocks have not gone back, and are the majority. The third member may have booted behind too."""
    clocks = start(daemons, tmp_path, "abc", is_synchronized=False)
    stayer, *away = nodes = list(clocks)
    wait_until(lambda: write_on_each(nodes, "before", acks=2) or stayer.state_of("c") == "alive")
    for node in away:
        node.terminate()
    clocks[stayer].let_pass(7 * DAY_S)
    wait_until(lambda: contents(stayer) == {})
    write_on_each([stayer], "during", acks=0)
    expected = contents(stayer)
    if is_cut:
        stayer.kill()
        clocks[stayer].lose_power(40 * 60)
        stayer.start(prefix=clocks[stayer].prefix)
    for node in away:
        clocks[node].set(7 * DAY_S - 40 * 60)
        node.start("--seed", stayer.address, prefix=clocks[node].prefix)
    await_clocks(*nodes)

    assert list(expected) == [b"during/a"]
    assert_unchanged(nodes, expected)


@pytest.mark.parametrize("is_synchronized", [True, False])
def test_paused_machines_change_no_data(daemons: Daemons, tmp_path: Path, is_synchronized) -> None:
    """Two of three machines lose 40 minutes together. The third keeps its time and its entries."""
    clocks = start(daemons, tmp_path, "abc", is_synchronized=is_synchronized)
    *paused, right = nodes = list(clocks)
    write_on_each(nodes, "before", acks=2)
    for node in nodes:
        os.kill(node.pid, signal.SIGSTOP)
    clocks[right].let_pass(40 * 60)
    os.kill(right.pid, signal.SIGCONT)
    write_on_each([right], "during", acks=0)
    expected = wait_until(lambda: contents(right))
    for node in paused:
        os.kill(node.pid, signal.SIGCONT)

    wait_until(lambda: all(clock_of(node)["offsets_ms"]["c"] > 39 * 60_000 for node in paused))
    wait_until(lambda: all(offset_ms < -39 * 60_000 for offset_ms in clock_of(right)["offsets_ms"].values()))
    if not is_synchronized:  # the paused nodes follow the third, or it would follow them
        wait_until(lambda: all(clock_of(node)["correction_ms"] > 39 * 60_000 for node in paused))
        write_on_each(nodes, "after", acks=2)
        expected = contents(right)
    assert abs(clock_of(right)["correction_ms"]) < 60_000
    wait_until(lambda: any(clock_of(node)["suspect"] for node in nodes))
    for node in paused:
        clocks[node].synchronize(40 * 60)
    assert b"during/c" in expected and b"before/c" not in expected
    assert_unchanged(nodes, expected)


@pytest.mark.parametrize("behind_s", [DAY_S, 40 * 60])
def test_hub_that_boots_behind_changes_no_sale(daemons: Daemons, tmp_path: Path, behind_s) -> None:
    """A hub was off for a day, so nothing shows it that its clock is behind. The leaf does not follow it back."""
    ((hub, hub_clock),) = start(daemons, tmp_path, "h", is_synchronized=False).items()
    leaf_clock, address = Clock(tmp_path, "shop", 0), hub.address
    leaf = add_leaf(daemons, hub, "shop", "write default", prefix=leaf_clock.prefix)
    write_on_each([hub], "before", acks=0)
    wait_until(lambda: contents(leaf))
    hub.kill()
    leaf_clock.let_pass(DAY_S)
    write_on_each([leaf], "during", acks=0)
    expected = contents(leaf)

    hub_clock.set(DAY_S - behind_s)
    hub.start(listen=address, prefix=hub_clock.prefix)
    await_uplink(leaf, 2)
    wait_until(lambda: b"during/shop" in (contents(hub) or {}))  # the upload waits for no time service
    hub_clock.synchronize(DAY_S)
    assert list(expected) == [b"during/shop"]
    assert_unchanged([hub], expected)
    assert contents(leaf) == expected


@pytest.mark.parametrize("is_noticed", [True, False])
def test_time_service_sets_cluster_time_at_once(daemons: Daemons, tmp_path: Path, is_noticed) -> None:
    """A key that is written after the clock was set keeps its TTL. Any other jump would wait for a minute."""
    node, clock = daemons("a"), Clock(tmp_path, "a", -DAY_S)
    patient = clock.prefix_with("from peernode.protocol import clock\nclock.JUMP_HOLD_S = 3600")
    node.start(prefix=patient)
    write_on_each([node], "before", acks=0)
    node.kill()
    clock.lose_power(2 * DAY_S if is_noticed else DAY_S)
    node.start(prefix=patient)
    clock.synchronize()

    def outlasts_the_step() -> bool:
        write_on_each([node], "after", acks=0)
        return list(contents(node)) == [b"after/a"]

    wait_until(outlasts_the_step)
    await_right_time(node)
    assert list(contents(node)) == [b"after/a"]


def peak_mib(node: Daemon) -> int:
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text())[1]) // 1024


def test_repair_of_a_large_store_takes_little_memory(daemons: Daemons, tmp_path: Path) -> None:
    """A node shortens the TTLs of 60 MB from a fast clock without holding them, and accepts writes meanwhile."""
    node, clock = daemons("a"), Clock(tmp_path, "a", HOUR_S)
    node.start(prefix=clock.prefix)
    with node.connect() as client:
        for batch in range(60):
            client.put_many({f"{batch}/{number}": bytes(20_000) for number in range(50)}, ttl=600)
    node.terminate()
    clock.lose_power(0)
    node.start(prefix=clock.prefix)
    before_mib = peak_mib(node)

    clock.synchronize()
    with node.connect() as client:
        wait_until(lambda: client.put("0/0", "new") and "clock.mended" in node.log.read_text())
        assert peak_mib(node) - before_mib < 60
        assert client.get("0/0").value == b"new"
        assert sum(len(item.value) == 20_000 for item in client.scan("")) == 2999
        item = client.get("59/49")
        assert item.expires_in_ms <= 600_000
