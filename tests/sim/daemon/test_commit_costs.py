"""Tests of the messages and round trips that locks and commits take, on whole daemons in virtual time."""

from collections import Counter
from itertools import cycle, pairwise
from types import SimpleNamespace

import pytest
import trio

from peernode.features.locks import methods as lock
from peernode.features.locks import waiting
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Put
from peernode.protocol.wire.envelope import EnvelopeSigner

from ...root_api import root_api
from .clients import KEYSPACE
from .idle_clusters import ask, idle_cluster
from .network import Direction
from .simulation import simulate

NAME, WRITES, NEAR_S, FAR_S = b"job", 20, 0.002, 0.05


@pytest.fixture
def sent(monkeypatch):
    """Count the signed messages by type, and the steps of the commit protocol by theirs."""
    counts, sign = Counter(), EnvelopeSigner.sign

    def count_and_sign(signer, payload, *arguments, **options):
        counts.update(type(it).__name__ for it in getattr(payload, "steps", [payload]))
        return sign(signer, payload, *arguments, **options)

    monkeypatch.setattr(EnvelopeSigner, "sign", count_and_sign)
    return counts


async def locking(host, method, params):
    send, receive = trio.open_memory_channel(1)
    api = root_api(host.runtime, (host.ip, 1))
    method(api, params, send.send_nowait, SimpleNamespace(login=None))
    return await receive.receive()


async def acquire(host):
    return await locking(host, waiting.acquire, waiting.LockAcquire(NAME))


async def renew(host, fence):
    return await locking(host, lock.renew, lock.LockRenew(NAME, fence=fence))


async def release(host, fence):
    return await locking(host, lock.release, lock.LockRelease(NAME, fence))


def test_uncontended_lock_operation_is_one_transaction(tmp_path, sent):
    """No quorum read precedes the compare-and-swap, and only the coordinator broadcasts the value."""

    async def scenario(simulation):
        simulation.network.latency_s = NEAR_S, NEAR_S
        host, *_ = await idle_cluster(simulation, "lww")
        await release(host, (await acquire(host))["fence"])
        await trio.sleep(1)
        sent.clear()
        for _ in range(WRITES):
            granted = await acquire(host)
            assert granted == await renew(host, granted["fence"]) == await release(host, granted["fence"])
        await trio.sleep(1)

    simulate(1, tmp_path, scenario)

    assert (sent["ReadRequest"], sent["Prepare"], sent["Batch"]) == (0, 3 * WRITES, 3 * WRITES)


@pytest.mark.long(except_for=["0"])
@pytest.mark.parametrize("seed", range(3))
def test_stale_replica_neither_grants_nor_refuses_a_lock(tmp_path, sent, seed):
    """Each request goes to another node at once, before that node has received the previous change."""

    async def scenario(simulation):
        hosts, fences = cycle(await idle_cluster(simulation, "lww", "abcde")), []
        await release(first := next(hosts), (await acquire(first))["fence"])
        await trio.sleep(1)
        for _ in range(10):
            granted = await acquire(next(hosts))
            fences.append(fence := granted["fence"])
            refusal = await acquire(next(hosts))
            assert (refusal.code, dict(refusal.details)["fence"]) == ("conflict", fence)
            assert granted == await renew(next(hosts), fence) == await release(next(hosts), fence)
            assert (
                (await renew(next(hosts), fence)).code
                == (await release(next(hosts), fence)).code
                == "conflict"
            )
        assert all(earlier < later for earlier, later in pairwise(fences))

    simulate(seed, tmp_path, scenario)

    assert sent["Prepare"] > 3 * 10 + 2, "no replica was stale"


def test_lock_operation_without_a_majority_is_not_granted(tmp_path):
    """A node that has not yet noticed that it is cut off gives advice that applies to locks."""

    async def scenario(simulation):
        host, *others = await idle_cluster(simulation, "lww")
        await release(host, (await acquire(host))["fence"])
        await trio.sleep(1)
        for other in others:
            simulation.network.cut(host.ip, other.ip)
        refusal = await acquire(host)
        assert isinstance(refusal, RequestError) and refusal.retryable and "request_id" not in refusal.hint
        granted = await acquire(others[0])
        simulation.network.heal()
        await trio.sleep(5)
        assert await renew(host, granted["fence"]) == granted

    simulate(1, tmp_path, scenario)


def test_writes_wait_for_a_voter_only_while_it_is_near(tmp_path, sent, monkeypatch):
    """Only the first write waits for a distant voter. Once that voter is near again, writes take one round."""
    far, send = set(), Direction.send

    def send_with_delay(direction, chunk):
        direction._network.latency_s = (
            FAR_S if far & {direction.sender, direction.receiver} else NEAR_S,
        ) * 2
        return send(direction, chunk)

    monkeypatch.setattr(Direction, "send", send_with_delay)
    monkeypatch.setattr("tests.sim.daemon.committer.DISK_LATENCY_S", (0.001, 0.001))

    async def waits(host):
        count = 0
        for number in range(WRITES):
            began_s = trio.current_time()
            await ask(host, lambda ref, key=b"%d" % number: Put(ref, KEYSPACE, key, b"v"))
            count += trio.current_time() - began_s > 2.5 * (2 * NEAR_S + 0.001)  # two rounds take no longer
        return count

    async def scenario(simulation):
        host, _, third = await idle_cluster(simulation, "coordinated")
        assert await waits(host) == 0
        far.add(third.ip)
        assert await waits(host) == 1
        far.clear()
        await trio.sleep(1)
        sent.clear()
        assert (await waits(host), sent["Accept"]) == (0, 1)

    simulate(1, tmp_path, scenario)
