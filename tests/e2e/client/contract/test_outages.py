"""Tests that every form of the client gets true answers, and recovers, when a daemon stops or dies."""

import signal
from contextlib import AsyncExitStack, ExitStack
from functools import partial

import pytest

from peernode import NoDaemon, PeernodeError, TimedOut, UnknownOutcome
from peernode.client.calls import requests

from ....waiting import DEADLINE_S, wait_until
from ...harness.ordering import await_keyspaces, paused
from .forms import FORMS, case, errors_in, gather, in_thread, outcome_of, unique

POOLED = [form for form in FORMS if form.is_pooled]
BULK_CALLS = {
    "transact": lambda node: node.increment("bank", unique("count")),
    "put_many": lambda node: node.put_many({"bulk": "value"}),
    "get_many": lambda node: node.get_many(["bulk"]),
    "scan": lambda node: node.scan("bulk"),
    "watch": lambda node: node.watched("bulk"),
    "get": lambda node: node.get("bulk"),
}


@pytest.mark.parametrize("form", POOLED, ids=lambda form: form.name)
@case
async def test_cluster_recovers_from_writes_that_died_with_their_node(form, three):
    """Whichever method a program calls, exactly one call reports the lost writes, and the next ones succeed."""
    a, b, c = three.all
    async with AsyncExitStack() as stack:
        stack.callback(three.restore)
        nodes = [await stack.enter_async_context(three.connect(form, c, timeout_s=6)) for _ in BULK_CALLS]
        three.isolate(c)
        for node in nodes:
            await node.put("lost", "value")
            for survivor in (a, b):
                node.pool.add(form.node_name(survivor))
        c.kill()

        async def call_thrice(node, call):
            await in_thread(wait_until, lambda: node.pool.nodes[0].health == "down")
            return [
                type(error) for error in errors_in([await outcome_of(partial(call, node)) for _ in range(3)])
            ]

        told = await gather(
            [partial(call_thrice, *pair) for pair in zip(nodes, BULK_CALLS.values(), strict=True)]
        )
        assert dict(zip(BULK_CALLS, told, strict=True)) == {name: [TimedOut] for name in BULK_CALLS}


@pytest.mark.parametrize("form", POOLED, ids=lambda form: form.name)
@case
async def test_cluster_repeats_a_commit_on_another_node(form, three):
    """A commit whose node has died is repeated through another one, as its error advises."""
    a, _, c = three.all
    key = unique("moved")
    async with three.connect(form, c) as node:
        transaction = await node.transaction("bank")
        transaction.put(key, "once")
        await node.status()
        node.client.timeout_s = 0.2
        with paused(c.pid):
            with pytest.raises(UnknownOutcome):
                await node.invoke(transaction.commit)
            c.process.send_signal(signal.SIGKILL)
        c.wait()
        node.client.timeout_s = DEADLINE_S
        node.pool.add(form.node_name(a))
        await in_thread(wait_until, lambda: node.pool.nodes[0].health == "down")
        await node.invoke(transaction.commit)
        assert (await node.get(key, keyspace="bank", level="quorum")).value == b"once"
    three.restore()


@pytest.mark.parametrize("form", POOLED, ids=lambda form: form.name)
@case
async def test_cluster_reads_through_a_restart(form, three):
    """No kind of read fails while one of three nodes stops and starts again."""
    values = {unique("through"): b"value" for _ in range(600)}
    is_over = False

    async def read(call):
        while not is_over:
            await call()

    async def restart():
        nonlocal is_over
        await in_thread(three.all[2].terminate)
        await in_thread(three.restore)
        is_over = True

    async def get_many():
        assert [item.value for item in await node.get_many(values)] == [*values.values()]

    async def scan():
        assert values.keys() <= {item.key.decode() for item in await node.scan("through/", page=50)}

    async def get_in_transaction():
        await node.invoke((await node.transaction("bank")).get, "key")

    async with three.connect(form) as node:
        await node.put_many(values, acks=2)
        reads = [partial(read, call) for call in (get_many, scan, get_in_transaction)]
        assert errors_in(await gather([*reads, restart])) == []


@pytest.mark.parametrize("form", POOLED, ids=lambda form: form.name)
@pytest.mark.parametrize("is_removed", [False, True], ids=["kept", "removed"])
@pytest.mark.long(except_for=["kept-blocking-cluster", "removed-trio-cluster-ticket"])
@case
async def test_subscription_leaves_a_paused_node(form, three, is_removed):
    """A watch of a `Cluster` continues on another node while its own is paused, which discovery may remove."""
    a, _, c = three.all
    key = unique("paused")
    async with three.connect(form, c) as node, node.watching(key) as next_change:
        node.pool.add(form.node_name(a))
        with paused(c.pid), a.connect() as writer:
            if is_removed:
                node.pool.remove(form.node_name(c))
            writer.put(key, "new")
            assert (await next_change()).value == b"new"
    three.restore()


