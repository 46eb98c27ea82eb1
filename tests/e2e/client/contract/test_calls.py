"""Tests that no form of the client hangs, or tells a caller something false, while its one daemon runs."""

from datetime import UTC, datetime
from functools import partial

import anyio
import pytest
from freezegun import freeze_time

from peernode import Conflict, PeernodeError, TimedOut, UnknownOutcome

from ....waiting import DEADLINE_S
from ...harness.ordering import paused
from .forms import case, errors_in, gather, outcome_of, unique

LARGE = 100_000
SHORT_TIMEOUT_S = 0.2


@case
async def test_burst_of_large_reads_and_writes(form, lone):
    """Writes that follow more responses than the daemon buffers for a client do not jam the connection."""
    async with lone.connect(form, timeout_s=DEADLINE_S / 4) as node:
        await node.put("large", bytes(LARGE))
        reads = [partial(node.get, "large")] * 120
        writes = [partial(node.put, f"large/{number}", bytes(LARGE)) for number in range(10)]
        assert errors_in(await gather(reads + writes + reads + writes)) == []


@pytest.mark.long(except_for=["asyncio", "trio"])
@case
async def test_burst_of_many_reads(form, lone):
    """Each of 10,000 concurrent reads gets its own response."""
    async with lone.connect(form, timeout_s=DEADLINE_S / 2) as node:
        values = {f"many/{number}": bytes([number]) * 4000 for number in range(10)}
        await node.put_many(values)
        items = await gather([partial(node.get, key) for key in [*values] * 1000])
        assert [item.value for item in items] == [*values.values()] * 1000


@case
async def test_client_recovers_from_a_stall(form, lone):
    """Calls that time out during a stall leave nothing behind that blocks later calls."""
    async with lone.connect(form) as node:
        await node.put("large", bytes(LARGE))
        node.client.timeout_s = SHORT_TIMEOUT_S
        with paused(lone.first.pid):
            calls = [partial(node.get, "large")] * 100 + [partial(node.put, "stalled", bytes(LARGE))] * 20
            assert all(error.retryable for error in await gather(calls))
        node.client.timeout_s = DEADLINE_S / 4
        await node.put("after", bytes(LARGE))
        assert (await node.get("after")).value == bytes(LARGE)


@pytest.mark.parametrize(
    ("reads", "writes", "size"),
    [(0, 1, 256 * 1024), (0, 12, LARGE), (150, 1, 3)],
    ids=["partly sent", "not sent", "behind unread responses"],
)
@case
async def test_abandoned_write_does_not_wait_for_the_next_call(form, lone, reads, writes, size):
    """A write that has timed out is executed when the daemon continues, or never. A later call does not send it."""
    key = unique("abandoned")
    async with lone.connect(form) as node:
        await node.put("large", bytes(LARGE))
        await gather([partial(node.get, key)] * 2)
        node.client.timeout_s = SHORT_TIMEOUT_S
        with paused(lone.first.pid):
            await gather(
                [partial(node.get, "large")] * reads + [partial(node.put, key, bytes(size))] * writes
            )
        node.client.timeout_s = DEADLINE_S
        with lone.first.connect() as other:
            for _ in range(100):  # Each write lets the daemon read once more from its other connections.
                other.put(key, "newer")
        await node.put("later", "call")
        assert (await node.get(key)).value == b"newer"


@case
async def test_write_that_is_cancelled_as_it_begins(form, lone):
    """A write whose caller is already cancelled is not executed, not even with a later call."""
    key = unique("cancelled")
    async with lone.connect(form) as node:
        await node.put(key, "kept")
        with anyio.CancelScope() as scope:
            scope.cancel()
            await node.put(key, "cancelled")
        await node.put("later", "call")
        assert (await node.get(key)).value == b"kept"


@case
async def test_committed_transaction_refuses_changes(form, lone):
    """After its commit, a transaction refuses changes, reads current values, and commits nothing more."""
    key = unique("counter")
    async with lone.connect(form) as node:
        transaction = await node.transaction("bank")
        transaction.put(key, "1")
        await node.invoke(transaction.commit)
        txid = transaction.txid
        for change in (
            partial(transaction.put, value="2"),
            transaction.delete,
            partial(transaction.expect, value="1"),
        ):
            with pytest.raises(PeernodeError, match="has committed"):
                change(key)
        await node.put(key, "3", keyspace="bank")
        assert await node.invoke(transaction.get, key) == b"3"
        await node.invoke(transaction.commit)
        assert (transaction.txid, (await node.get(key, keyspace="bank")).value) == (txid, b"3")


@case
async def test_transaction_in_doubt_refuses_changes(form, lone):
    """A transaction with an unknown outcome can only be repeated. One that has failed can be changed."""
    key = unique("doubt")
    async with lone.connect(form) as node:
        transaction = await node.transaction("bank")
        transaction.expect(key, value="there")
        with pytest.raises(Conflict):
            await node.invoke(transaction.commit)
        await node.put(key, "there", keyspace="bank")
        transaction.put(key, "first")
        node.client.timeout_s = SHORT_TIMEOUT_S
        with paused(lone.first.pid), pytest.raises(UnknownOutcome):
            await node.invoke(transaction.commit)
        node.client.timeout_s = DEADLINE_S
        with pytest.raises(PeernodeError, match="may have committed"):
            transaction.put(key, "second")
        await node.invoke(transaction.commit)
        assert (await node.get(key, keyspace="bank")).value == b"first"


@pytest.mark.parametrize(
    "oversized",
    [
        {"writes": [{"keyspace": "bank", "key": f"k{number}", "value": "v"} for number in range(5000)]},
        {"writes": [list(range(100))] * 400},
        {"writes": [{1: 2}]},
    ],
    ids=["long list", "many elements", "number as a name"],
)
@case
async def test_undecodable_request_fails_alone(form, lone, oversized):
    """A request that the daemon could not decode is refused, and the calls beside it are not affected."""
    name = unique("beside")
    async with lone.connect(form) as node:
        others = [partial(node.increment, "bank", f"{name}/{number}") for number in range(10)]
        outcomes = await gather([*others, partial(node.call, "txn.commit", **oversized), *others])
        assert outcomes.pop(10).code in ("too_large", "invalid")
        assert errors_in(outcomes) == []


@case
async def test_waits_end_under_a_frozen_clock(form, lone):
    """A wait for a lock and `transact` end in time while freezegun has stopped the application's clocks."""
    name = unique("frozen")

    def always_outdated(transaction):
        transaction._record_read(("bank", name.encode()), None)
        transaction.put(name, "mine")

    async with lone.connect(form) as node:
        await node.acquire(name, ttl=10 * DEADLINE_S, wait=DEADLINE_S)
        await node.put(name, "theirs", keyspace="bank")
        with freeze_time(datetime.now(UTC), real_asyncio=True, ignore=["trio"]):
            for call in (partial(node.acquire, name), partial(node.transact, "bank", always_outdated)):
                assert isinstance(await outcome_of(partial(call, wait=0.1)), Conflict | TimedOut)
