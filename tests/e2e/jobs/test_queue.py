"""A job runs at least once or ends in the failed list. Each case runs with the blocking and the async clients."""

import asyncio
import json
import logging
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from inspect import iscoroutinefunction
from threading import Event

import anyio
import pytest
from anyio.from_thread import start_blocking_portal

import peernode
from peernode.client.jobs.layout import DATA_BYTES_MAX

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user
from ..harness.daemons import Daemons, cut, daemons_in, environment
from ..harness.leaves import add_leaf

EMPTY = {"waiting": 0, "running": 0, "failed": 0}


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("jobs")) as daemons:
        yield daemons("a").start()


@pytest.fixture
def node(daemon):
    with daemon.connect() as node:
        yield node


@pytest.fixture
def name():
    return os.urandom(4).hex()


class ThroughPortal:
    """Offers the methods of an `AsyncQueue` to blocking code."""

    def __init__(self, portal, queue):
        self.portal, self.queue = portal, queue

    def __getattr__(self, name):
        method = getattr(self.queue, name)
        call = lambda *arguments, **options: self.portal.call(partial(method, *arguments, **options))  # noqa: E731
        return call if iscoroutinefunction(method) else method


@pytest.fixture(params=["blocking", "asyncio", "trio"])
def queue(request, daemon, node, name):
    if request.param == "blocking":
        yield node.queue(name)
        return
    connecting = peernode.connect(daemon.directory / "sock", timeout_s=DEADLINE_S)
    with (
        start_blocking_portal(request.param) as portal,
        portal.wrap_async_context_manager(connecting) as client,
    ):
        yield ThroughPortal(portal, client.queue(name))


def drain(queue, **options):
    """Run all jobs, and return their data."""
    seen = []
    queue.work(lambda job: seen.append(job.data), until_empty=True, **options)
    return seen


def keys_of(node, name):
    return [item.key.partition(b"/")[2] for item in node.scan(f"{name}/", keyspace="jobs")]


def command(daemon, *arguments):
    return Daemons(daemon.home).command("queue", *arguments)


