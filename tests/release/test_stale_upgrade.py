"""A rolling upgrade from 1.0 changes no value, although each machine boots with a stale clock."""

from pathlib import Path

import pytest

from ..e2e.harness.clock_checks import DAY_S, await_clocks, await_right_time, contents
from ..e2e.harness.daemons import Daemons
from ..e2e.harness.wrong_clock import Clock
from ..waiting import wait_until
from . import VERSION_1_0
from .released import released, released_code

pytestmark = pytest.mark.slow


def test_rolling_upgrade_with_stale_clocks(daemons: Daemons, tmp_path: Path, tmp_path_factory) -> None:
    """Each node overwrites a key and adds a session after each step. A time service sets the clocks at the end."""
    clocks = {daemons(name): Clock(tmp_path, name, 0) for name in "abc"}
    first, *_ = nodes = list(clocks)
    expected: dict[bytes, bytes] = {}

    def has_values(node) -> bool:
        return {key: value for key, (value, _) in (contents(node) or {}).items()} == expected

    def write_on_each(step: str) -> None:
        await_clocks(*nodes)
        daemons.await_links()
        for node in nodes:
            expected.update({b"shared": (name := f"{step}/{node.name}".encode()), name: b"session"})
            with node.connect() as client:
                client.put("shared", name, acks=2)
                client.put(name, "session", ttl=3600, acks=2)
        wait_until(lambda: all(map(has_values, nodes)))

    with released(released_code(VERSION_1_0, tmp_path_factory)):
        for node in nodes:
            node.start(*(() if node is first else ("--seed", first.address)), prefix=clocks[node].prefix)
    write_on_each("old")
    for node in nodes:
        assert node.terminate() == 0
        clocks[node].lose_power(30 * DAY_S)
        node.start(listen=node.address, prefix=clocks[node].prefix)
        write_on_each(node.name)
    for clock in clocks.values():
        clock.synchronize()
    await_right_time(*nodes)
    write_on_each("set")
