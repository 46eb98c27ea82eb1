"""A TTL that was set under a fast clock is corrected, or `health` says that it may last too long."""

import pytest
import trio

from peernode.admin.diagnostics.health import health_findings
from peernode.protocol.clock import JUMP_HOLD_S
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, Put, Touch

from .network import HOST
from .restarts import DAY_MS, restart
from .simulation import simulate
from .user_changes import api_of, start

TTL_MS = 600_000


def ttl_findings(host):
    HOST.set(host.ip)
    return [it["text"] for it in health_findings(api_of(host)) if "TTL" in it["text"]]


async def write_under_fast_clock(simulation, size, ttl_ms):
    hosts = await start(simulation, size)
    await restart(hosts, DAY_MS)
    await hosts[0].ask(lambda ref: Put(ref, "default", b"session", b"v", ttl_ms))
    assert not ttl_findings(hosts[0])
    return hosts


def test_lone_node_resumes_after_its_clock_has_gone_back(tmp_path):
    """Nothing shows whether the clock was fast or is stale now. The TTL holds, and `health` names the clock."""

    async def scenario(simulation):
        (host,) = await write_under_fast_clock(simulation, 1, TTL_MS)
        await restart([host], 0)
        entry = host.runtime.node.root_store.get("default", b"session", now := host.environment.now())
        assert 0.9 * TTL_MS < entry.expires_ms - host.runtime.node.time_ms(now) <= TTL_MS
        assert not ttl_findings(host)
        assert any("continues from there" in finding["text"] for finding in health_findings(api_of(host)))

    simulate(0, tmp_path, scenario)


def test_lone_node_moves_the_ttls_of_its_run(tmp_path):
    """It needs no other clock, because it has measured how much of each TTL has passed."""

    async def scenario(simulation):
        (host,) = await write_under_fast_clock(simulation, 1, TTL_MS)
        host.environment.skew_ms = 0
        await trio.sleep(JUMP_HOLD_S + 4)
        entry = host.runtime.node.root_store.get("default", b"session", now := host.environment.now())
        assert 0.85 * TTL_MS < entry.expires_ms - host.runtime.node.time_ms(now) <= TTL_MS
        assert not ttl_findings(host)

    simulate(0, tmp_path, scenario)


def test_lone_node_names_its_long_ttls(tmp_path):
    """No other clock confirms one that is set back by hand. The finding ends when the TTL is set again."""

    async def scenario(simulation):
        (host,) = await write_under_fast_clock(simulation, 1, TTL_MS)
        await restart([host], DAY_MS)
        host.environment.skew_ms = 0
        await trio.sleep(JUMP_HOLD_S + 2)
        (text,) = ttl_findings(host)
        assert "24.0 h" in text
        await host.ask(lambda ref: Touch(ref, "default", b"session", TTL_MS))
        assert not ttl_findings(host)

    simulate(0, tmp_path, scenario)


@pytest.mark.parametrize(("size", "ttl_ms"), [(1, None), (2, TTL_MS)])
def test_no_finding_without_a_long_ttl(tmp_path, size, ttl_ms):
    """There is nothing to report if no key has a TTL, or if the clocks of other members have led to a repair."""

    async def scenario(simulation):
        hosts = await write_under_fast_clock(simulation, size, ttl_ms)
        await restart(hosts, 0, is_synchronized=size > 1)
        await simulation.until(lambda: not any(map(ttl_findings, hosts)), "the end of the finding")

    simulate(0, tmp_path, scenario)


@pytest.mark.parametrize("policy", ["coordinated", "primary"])
def test_keyspaces_with_voters_have_no_ttls(tmp_path, policy):
    """Their entries cannot be refreshed by one node, so a TTL there could not be corrected."""

    async def scenario(simulation):
        (host,) = await start(simulation, 1)
        await host.ask(lambda ref: CreateKeyspace(ref, "voted", policy))
        await trio.sleep(3)
        assert not isinstance(await host.ask(lambda ref: Put(ref, "voted", b"k", b"v")), RequestError)
        put = await host.ask(lambda ref: Put(ref, "voted", b"k", b"v", TTL_MS))
        touch = await host.ask(lambda ref: Touch(ref, "voted", b"k", TTL_MS))
        assert (put.code, touch.code) == ("invalid", "invalid")

    simulate(0, tmp_path, scenario)
