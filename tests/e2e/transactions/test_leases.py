"""Real daemons count a lease from its last renewal, and grant free locks whatever their clocks show."""

import time
from pathlib import Path

import pytest

from peernode import Conflict
from peernode.features.locks.lease_tracking import CURRENT_KEYSPACE, digest_of
from peernode.protocol.limits import CLOCK_RATE_RATIO_MAX
from peernode.system.boot_clock import boot_time_s

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.wrong_clock import Clock
from ..redis.resp import RespClient
from ..redis.servers import free_port

TTL_MS = 1000


def outlast_lease() -> None:
    """Wait until a lease that began before this call has ended. Any request would begin the count."""
    end_s = boot_time_s() + TTL_MS / 1000 * (CLOCK_RATE_RATIO_MAX + 0.02)
    wait_until(lambda: boot_time_s() > end_s, what="the end of the lease")


@pytest.mark.long
def test_expired_lock_is_granted_at_the_first_request(daemons: Daemons) -> None:
    """`lock --wait 0s` runs its command on a node that has seen the last renewal of a holder that is gone."""
    a, b, _ = daemons.start("abc")
    with a.connect() as on_a, b.connect() as on_b:
        on_a.release(on_a.acquire("first", wait=60))
        on_a.call("lock.acquire", name=b"job", ttl_ms=TTL_MS)
        wait_until(lambda: on_b.get("job", keyspace="locks") is not None)
    a.kill()
    outlast_lease()
    assert daemons.command("lock", "job", "--node", "b", "--wait", "0s", "--", "true").returncode == 0


def test_count_survives_a_crash(daemons: Daemons, tmp_path: Path) -> None:
    """After `kill -9`, an expired lock is granted at once, and a held one is not, although the clock is ahead."""
    node = daemons("a").start()
    with node.connect() as client:
        client.call("lock.acquire", name=b"held", ttl_ms=600_000)
        client.call("lock.acquire", name=b"job", ttl_ms=TTL_MS)
    digest = digest_of((CURRENT_KEYSPACE, b"job"))
    wait_until(
        lambda: any(digest in file.read_bytes() for file in daemons.home.rglob("leases")), what="a save"
    )
    node.kill()
    outlast_lease()
    with node.start(prefix=Clock(tmp_path, "a", 3600).prefix).connect() as client:
        client.call("lock.acquire", name=b"job")
        with pytest.raises(Conflict):
            client.call("lock.acquire", name=b"held")


@pytest.mark.parametrize("offset_s", [-3600, pytest.param(None, id="1970", marks=pytest.mark.long)])
def test_clock_is_behind(daemons: Daemons, tmp_path: Path, offset_s: int | None) -> None:
    """Free locks are granted with higher tokens, and a Redis client is told no more than the lease it asked for."""
    node, port = daemons("a").start(), free_port()
    with node.connect() as client:
        client.release(before := client.acquire("old"))
    node.terminate()
    clock = Clock(tmp_path, "a", offset_s or 60 - time.time())
    node.start("--redis", f"127.0.0.1:{port}", "--redis-locks", "lock:*", prefix=clock.prefix)
    with node.connect() as client, RespClient(port) as redis:
        for name in (b"new", b"old"):
            assert client.call("lock.acquire", name=name)["fence"] >= before.fence + (name == b"old")
        assert redis("SET", "lock:a", "one", "NX", "PX", "600000") == b"+OK\r\n"
        assert 0 < int(redis("PTTL", "lock:a")[1:]) <= 600_000
