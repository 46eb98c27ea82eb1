"""The key of a Redis lock exists for exactly as long as `SET NX` is refused."""

from types import SimpleNamespace

import trio

from peernode.features.locks import methods as lock
from peernode.frontends.redis.commands import locks

from .lease_scripts import TTL_S, WAIT_S, Cluster, script
from .network import HOST
from .simulation import Host

NIL = b"$-1\r\n"


async def ask(cluster: Cluster, host: Host, command: str) -> bytes:
    """Run a command on the lock `job`, and return the reply."""
    send, receive = trio.open_memory_channel(1)
    session = SimpleNamespace(
        context=SimpleNamespace(api=cluster.apis[host.runtime]),
        login=None,
        null=NIL,
        defer_reply=lambda: SimpleNamespace(send=send.send_nowait),
    )
    cluster.patch.setattr(locks, "lock_name", lambda _, key: key)
    HOST.set(host.ip)
    locks.LOCK_HANDLERS[command](session, b"job", [])
    return await receive.receive()


async def ended_lease(cluster: Cluster) -> None:
    a, b, _ = await cluster.start("lan lan lan")
    await cluster.must_acquire(a)
    await trio.sleep(TTL_S / 2)
    assert 4000 < int((await ask(cluster, b, "pttl"))[1:]) <= 5000
    await trio.sleep(WAIT_S - TTL_S / 2 - 0.5)
    assert (await ask(cluster, b, "pttl"), await cluster.acquire(b)) == (b":1\r\n", False)
    await trio.sleep(1)
    assert (await ask(cluster, b, "pttl"), await cluster.acquire(b)) == (b":-2\r\n", True)
    await trio.sleep(TTL_S + 1)
    assert (await ask(cluster, b, "del"), await cluster.acquire(a)) == (b":1\r\n", True)


async def lease_across_a_partition(cluster: Cluster) -> None:
    (host,) = await cluster.start("lan")
    await cluster.must_acquire(host)
    claim = lock.LockClaim(7, 1, lock.LockValue(cluster.fence() + 1, "other", ttl_ms=int(1000 * TTL_S)))
    cluster.patch.setattr(lock, "superseded_claims", lambda *_: [claim])
    assert (await ask(cluster, host, "exists"), await cluster.acquire(host)) == (b":1\r\n", False)
    assert await ask(cluster, host, "peernode|fence") == NIL
    await trio.sleep(WAIT_S + 0.5)
    assert (await ask(cluster, host, "exists"), await cluster.acquire(host)) == (b":0\r\n", True)


def test_ended_lease_is_held_until_the_takeover() -> None:
    """The TTL never promises more than the lease, and a late release frees the lock at once."""
    script(ended_lease)()


def test_lease_from_the_other_side_of_a_partition_is_visible() -> None:
    """The key exists although the lease on this side is lost, and its fencing token is not shown."""
    script(lease_across_a_partition)()
