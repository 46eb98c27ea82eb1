"""Tests that features cause no traffic and no work while nothing happens, on whole daemons in virtual time."""

import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from peernode.api.data import kv
from peernode.features.locks import methods as lock
from peernode.features.locks import waiting
from peernode.protocol.commit.reconfig.voter_sets import VoterSets
from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.core.completeness import Completeness
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.inputs import CreateKeyspace, Put
from peernode.protocol.wire.envelope import EnvelopeSigner

from .clients import KEYSPACE
from .idle_clusters import PLACEMENT, SETTLE_S, ask, call, idle_cluster, put_in_shard, replica_of
from .runs import form_cluster
from .simulation import Host, Simulation, simulate

FAILOVER_S = 3.0
DELETE_SHARD_ROW = "DELETE FROM shard_entry WHERE key = CAST('key' AS BLOB)"


@pytest.fixture
def messages(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the signed messages by type, except those of the membership layer's heartbeats."""
    counts, sign = Counter[str](), EnvelopeSigner.sign

    def count_and_sign(signer, payload, *arguments, **options):
        counts.update({type(payload).__name__} - {"Heartbeat"})
        return sign(signer, payload, *arguments, **options)

    monkeypatch.setattr(EnvelopeSigner, "sign", count_and_sign)
    return counts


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


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, *names: str) -> Counter[str]:
    calls = Counter[str]()
    for name in names:

        def counted(*arguments, name=name, method=getattr(owner, name)):  # noqa: B008
            calls[name] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)
    return calls


async def idle_shards(simulation: Simulation) -> list[Host]:
    """Return three hosts that hold all shards of a keyspace with one key, and whose replicas have gone to sleep."""
    hosts = [simulation.host(name) for name in "abc"]
    await form_cluster(simulation, hosts, "lww")
    await ask(hosts[0], lambda ref: CreateKeyspace(ref, "big", "lww", placement=PLACEMENT))
    await simulation.until(lambda: all(map(replica_of, hosts)), "the replicas")
    await put_in_shard(hosts[0])
    await trio.sleep(2 * SETTLE_S)
    return hosts


def test_idle_shards_sleep(tmp_path: Path, messages: Counter[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Idle shard replicas send nothing and run their timers once a minute, yet notice an expiry on time."""
    calls = count_calls(monkeypatch, ShardReplica, "tick")

    async def scenario(simulation: Simulation) -> None:
        hosts = await idle_shards(simulation)
        messages.clear()
        calls.clear()
        await trio.sleep(60)
        assert not messages
        assert calls["tick"] <= 6 * PLACEMENT.shards * len(hosts)  # a tick, and the steps of a GC pass
        await put_in_shard(hosts[0], ttl_ms=20_000)
        await trio.sleep(21.5)
        assert [replica_of(it).components.replica.digests.durable.keys for it in hosts] == [0, 0, 0]

    simulate(1, tmp_path, scenario)


def test_idle_shard_repairs_lost_row(tmp_path: Path) -> None:
    """A row that an idle replica's disk has lost comes back, although the peers had stopped sending statuses."""

    async def scenario(simulation: Simulation) -> None:
        hosts = await idle_shards(simulation)
        await hosts[1].kill()  # so that no cache holds the row
        await hosts[1].start()
        await trio.sleep(2 * SETTLE_S)
        replica = replica_of(hosts[1])
        with closing(sqlite3.connect(hosts[1].directory / "store.sqlite")) as database, database:
            assert database.execute(DELETE_SHARD_ROW).rowcount == 1
        replica.components.replica.digests.restart_scrub(is_urgent=False)
        await simulation.until(lambda: "store.altered" in hosts[1].log.getvalue(), "the scrub")
        await simulation.until(lambda: replica.components.replica.digests.durable.keys == 1, "the repair")
        await simulation.until(lambda: replica.completeness is Completeness.CURRENT, "the end of the damage")

    simulate(1, tmp_path, scenario)


def test_idle_voters_examine_no_keyspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The periodic checks of an idle voter do not look at its keyspaces, so their number does not matter."""
    calls = count_calls(monkeypatch, VoterSets, "configured_voters", "pending_groups")

    async def scenario(simulation: Simulation) -> None:
        hosts = await idle_cluster(simulation, "coordinated")
        assert not any(it.runtime.node.is_unready_voter for it in hosts)
        calls.clear()
        await trio.sleep(5)
        assert not any(it.runtime.node.is_unready_voter for it in hosts)
        assert not calls

    simulate(1, tmp_path, scenario)


def test_lock_renewal_takes_two_syncs(tmp_path: Path) -> None:
    """Each voter syncs once for its vote on a renewal, and once for the value, the outcome and the cleanup."""
    syncs, renewals, client = Counter[str](), 10, SimpleNamespace(login=None)

    async def scenario(simulation: Simulation) -> None:
        simulation.network.latency_s = (0.002, 0.002)
        hosts = await idle_cluster(simulation, "lww")
        fence = (await call(hosts[0], waiting.acquire, waiting.LockAcquire(b"job"), client))["fence"]
        await trio.sleep(1)
        for host in hosts:
            host.runtime.disk.on_durable.append(lambda *_, name=host.name: syncs.update([name]))
        for _ in range(renewals):
            await call(hosts[0], lock.renew, lock.LockRenew(b"job", fence=fence), client)
            await trio.sleep(1)

    simulate(1, tmp_path, scenario)

    assert all(renewals <= syncs[name] <= 2 * renewals + 2 for name in "abc"), syncs
