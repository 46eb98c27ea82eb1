"""Schedules in which a fault or another write meets a decision that has not taken effect yet."""

from functools import partial

import trio

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.errors import RequestError

from .cluster import script
from .scripts import missing_writes, until_deciding
from .shapes import SHAPES


@script
async def replaced_decider_has_changed_other_rows(cluster):
    """The late writes would not lose against the successor's, because they have other members, rows or keys."""
    decider, backup, _ = await cluster.start(3)
    for shape in SHAPES:
        assert await cluster.exchange(decider, shape, "k", await cluster.watch(decider, shape, "k"))
    seen = {shape: await cluster.watch(decider, shape, "k") for shape in SHAPES}
    cluster.isolate(decider)
    async with trio.open_nursery() as nursery:
        for shape in SHAPES:
            nursery.start_soon(cluster.exchange, decider, shape, "k", seen[shape])
        await until_deciding(cluster, backup)
        for shape in SHAPES:
            assert await cluster.exchange(backup, shape, "k", await cluster.watch(backup, shape, "k"))


@script
async def replaced_decider_has_written_first(cluster):
    """Under `fww`, the late write would win because it is the earlier one."""
    decider, backup, _ = await cluster.start(3)
    assert not isinstance(
        await cluster.call(decider, "keyspace.create", name="first", policy="fww"), RequestError
    )
    cluster.keyspace = "first"
    await cluster.take(backup, "warm")
    cluster.isolate(decider)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.swap, decider, "k")
        await until_deciding(cluster, backup)
        await cluster.take(backup, "k")


@script
async def only_the_proposal_reaches_the_backup(cluster):
    """The successor has an acknowledged write of several frames, and accepts the versions that clients were told."""
    decider, backup, arbiter = await cluster.start(3)
    items = [{"key": b"large/%d" % at, "value": b"%d" % at * 200_000} for at in range(5)]
    with missing_writes(backup), missing_writes(arbiter):
        written = await cluster.call(decider, "kv.mput", items=items, if_absent=True)
        cluster.isolate(decider)
    await until_deciding(cluster, backup)
    copies = (await cluster.call(backup, "kv.mget", keys=[b"large/0", b"large/4"]))["items"]
    assert [copy.get("value") for copy in copies] == [items[0]["value"], items[4]["value"]], (
        "C1: a decision is lost"
    )
    deleted = await cluster.call(backup, "kv.delete", key=b"large/0", if_version=written["versions"][0])
    assert not isinstance(deleted, RequestError), "C1: an acknowledged version has changed"
    cluster.network.heal()
    await cluster.simulation.until(lambda: decider.digest == backup.digest, "the originals")
    original = await cluster.call(backup, "kv.get", key=b"large/4")
    assert original["version"] == copies[1]["version"], "C1: a version has changed without a write"
    assert original["modified_ms"] == int(written["versions"][4].partition("-")[0], 16) >> COUNTER_BITS


@script
async def plain_writes_pass_a_proposal(cluster):
    """They neither wait for another node's decision, nor share a counter's row or a sibling's with its proposal."""
    decider, _, other = await cluster.start(3)
    await cluster.call(decider, "keyspace.create", name="both", policy="manual")
    for is_decided in (True, False):
        await cluster.increment(decider, is_decided=is_decided)
    first = await cluster.call(decider, "kv.put", key=b"k", value=b"first", keyspace="both")
    cluster.network.latency_s = (0.2, 0.2)

    async def beside(request, plain):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            await cluster.simulation.until(lambda: cluster.conditions(decider).awaits_backup, "a proposal")
            await plain()
            assert cluster.conditions(decider).awaits_backup, "C4: a plain write has waited for the backup"

    await beside(
        partial(cluster.increment, other, is_decided=True),
        partial(cluster.increment, decider, is_decided=False),
    )
    put = partial(cluster.call, method="kv.put", key=b"k", keyspace="both")
    await beside(
        partial(put, other, value=b"decided", if_version=first["version"]),
        partial(put, decider, value=b"plain"),
    )
    read = await cluster.call(decider, "kv.get", key=b"k", keyspace="both")
    assert isinstance(read, RequestError) and "2 " in read.message, "C5: one of two concurrent values is lost"


@script
async def request_is_repeated_within_a_draft(cluster):
    """Both copies wait for the same proposal, and then get the version that the key has."""
    decider, *_ = await cluster.start(3)
    cluster.network.latency_s, outcomes = (0.1, 0.1), []

    async def put():
        outcomes.append(
            await cluster.call(decider, "kv.put", key=b"k", value=b"1", if_absent=True, request_id=bytes(16))
        )

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.take, decider, "earlier")
        await trio.sleep(0.05)
        nursery.start_soon(put)
        nursery.start_soon(put)
    await put()
    version = (await cluster.read(decider, "k"))[1]
    versions = [isinstance(outcome, RequestError) or outcome["version"] for outcome in outcomes]
    assert versions == [version] * 3, "C1: a repetition has another result"


@script
async def time_steps_during_a_proposal(cluster):
    """All clocks are set forward by an hour. A key that was acknowledged keeps its TTL of ten minutes."""
    decider, *_ = hosts = await cluster.start(3)
    await cluster.call(decider, "kv.put", key=b"earlier", value=b"", ttl_ms=600_000)
    cluster.network.latency_s, steps = (0.2, 0.2), decider.runtime.core.components.time.steps
    for host in hosts:
        host.environment.skew_ms += 3_600_000
    acknowledged = []
    while not steps.frame_ms:
        key = b"lock/%d" % (1000 * trio.current_time())
        outcome = await cluster.call(decider, "kv.put", key=key, value=b"", if_absent=True, ttl_ms=600_000)
        acknowledged += [] if isinstance(outcome, RequestError) else [key]
    await trio.sleep(3)
    items = (await cluster.call(decider, "kv.mget", keys=acknowledged))["items"]
    assert items and not any("missing" in item for item in items), "C1: a lock has ended early"


@script
async def plain_write_meets_a_decision_of_its_node(cluster):
    """The plain write comes at each stage of the decision, on the decider, its backup and another member."""
    for host in await cluster.start(3):
        for step in range(20):
            await cluster.overwrite(host, step / 2000)
