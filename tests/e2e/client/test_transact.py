"""Tests of `transact`, `LockLost`, and durations that are given as a `timedelta`."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import anyio
import pytest

import peernode
from peernode import AsyncTransaction, Client, Conflict, LockLost, Transaction, UnknownOutcome
from peernode.client.blobs import Blobs

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, daemons_in
from ..harness.ordering import paused

pytestmark = pytest.mark.fast

MINUTE = timedelta(seconds=DEADLINE_S)


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("transact")) as daemons:
        with daemons("a").start().connect() as node:
            node.create_keyspace("stock", "coordinated")
        yield daemons.all[0]


@pytest.fixture(params=["client", "cluster"])
def node(daemon: Daemon, request: pytest.FixtureRequest) -> Iterator[Client]:
    path = daemon.directory / "sock"
    is_pool = request.param == "cluster"
    with (
        peernode.Cluster([str(path)], timeout_s=MINUTE)
        if is_pool
        else peernode.connect_sync(path, timeout_s=MINUTE) as client
    ):
        client.put("tea", "0", keyspace="stock")
        yield client


def add_one(transaction: Transaction) -> int:
    count = int(transaction.get("tea")) + 1
    transaction.put("tea", str(count))
    return count


def test_concurrent_work_commits_once_each(node: Client) -> None:
    """Each of many threads gets the result of its one attempt that committed."""
    with ThreadPoolExecutor(8) as threads:
        counts = threads.map(lambda _: node.transact("stock", add_one, wait=MINUTE), range(16))
        assert sorted(counts) == list(range(1, 17))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_async_work_is_repeated(daemon: Daemon, node: Client, backend: str) -> None:
    """The async client awaits `work` again after a conflict, also through a `Cluster`."""
    path, seen = daemon.directory / "sock", []

    async def work(transaction: AsyncTransaction) -> int:
        seen.append(int(await transaction.get("tea")))
        if len(seen) < 3:
            node.transact("stock", add_one)
        transaction.put("tea", str(seen[-1] + 10))
        return seen[-1]

    async def main() -> int:
        is_pool = isinstance(node, peernode.Cluster)
        async with peernode.Cluster([str(path)]) if is_pool else peernode.connect(path) as tasks:
            return await tasks.transact("stock", work, wait=MINUTE)

    assert anyio.run(main, backend=backend) == 2
    assert node.get("tea", keyspace="stock", level="quorum").value == b"12"


@pytest.mark.parametrize("key", ["tea", "unread"])
def test_failed_expectation_is_not_repeated(node: Client, key: str) -> None:
    """An `expect` that fails although no key has changed raises at once, even if its key was read."""
    attempts = []

    def work(transaction: Transaction) -> None:
        attempts.append(add_one(transaction))
        transaction.expect(key, value="plenty")

    with pytest.raises(Conflict):
        node.transact("stock", work, wait=MINUTE)
    assert attempts == [1]


def test_errors_of_the_work_are_not_repeated(node: Client) -> None:
    """Even a `Conflict` passes if `work` raises it, and nothing is written. `async` work is refused."""
    attempts = []

    def work(transaction: Transaction) -> None:
        attempts.append(add_one(transaction))
        node.put("tea", "5", keyspace="stock", if_absent=True)

    async def async_work(transaction: Transaction) -> None:
        add_one(transaction)

    with pytest.raises(Conflict):
        node.transact("stock", work)
    with pytest.raises(TypeError, match="async"):
        node.transact("stock", async_work)
    assert (attempts, node.get("tea", keyspace="stock", level="quorum").value) == ([1], b"0")


def test_wait_limits_the_attempts(node: Client) -> None:
    """Work that always conflicts ends with its last `Conflict`, which a server may treat like an outage."""

    def work(transaction: Transaction) -> None:
        add_one(transaction)
        node.transact("stock", add_one)

    with pytest.raises(Conflict) as raised:
        node.transact("stock", work, wait=timedelta(milliseconds=50))
    assert raised.value.retryable


def test_mistakes_are_named(node: Client) -> None:
    """A keyspace that was never created is not called `lww`, and a number is refused where it is written."""
    with pytest.raises(peernode.PeernodeError, match="'stok' does not exist"):
        node.transact("stok", add_one)
    with pytest.raises(peernode.PeernodeError, match="'tea' must be text or bytes, not int"):
        node.transact("stock", lambda transaction: transaction.put("tea", 1))


def test_unknown_outcome_is_not_repeated(daemon: Daemon, node: Client) -> None:
    """A commit without a response raises, because a second attempt could apply the work twice."""
    attempts = []

    def work(transaction: Transaction) -> None:
        attempts.append(add_one(transaction))
        node.timeout_s = 0.1
        pause.enter_context(paused(daemon.pid))

    with ExitStack() as pause, pytest.raises(UnknownOutcome):
        node.transact("stock", work, wait=MINUTE)
    assert attempts == [1]


def test_lost_lock_differs_from_a_taken_one(daemon: Daemon, node: Client) -> None:
    """Only a lock that this process held raises `LockLost`, which is a `Conflict` with the same code."""
    lease = node.acquire("job", ttl=MINUTE, wait=MINUTE)
    with pytest.raises(Conflict) as taken, node.lock("job", wait=timedelta(0)):
        pass
    assert not isinstance(taken.value, LockLost)
    node.release(lease)
    with pytest.raises(LockLost) as lost:
        node.renew(lease)
    assert lost.value.code == taken.value.code and lease.left_s <= 0

    with pytest.raises(LockLost), node.lock("job", ttl=1, wait=MINUTE) as lease, paused(daemon.pid):
        wait_until(lambda: lease.left_s <= 0)


def test_async_block_raises_lock_lost(daemon: Daemon) -> None:
    """The async client cancels the block, and raises `LockLost`."""

    async def main() -> None:
        async with (
            peernode.connect(daemon.directory / "sock", timeout_s=MINUTE) as node,
            node.lock("task", ttl=timedelta(seconds=1), wait=MINUTE),
        ):
            with paused(daemon.pid):
                await anyio.sleep_forever()

    with pytest.raises(LockLost):
        anyio.run(main)


def test_every_duration_may_be_a_timedelta(node: Client) -> None:
    """A `timedelta` means its seconds, and results stay numbers."""
    day, day_ms = timedelta(days=1), pytest.approx(86_400_000, abs=1000 * DEADLINE_S)
    node.put("put", "1", ttl=day)
    node.put_many({"many": "1"}, ttl=day)
    node.incr("incr", ttl=day)
    node.put("touch", "1")
    node.touch("touch", day)
    assert [node.get(key).expires_in_ms for key in ("put", "many", "incr", "touch")] == [day_ms] * 4
    node.cache_put("cached", "1", ttl=day)
    assert node.cache_get("cached").expires_in_ms == day_ms
    with node.register("alive", silence=MINUTE), node.watch("none/", changes_only=True) as changes:
        assert changes.hear(timedelta(0)) is None
    for feed in (node.subscribe("none"), node.cache_subscribe("none")):
        with feed:
            assert feed.hear(timedelta(0)) is None
    assert node.timeout_s == DEADLINE_S
    assert Blobs(node, stall_s=MINUTE)._calls.stall_s == DEADLINE_S
    check = peernode.HealthCheck(
        "tcp://127.0.0.1:1", every_s=day, timeout_s=MINUTE, healthy_s=day, degraded_s=day
    )
    assert (check.every_s, check.timeout_s) == (86_400, DEADLINE_S)
    breaker = peernode.CircuitBreaker(1, day)
    with pytest.raises(LookupError), breaker:
        raise LookupError
    assert breaker.state == "open"