@contextmanager
def worker_process(daemon, *arguments):
    words = [sys.executable, "-P", "-m", "peernode", "queue", "work", *arguments]
    with subprocess.Popen(words, env=environment(daemon.home), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_each_job_runs_once_and_leaves_no_key(queue, node, name):
    """Jobs of all sizes run in order, a delayed one last."""
    items = [b"", bytes(DATA_BYTES_MAX), *(b"%d" % number for number in range(500)), bytes(1501)]
    assert len(set(queue.put_many(items))) == len(items)
    queue.put("later", delay=0.2)
    assert queue.counts() == EMPTY | {"waiting": len(items) + 1}
    assert queue.oldest_s() > 0
    assert drain(queue) == [*items, b"later"]
    assert (keys_of(node, name), queue.oldest_s()) == ([], None)


def test_a_failing_job_ends_in_the_failed_list(queue, node, name, caplog):
    """It keeps its data, and `retry` gives it all its tries again."""
    caplog.set_level(logging.CRITICAL, "peernode")  # pytest-xdist cannot send a log with a lone surrogate
    job_id, attempts = queue.put(bytes(2000)), []

    def fail(job):
        attempts.append((job.id, job.attempt))
        raise ValueError("\udc80" + "x" * 9000)

    queue.work(fail, tries=3, backoff=0.01, until_empty=True)
    assert attempts == [(job_id, 1), (job_id, 2), (job_id, 3)]
    ((failed_id, tries, error, _),) = queue.failed()
    assert (failed_id, tries, error[:16]) == (job_id, 3, "ValueError: ?xxx")
    assert [queue.retry(job_id), queue.retry(job_id)] == [True, False]
    assert (drain(queue), keys_of(node, name)) == ([bytes(2000)], [])
    queue.put_many(["a", "b", "c"])
    queue.work(fail, tries=1, until_empty=True)
    assert len(queue.failed()) == 3 and queue.failed(limit=2) == queue.failed()[:2]


def test_once_and_purge(queue, node, name):
    """Of concurrent puts with one name, one enqueues. A purge leaves neither data nor names."""
    with ThreadPoolExecutor() as threads:
        ids = list(threads.map(lambda _: queue.put(bytes(2000), once="night"), range(5)))
    assert ids.count(None) == 4
    queue.put("later", delay=3600)
    assert (queue.purge(only_failed=True), queue.purge(), keys_of(node, name)) == (0, 2, [])


def test_a_name_is_forgotten(node, name):
    """It is free after its time even without a worker. A worker deletes it, but not a later use of it."""
    queue = node.queue(name)
    for once in ("again", "gone"):
        queue.put("1", once=once, remember=0)
    assert queue.put("2", once="again")
    drain(queue)
    assert [key[:5] for key in keys_of(node, name)] == [b"forge", b"once/"]
    assert queue.put("3", once="again") is None


def test_a_job_exists_exactly_if_its_transaction_commits(daemon, node, name):
    """An attempt that is repeated or that raises leaves no job."""
    node.create_keyspace("orders", "coordinated")
    queue, attempts = node.queue(name), []

    def order(transaction, data):
        transaction.get(name)
        queue.put(data, transaction=transaction)
        attempts.append(data)
        if len(attempts) == 1:
            node.put(name, "changed", keyspace="orders")
        return data == "refused" and 1 / 0

    async def order_async():
        async with peernode.connect(daemon.directory / "sock") as client:
            await client.transact(
                "orders", lambda it: client.queue(name).put("async", once="a", transaction=it)
            )

    node.transact("orders", partial(order, data="placed"))
    with pytest.raises(ZeroDivisionError):
        node.transact("orders", partial(order, data="refused"))
    anyio.run(order_async)
    assert (attempts, drain(queue)) == (["placed", "placed", "refused"], [b"placed", b"async"])


def test_a_malformed_key_delays_only_itself(queue, node, name):
    """Each goes to the failed list, as does a job whose data is missing."""
    lost = queue.put(bytes(2000))
    node.delete(f"{name}/data/{lost}", keyspace="jobs")
    junk = {"wait/": "", "wait/junk": bytes(256 << 10), "wait/tz": "1", f"wait/n{'0' * 30}": b"\x94\xc1"}
    node.put_many({f"{name}/{key}": value for key, value in junk.items()}, keyspace="jobs")
    queue.put("good")
    assert drain(queue) == [b"good"]
    assert queue.counts() == EMPTY | {"failed": 5}


def test_bad_input_is_refused(node, name):
    """Nothing is enqueued, and the default keyspace stays as it is."""
    queue = node.queue(name)
    node.put("a", "1", keyspace="plain")
    calls = {
        "invalid": [
            lambda: node.queue("a/b"),
            lambda: node.queue(""),
            lambda: node.queue(name, keyspace="default"),
            lambda: node.queue(name, keyspace="redis/1"),
            lambda: node.queue(name, keyspace="typo").purge(),
            lambda: queue.put({}),
            lambda: queue.put("1", delay=float("nan")),
            lambda: queue.put("1", once=""),
            lambda: queue.put_many("text"),
            lambda: queue.work(print, lease=0.1),
        ],
        "too_large": [lambda: queue.put(bytes(DATA_BYTES_MAX + 1))],
        "exists": [lambda: node.queue(name, keyspace="plain").put("1")],
    }
    for code, group in calls.items():
        for call in group:
            with pytest.raises(peernode.PeernodeError) as raised:
                call()
            assert raised.value.code == code
    assert keys_of(node, name) == []


def test_a_hung_handler_loses_its_job(node, name):
    """The job fails at its time limit, and the worker claims nothing while its handler hangs."""
    queue, may_return = node.queue(name), Event()
    queue.put("hangs")
    with ThreadPoolExecutor() as threads:
        threads.submit(queue.work, lambda job: may_return.wait(DEADLINE_S), timeout=0.1, tries=1)
        assert "time limit" in wait_until(queue.failed)[0].error
        queue.put("next")
        assert drain(node.queue(name)) == [b"next"]
        queue.stop()
        may_return.set()
    assert queue.counts() == EMPTY | {"failed": 1}


def test_async_handlers_run_together_and_are_cancelled(daemon, node, name, anyio_backend):
    """One hangs until its time limit. A cancelled worker returns its job without a try."""
    node.queue(name).put_many(["1", "2", "hangs"])

    async def main():
        running, are_together = set(), anyio.Event()

        async def handle(job):
            running.add(job.data)
            if len(running) == 3:
                are_together.set()
            await (anyio.sleep_forever() if job.data == b"hangs" else are_together.wait())

        async def cancel(job):
            scope.cancel()
            await anyio.sleep_forever()

        async with peernode.connect(daemon.directory / "sock", timeout_s=DEADLINE_S) as client:
            queue = client.queue(name)
            await queue.work(handle, concurrency=3, timeout=0.5, tries=1, until_empty=True)
            await queue.put("cancelled")
            with anyio.CancelScope() as scope:
                await queue.work(cancel, tries=1)

    anyio.run(main, backend=anyio_backend)
    assert [job.data for job in node.queue(name).failed()] == [b"hangs"]
    assert drain(node.queue(name)) == [b"cancelled"]


def test_a_stray_cancellation_is_a_try(daemon, node, name):
    """An asyncio handler awaits a task that it has cancelled."""

    async def handle(job):
        (task := asyncio.create_task(asyncio.Event().wait())).cancel()
        await task

    async def main():
        async with peernode.connect(daemon.directory / "sock", timeout_s=DEADLINE_S) as client:
            await client.queue(name).work(handle, tries=2, backoff=0, until_empty=True)

    node.queue(name).put("1")
    asyncio.run(main())
    assert [job.tries for job in node.queue(name).failed()] == [2]


def test_a_lease_renews_until_its_worker_is_killed(daemon, node, name):
    """A worker that exits when the queue is empty waits for the lost worker's job, whose first loss is no try."""
    queue = node.queue(name)
    queue.put("long")
    script = 'echo "$PEERNODE_ATTEMPT"; while kill -0 $PPID 2>/dev/null; do sleep 0.1; done'
    with worker_process(daemon, name, "--lease", "1s", "--", "sh", "-c", script) as first:
        assert first.stdout.readline() == "1\n"
        versions = set()
        record = lambda: next(node.scan(f"{name}/worker/", keyspace="jobs")).version  # noqa: E731
        wait_until(lambda: versions.add(record()) or len(versions) > 3)
    attempts = []
    queue.work(lambda job: attempts.append(job.attempt), tries=1, until_empty=True)
    assert (attempts, queue.counts()) == ([1], EMPTY)


def test_commands(daemon, node, name):
    """A command's exit code and time limit are tries, and `ls`, `retry` and `purge` handle the failed jobs."""
    for data in ("exit 3", "sleep 60", "echo done"):
        assert command(daemon, "put", name, data, "--once", data).returncode == 0
    assert json.loads(command(daemon, "put", name, "x", "--once", "exit 3", "--json").stdout) == {"id": None}
    (line,) = (row for row in json.loads(command(daemon, "ls", "--json").stdout) if row["name"] == name)
    assert line["waiting"] == 3 and line["oldest_ms"] > 0
    worked = command(daemon, "work", name, "--tries", "1", "--kill-after", "1s", "--until-empty", "--", "sh")
    assert (worked.returncode, worked.stdout) == (0, "done\n")
    failed = json.loads(command(daemon, "ls", name, "--failed", "--json").stdout)
    errors = {job["data"]: job["error"] for job in failed}
    assert errors == {"exit 3": "exit code 3", "sleep 60": "it has exceeded its time limit"}
    assert command(daemon, "retry", name, failed[0]["id"], "unknown").returncode == 3
    assert command(daemon, "purge", name, "--failed").returncode == 0
    assert node.queue(name).counts() == EMPTY | {"waiting": 1}


def test_sigterm_lets_the_job_finish(daemon, node, name, tmp_path):
    """The next job stays in the queue."""
    node.queue(name).put_many(["1", "2"])
    script = f"echo started; until [ -e {tmp_path}/go ]; do sleep 0.05; done"
    with worker_process(daemon, name, "--", "sh", "-c", script) as process:
        assert process.stdout.readline() == "started\n"
        process.send_signal(signal.SIGTERM)
        (tmp_path / "go").touch()
        assert process.wait(DEADLINE_S) == 0
    assert drain(node.queue(name)) == [b"2"]


def test_a_grant_on_the_prefix_is_enough(daemon, node, name):
    """The user can use that queue, and neither another nor its worker."""
    node.queue(name).counts()
    password = add_user(node, f"u{name}", f"write --keyspace jobs --prefix {name}/")
    with peernode.connect_sync(daemon.directory / "sock", password=password, timeout_s=DEADLINE_S) as user:
        user.queue(name).put(bytes(2000), once="a")
        assert (drain(user.queue(name)), user.queue(name).purge()) == ([bytes(2000)], 0)
        for use in (lambda queue: queue.put("1"), drain):
            with pytest.raises(peernode.NotAllowed):
                use(user.queue("other"))


@pytest.mark.long
def test_put_fails_without_a_majority_and_on_a_leaf(daemons):
    """Neither `put` nor `ls` claims a success."""
    a, b, c = daemons.start("abc", may_be_cut=True)
    with c.connect_hurried(1) as node:
        node.queue("mail").put("1")
        leaf = add_leaf(daemons, a, "shop", "write --keyspace default")
        with leaf.connect() as site, pytest.raises(peernode.PeernodeError, match="leaf"):
            site.queue("mail").put("2")
        cut(c, a, b)
        cut(a, c)
        cut(b, c)
        with pytest.raises(peernode.PeernodeError) as raised:
            node.queue("mail").put("3")
    assert raised.value.exit_code == daemons.command("queue", "ls", "--node", "c").returncode == 5


def test_a_full_batch_of_failures_fits_into_its_commits(node):
    """The queue's name, the jobs and their errors all have their largest size."""
    queue = node.queue("n" * 100)
    queue.put_many([b"fast"] * 600 + [bytes(1500)] * 300)
    worker_log = logging.getLogger("peernode")
    worker_log.disabled = True  # logging would make the jobs too slow for a large batch
    try:
        queue.work(lambda job: job.data == b"fast" or int("x" * 600), tries=1, until_empty=True)
    finally:
        worker_log.disabled = False
    assert queue.counts() == EMPTY | {"failed": 300}


def test_the_command_ends_with_its_killed_worker(daemon, node, name):
    """The command and its children hold the worker's standard output, so that ends only when all have exited."""
    node.queue(name).put_many(["quick", "endless"])
    script = 'read -r job; echo "$job"; [ "$job" = quick ] || { tail -f /dev/null & wait; }'
    with worker_process(daemon, name, "--", "sh", "-c", script) as worker:
        assert [worker.stdout.readline(), worker.stdout.readline()] == ["quick\n", "endless\n"]
        worker.kill()
        assert worker.communicate(timeout=DEADLINE_S)[0] == ""