@pytest.mark.long(except_for=["blocking", "asyncio", "trio-cluster-ticket"])
@case
async def test_stopping_daemon_answers_the_commits_that_it_has_begun(form, three):
    """A commit that waits for its voters when the daemon is told to stop gets its result. A later one is refused."""
    a, b, c = three.all
    key = unique("begun")

    async def commit(name):
        transaction = await node.transaction("bank")
        transaction.put(name, "value")
        await node.invoke(transaction.commit)

    async def stop_meanwhile(voters):
        await in_thread(wait_until, has_voted)
        a.process.send_signal(signal.SIGTERM)
        await in_thread(wait_until, lambda: a.log.read_text().count("daemon.stopping") > stops)
        with pytest.raises(NoDaemon, match="is stopping"):
            await in_thread(observer.put, f"{key}/late", "value", keyspace="bank")
        voters.close()

    def has_voted():
        return any(key.encode() in file.read_bytes() for file in a.directory.glob("*journal*"))

    stops = a.log.read_text().count("daemon.stopping")
    async with three.connect(form, a) as node:
        await node.increment("bank", unique("warm"))
        with a.connect() as observer, ExitStack() as voters:
            voters.enter_context(paused(b.pid))
            voters.enter_context(paused(c.pid))
            assert await gather([partial(commit, key), partial(stop_meanwhile, voters)]) == [None, None]
    assert a.wait() == 0
    with b.connect() as other:
        found = other.snapshot([key, f"{key}/late"], keyspace="bank")
        assert [item and item.value for item in found] == [b"value", None]
    three.restore()


@case
async def test_no_call_outlasts_a_daemon_that_stays_away(form, lone):
    """Every method fails in time. A tunnel accepts connections even then, which must not count as progress."""
    async with lone.connect(form) as node:
        await node.put("before", "the outage")
        node.client.timeout_s = 0.2
        lone.first.kill()
        calls = {name: call for name, call in BULK_CALLS.items() if name != "transact"}
        outcomes = await gather([partial(call, node) for call in calls.values()])
    lone.restore()
    assert errors_in(outcomes) == outcomes


@case
async def test_planned_stop_executes_no_commit_without_an_answer(form, lone):
    """While tasks commit without a pause, the daemon stops. Exactly the acknowledged commits count.

    One that is sent just as the connection closes may be reported as unknown, but is not executed.
    """
    name = unique("busy")
    committed = [0] * 8

    async def count_up(index):
        while True:
            await node.increment("bank", f"{name}/{index}", wait=0)
            committed[index] += 1

    async def stop():
        await in_thread(wait_until, lambda: all(committed))
        await in_thread(lone.first.terminate)

    async with lone.connect(form) as node:
        await gather([*(partial(count_up, index) for index in range(8)), stop])
    lone.restore()
    with lone.first.connect() as owner:
        assert [int(item.value) for item in owner.scan(name, keyspace="bank")] == committed


@pytest.mark.long(except_for=["blocking", "asyncio", "blocking-cluster", "trio-cluster-ticket"])
@case
async def test_wait_for_a_lock_outlasts_a_restart(form, lone):
    """A lazy client or a `Cluster` that waits for a lock gets it after its daemon was killed and started again."""
    name = unique("lock")

    async def restart_and_release():
        await in_thread(wait_until, lambda: len(attempts) > 1)
        lone.first.kill()
        count = len(attempts)
        await in_thread(wait_until, lambda: len(attempts) > count + 1 or outcomes)
        await in_thread(lone.restore)
        await in_thread(holder.release, lease)

    async def wait():
        outcomes.append(await outcome_of(partial(node.acquire, name, wait=DEADLINE_S)))

    attempts, outcomes = [], []
    with lone.first.connect() as holder, pytest.MonkeyPatch.context() as patch:
        lease = holder.acquire(name, ttl=DEADLINE_S, wait=DEADLINE_S)
        acquire = requests.acquire
        patch.setattr(requests, "acquire", lambda *args: attempts.append(args) or acquire(*args))
        async with lone.connect(form, lazy=True) as node:
            await gather([wait, restart_and_release])
    assert errors_in(outcomes) == []
    assert outcomes[0].fence > lease.fence


@pytest.mark.parametrize(
    "definition",
    [
        {"policy": "lww"},
        {"policy": "fww"},
        {"policy": "manual"},
        {"policy": "lww", "shards": 2, "replicas": 3},
        {"policy": "coordinated"},
        {"policy": "primary"},
    ],
    ids=lambda definition: "-".join(map(str, definition.values())),
)
def test_request_id_is_a_retry_only_with_the_same_content(three, definition):
    """Under every policy, a retry gets the first version, and other content under the same id is refused."""
    keyspace, request_id = unique("ids").replace("/", "-"), unique("a request id").encode()
    with three.first.connect() as node:
        node.call("keyspace.create", name=keyspace, **definition)
    await_keyspaces(three.all, keyspace)
    has_voters = definition["policy"] in ("coordinated", "primary")
    with three.first.connect() as node:
        version = node.put("key", "first", keyspace=keyspace, request_id=request_id)
    for daemon in three.all if has_voters else [three.first]:
        with daemon.connect() as node:
            others = [partial(node.put, "key", "other"), partial(node.call, "kv.delete", key="key")]
            for other in others + [partial(node.put, "other key", "first")] * has_voters:
                with pytest.raises(PeernodeError, match="earlier request with other content") as refused:
                    other(keyspace=keyspace, request_id=request_id)
                assert (refused.value.code, refused.value.retryable) == ("invalid", False)
            assert node.put("key", "first", keyspace=keyspace, request_id=request_id) == version
            assert node.get("key", keyspace=keyspace).value == b"first"
