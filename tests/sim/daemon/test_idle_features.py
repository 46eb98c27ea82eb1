"""Tests that features cause no traffic and no work while nothing happens, on whole daemons in virtual time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from peernode.api.api import DaemonState
from peernode.api.data import kv
from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Put
from peernode.protocol.wire.envelope import EnvelopeSigner

from .clients import KEYSPACE
from .runs import form_cluster
from .simulation import Host, Simulation, simulate

SETTLE_S = 15.0
FAILOVER_S = 3.0


@pytest.fixture
def messages(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the signed messages by type, except those of the membership layer's heartbeats."""
    counts, sign = Counter[str](), EnvelopeSigner.sign

    def count_and_sign(signer, payload, *arguments, **options):
        counts.update({type(payload).__name__} - {"Heartbeat"})
        return sign(signer, payload, *arguments, **options)

    monkeypatch.setattr(EnvelopeSigner, "sign", count_and_sign)
    return counts


async def idle_cluster(simulation: Simulation, policy: str, names: str = "abc") -> list[Host]:
    hosts = [simulation.host(name) for name in names]
    await form_cluster(simulation, hosts, policy)
    await ask(hosts[0], lambda ref: Put(ref, KEYSPACE, b"key", b"1"))
    await trio.sleep(SETTLE_S)
    return hosts


async def ask(host: Host, request: Callable[[object], object]) -> object:
    outcome = await host.ask(request)
    assert not isinstance(outcome, RequestError), outcome
    return outcome


async def call(host: Host, method: Callable[..., None], params: object, *more: object) -> dict:
    """Call a method of the client API, and return its response."""
    send, receive = trio.open_memory_channel[object](1)
    method(DaemonState(host.runtime, "", "", (host.ip, 1)).root_view(), params, send.send_nowait, *more)
    response = await receive.receive()
    assert isinstance(response, dict), response
    return response


def primary_of(hosts: list[Host]) -> Host | None:
    keyspace = hosts[0].runtime.node.root_store.primary_keyspace_id(KEYSPACE)
    return next((it for it in hosts if it.runtime.core.components.primaries.failover.fence(keyspace)), None)


def test_idle_primary_is_not_polled(tmp_path: Path, messages: Counter[str]) -> None:
    """An idle primary keyspace causes no message, yet the first read on each node reports a small lag."""

    async def scenario(simulation: Simulation) -> None:
        hosts = await idle_cluster(simulation, "primary")
        messages.clear()
        await trio.sleep(20)
        assert not messages
        for host in hosts:
            assert (await call(host, kv.get, kv.KvGet(key=b"key", keyspace=KEYSPACE)))["lag_ms"] < 1000

    simulate(1, tmp_path, scenario)


def test_idle_primary_fails_over(tmp_path: Path) -> None:
    """Another voter takes over from an idle primary that falls silent, although no client asks for it."""

    async def scenario(simulation: Simulation) -> None:
        hosts = await idle_cluster(simulation, "primary")
        old = primary_of(hosts)
        others = [it for it in hosts if it is not old]
        for host in others:
            simulation.network.cut(host.ip, old.ip)
        assert await simulation.until(lambda: primary_of(others) is not None, "a failover") <= FAILOVER_S
        assert isinstance(await ask(others[0], lambda ref: Put(ref, KEYSPACE, b"key", b"2")), TxnCommitted)

    simulate(1, tmp_path, scenario)


def test_reader_makes_voters_replace_mute_primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A primary with healthy links that answers no poll is replaced, even if only a non-voter has a client."""

    async def scenario(simulation: Simulation) -> None:
        hosts = await idle_cluster(simulation, "primary", "abcd")
        old = primary_of(hosts)
        reader = next(
            it for it in hosts if not it.runtime.core.components.transactions.voter_sets.is_voter_anywhere
        )
        failover = old.runtime.core.components.primaries.failover
        monkeypatch.setattr(failover, "fence", lambda _: None)
        assert (await call(reader, kv.get, kv.KvGet(key=b"key", keyspace=KEYSPACE)))["lag_ms"] > 10_000
        assert await simulation.until(lambda: primary_of(hosts) is not None, "a failover") <= FAILOVER_S

    simulate(1, tmp_path, scenario)
