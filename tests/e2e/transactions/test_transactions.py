"""Transactions and locks on three real voters, through the CLI, the blocking client and the async client."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
import anyio.lowlevel
import anyio.to_thread
import pytest

import peernode
from peernode.client import Client, Conflict, Lease, NotFound, PeernodeError, UnknownOutcome

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons, daemons_in, environment
from ..harness.locking import RENEWS_OFTEN, TTL_S, await_renewals, locked, renew_often

pytestmark = pytest.mark.fast


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with daemons_in(tmp_path_factory.mktemp("transactions")) as daemons:
        a, *_ = daemons.start("abc")
        with a.connect() as client:
            client.create_keyspace("bank", "coordinated")
            client.create_keyspace("shop", "coordinated", voters=["b"])
        for daemon in daemons.all:
            with daemon.connect() as client:
                wait_until(lambda c=client: {"bank", "shop"} <= {k["name"] for k in c.keyspaces()})
        yield daemons


@pytest.fixture
def a(cluster: Daemons) -> Iterator[Client]:
    with cluster.all[0].connect() as client:
        yield client


@pytest.fixture
def b(cluster: Daemons) -> Iterator[Client]:
    with cluster.all[1].connect() as client:
        yield client


def txn(cluster: Daemons, *arguments: str, stdin: str = "") -> tuple[int, Any]:
    """Run `peernode txn` on node a, and return its exit code and JSON output."""
    process = subprocess.run(
        [sys.executable, "-P", "-m", "peernode", "txn", *arguments, "--node", "a", "--json"],
        capture_output=True,
        text=True,
        input=stdin,
        env=environment(cluster.home),
        timeout=DEADLINE_S,
        check=False,
    )
    return process.returncode, json.loads(process.stdout or process.stderr)


# The command line


def test_all_or_nothing(cluster: Daemons, b: Client) -> None:
    """`txn` writes both keys if its check holds. Otherwise it writes neither, and exits with 6.

    The error includes the current version of the checked key.
    """
    code, committed = txn(cluster, "--keyspace", "bank", "--if-absent", "x", "--set", "x=1", "--set", "y=2")
    assert code == 0
    assert [write["key"] for write in committed["writes"]] == ["x", "y"]
    assert [item.value for item in b.snapshot(["x", "y"], keyspace="bank") if item] == [b"1", b"2"]

    code, refused = txn(cluster, "--keyspace", "bank", "--if", "x=7", "--set", "y=8", "--del", "x")
    assert (code, refused["error"]["code"]) == (6, "conflict")
    seen = {"keyspace": "bank", "key": "x", "version": committed["writes"][0]["version"]}
    assert refused["error"]["seen"] == [seen]
    assert [item.value for item in b.snapshot(["x", "y"], keyspace="bank") if item] == [b"1", b"2"]

    version = committed["writes"][0]["version"]
    code, _ = txn(cluster, "--keyspace", "bank", "--if-version", f"x={version}", "--del", "x", "--del", "y")
    assert (code, b.snapshot(["x", "y"], keyspace="bank")) == (0, [None, None])


def test_a_transaction_from_standard_input(cluster: Daemons, a: Client) -> None:
    """`txn -` supports keyspaces with different voters and binary data, and applies a retry only once."""
    transaction = {
        "checks": [{"keyspace": "shop", "key": "stock=1", "absent": True}],
        "writes": [
            {"keyspace": "shop", "key": "stock=1", "value": "7"},
            {"keyspace": "bank", "key_b64": "/w==", "value_b64": "AP8="},
        ],
        "request_id": "only-once-and-not-again",
    }
    code, committed = txn(cluster, "-", stdin=json.dumps(transaction))
    assert (code, txn(cluster, "-", stdin=json.dumps(transaction))) == (0, (0, committed))

    stock, odd = (
        a.get("stock=1", keyspace="shop", level="quorum"),
        a.get(b"\xff", keyspace="bank", level="quorum"),
    )
    assert stock is not None and odd is not None
    assert (stock.value, odd.value, stock.version) == (b"7", b"\x00\xff", odd.version)


@pytest.mark.parametrize(
    "arguments", [("--keyspace", "bank", "-"), ("-", "--keyspace", "bank")], ids=["before", "behind"]
)
def test_a_transaction_from_standard_input_in_one_keyspace(
    cluster: Daemons, a: Client, arguments: tuple[str, ...]
) -> None:
    """`--keyspace`, before or after the `-`, applies to the writes that name no keyspace."""
    writes = [{"key": "plain", "value": "1"}, {"keyspace": "shop", "key": "plain", "value": "2"}]
    code, _ = txn(cluster, *arguments, stdin=json.dumps({"writes": writes}))

    results = [item for name in ("bank", "shop") for item in a.snapshot(["plain"], keyspace=name) if item]
    assert (code, [item.value for item in results]) == (0, [b"1", b"2"])


def test_no_write_is_dropped_silently(cluster: Daemons) -> None:
    """Options that a subcommand of `txn` would ignore, such as --set, are rejected."""
    code, refused = txn(cluster, "--set", "lost=1", "-", stdin='{"writes": []}')
    assert (code, refused["error"]["code"]) == (2, "invalid")


@pytest.mark.parametrize(
    ("stdin", "told"),
    [
        ("", "Expecting value"),
        ("[]", "one JSON object"),
        ('{"checks": 1}', "`$.checks`"),
        ('{"writes": [{"key_b64": "!"}]}', "base64"),
        ('{"writes": ["a"]}', "must be a map"),
    ],
)
def test_malformed_transaction_is_rejected(cluster: Daemons, stdin: str, told: str) -> None:
    """Invalid JSON, a wrong structure or invalid base64 makes `txn -` exit with 2 and name the problem."""
    code, refused = txn(cluster, "-", stdin=stdin)
    assert (code, refused["error"]["code"]) == (2, "invalid")
    assert told in refused["error"]["message"]


def test_txn_show_lists_participants(cluster: Daemons, a: Client) -> None:
    """`txn show` reports each participant's state, and exits with 3 for an unknown transaction."""
    _, committed = txn(cluster, "--keyspace", "bank", "--set", "seen=1")
    code, shown = txn(cluster, "show", committed["txid"])
    assert (code, shown["state"], shown["coordinator"], shown["keyspaces"]) == (0, "committed", "a", ["bank"])
    assert [(one["name"], one["keyspace"]) for one in shown["participants"]] == [
        (n, "bank") for n in voter_names(a, "bank")
    ]

    never = committed["txid"].rsplit(".", 1)[0] + ".999999"
    assert txn(cluster, "show", never)[0] == 3
    wait_until(lambda: txn(cluster, "list") == (0, []))


def test_acknowledged_transaction_is_not_in_doubt(a: Client) -> None:
    """An acknowledged write is not listed as in doubt, although other voters learn the outcome later."""
    for number in range(20):
        a.put("answered", str(number), keyspace="bank")
        assert a.transactions() == []


def test_global_options_may_precede_a_subcommand(cluster: Daemons) -> None:
    """`txn --json --node a list` is equivalent to `txn list --json --node a`."""
    process = cluster.command("txn", "--json", "--node", "a", "list")
    assert (process.returncode, json.loads(process.stdout), process.stderr) == (0, [], "")


def voter_names(client: Client, keyspace: str) -> list[str]:
    return [voter["name"] for voter in client.keyspace(keyspace)["voters"]]


# From Python


def test_transaction_conflicts_if_a_read_key_changed(a: Client, b: Client) -> None:
    """A transaction commits only if the keys that it read are unchanged. Otherwise nothing is written."""
    a.put("p", "100", keyspace="bank")
    a.put("q", "0", keyspace="bank")
    with a.transaction("bank") as moved:
        moved.put("p", str(int(moved.get("p") or b"") - 30))
        moved.put("q", str(int(moved.get("q") or b"") + 30))
        assert moved.get("p") == b"70"
    with pytest.raises(Conflict) as conflict, a.transaction("bank") as late:
        late.put("p", str(int(late.get("p") or b"") - 30))
        b.put("p", "1000", keyspace="bank")
    assert [(seen["key"], seen["keyspace"]) for seen in conflict.value.seen] == [(b"p", "bank")]
    assert [item.value for item in b.snapshot(["p", "q"], keyspace="bank") if item] == [b"1000", b"30"]
    assert set(moved.versions) == {("bank", b"p"), ("bank", b"q")}


def test_an_exception_drops_a_transaction(a: Client) -> None:
    """An exception in a transaction block discards the buffered writes and propagates unchanged."""
    with pytest.raises(ZeroDivisionError), a.transaction("bank") as t:
        t.put("dropped", "1")
        _ = 1 / 0
    assert a.get("dropped", keyspace="bank", level="quorum") is None


def test_transaction_conflicts_if_an_absent_key_was_created(a: Client, b: Client) -> None:
    """A transaction writes nothing if another client creates a key that it read as absent."""
    with pytest.raises(Conflict), a.transaction("bank") as t:
        assert t.get("nobody") is None
        b.put("nobody", "somebody", keyspace="bank")
        t.put("mine", "1")
    assert a.get("mine", keyspace="bank", level="quorum") is None


def test_unanswered_commit_has_unknown_outcome(cluster: Daemons) -> None:
    """A commit that gets no response raises UnknownOutcome, because it may still have succeeded."""
    with cluster.all[2].connect() as client:
        t = client.transaction("bank")
        t.put("unknown", "1")
        client.timeout_s = 0.0
        os.kill(cluster.all[2].pid, signal.SIGSTOP)
        try:
            with pytest.raises(UnknownOutcome):
                t.commit()
        finally:
            os.kill(cluster.all[2].pid, signal.SIGCONT)


# Locks


def test_lock_is_exclusive(a: Client, b: Client) -> None:
    """A second acquire fails and names the holder. After the release, it gets a higher fencing token."""
    lease = a.acquire("one", ttl=TTL_S)
    with pytest.raises(Conflict, match="held on a") as held:
        b.acquire("one")
    assert (held.value.details["holder"], held.value.details["fence"]) == ("a", lease.fence)
    a.release(lease)
    assert b.acquire("one").fence > lease.fence


def test_a_lease_that_is_not_renewed_is_taken_over(a: Client, b: Client) -> None:
    """Once another client takes over an expired lease, the old holder's renewals and releases fail."""
    lease = a.acquire("expiring", ttl=0.3)
    taken = b.acquire("expiring", ttl=TTL_S, wait=DEADLINE_S)
    assert taken.fence > lease.fence
    with pytest.raises(Conflict, match="is not held with fencing token"):
        a.renew(lease)
    with pytest.raises(Conflict):
        a.release(lease)
    b.renew(taken)


@pytest.mark.long
def test_a_renewed_lease_is_not_taken_over(a: Client, b: Client) -> None:
    """A renewed lease still excludes other clients well after its original TTL."""
    lease = a.acquire("renewed", ttl=0.3)
    lease.ttl_s = TTL_S
    a.renew(lease)
    with pytest.raises(Conflict):
        b.acquire("renewed", wait=1.0)
    a.release(lease)


def test_renew_and_release_without_fencing_token(a: Client, b: Client) -> None:
    """The fencing token may be omitted on the node that acquired the lock, but not on other nodes."""
    fence = a.call("lock.acquire", name="plain", ttl_ms=60_000)["fence"]
    assert a.call("lock.renew", name="plain", ttl_ms=60_000) == {"fence": fence}
    with pytest.raises(Conflict):
        b.call("lock.release", name="plain")
    assert a.call("lock.release", name="plain") == {"fence": fence}
    with pytest.raises(Conflict, match="the lock is free"):
        a.call("lock.release", name="plain")


@pytest.mark.parametrize("params", [{"name": ""}, {"name": "x", "ttl_ms": 1}, {"name": "x" * 2000}])
def test_invalid_lock_request_is_rejected(a: Client, params: dict[str, object]) -> None:
    """`lock.acquire` rejects an empty name, an overlong name, and a TTL that is too short."""
    with pytest.raises(PeernodeError) as refused:
        a.call("lock.acquire", **params)
    assert refused.value.code in ("invalid", "too_large")


@pytest.mark.parametrize("value", ["not a lock", '{"fence": 1%s}' % ("0" * 20), '{"ttl_ms": -1}'])
def test_invalid_lock_value_is_not_overwritten(a: Client, value: str) -> None:
    """Acquiring a lock fails if its key in the `locks` keyspace holds a value that is not a valid lock."""
    a.release(a.acquire("first"))
    a.put("odd", value, keyspace="locks")
    with pytest.raises(PeernodeError, match="is not a valid lock"):
        a.acquire("odd")


def test_lock_context_manager(a: Client, b: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """`with lock` renews the lease and releases it on exit. A loss shows in `left_s`, and raises on exit."""
    renew_often(monkeypatch)
    with a.lock("block", ttl=TTL_S) as lease, pytest.raises(Conflict):
        await_renewals(lease)
        b.acquire("block")
    assert b.acquire("block").fence > lease.fence
    with pytest.raises(ZeroDivisionError), a.lock("failing", ttl=TTL_S):
        _ = 1 / 0
    assert isinstance(b.acquire("failing"), Lease)
    with pytest.raises(Conflict, match="the lock 'lost' was lost"), a.lock("lost", ttl=TTL_S) as lease:
        b.delete("lost", keyspace="locks")
        wait_until(lambda: lease.left_s <= 0)


def test_a_command_runs_under_a_lock(cluster: Daemons, a: Client) -> None:
    """`peernode lock` passes the fencing token to its child, returns its exit code, and frees the lock."""
    process = locked(cluster, "job", "--", "sh", "-c", "echo $PEERNODE_FENCE $PEERNODE_LOCK; exit 3")
    out, err = process.communicate(timeout=DEADLINE_S)
    fence, name = out.split()
    assert (process.returncode, name, err) == (3, "job", "")
    assert a.acquire("job").fence > int(fence)


def test_an_interrupt_reaches_the_command(cluster: Daemons, a: Client) -> None:
    """A SIGINT sent only to `peernode lock`, as by a supervisor, stops the child and frees the lock."""
    running = locked(cluster, "interrupted", "--", "sh", "-c", "echo in; exec sleep 600")
    assert running.stdout is not None
    assert running.stdout.readline() == "in\n"
    running.send_signal(signal.SIGINT)
    running.communicate(timeout=DEADLINE_S)
    assert running.returncode == 130
    a.acquire("interrupted")


def test_others_wait_for_a_lock(cluster: Daemons, tmp_path: Path) -> None:
    """A second `peernode lock` prints a notice and waits its turn. With --wait 0s, it exits with 6."""
    entered, leave = tmp_path / "entered", tmp_path / "leave"
    script = f"touch {entered}; while [ ! -e {leave} ]; do sleep 0.02; done"
    first = locked(cluster, "queue", "--ttl", "10m", "--", "sh", "-c", script)
    wait_until(entered.exists)
    at_once = locked(cluster, "queue", "--wait", "0s", "--", "true", node="b")
    assert (at_once.wait(DEADLINE_S), at_once.communicate()[0]) == (6, "")
    second = locked(cluster, "queue", "--", "sh", "-c", f"test -e {leave}", node="b")
    assert second.stderr is not None
    assert second.stderr.readline().partition("Z ")[2].startswith("waiting: the lock 'queue' is held on a")
    leave.touch()
    assert (first.wait(DEADLINE_S), second.wait(DEADLINE_S)) == (0, 0)
    for one in (first, at_once, second):
        one.communicate()


@pytest.mark.slow
def test_slow_daemon_does_not_abort_lock_wait(cluster: Daemons) -> None:
    """If the daemon does not respond in time, `peernode lock` reconnects and retries until --wait expires."""
    last = cluster.all[2]
    os.kill(last.pid, signal.SIGSTOP)
    try:
        waiting = locked(cluster, "late", "--timeout", "500ms", "--", "true", node=last.name)
        assert waiting.stderr is not None
        assert waiting.stderr.readline().partition("Z ")[2].startswith("waiting: no answer from ")
    finally:
        os.kill(last.pid, signal.SIGCONT)
    assert (waiting.wait(DEADLINE_S), waiting.communicate()[0]) == (0, "")


def test_a_lost_lock_stops_the_command(cluster: Daemons, a: Client, tmp_path: Path) -> None:
    """If the lock is lost, the child process gets SIGTERM and `peernode lock` exits with 6."""
    entered, terminated = tmp_path / "entered", tmp_path / "told"
    script = f"trap 'touch {terminated}; exit 0' TERM; touch {entered}; while :; do sleep 0.02; done"
    running = locked(cluster, "stolen", "--ttl", "10m", "--", "sh", "-c", script, prefix=RENEWS_OFTEN)
    wait_until(entered.exists)
    a.delete("stolen", keyspace="locks")
    _, err = running.communicate(timeout=DEADLINE_S)
    assert (running.returncode, terminated.exists()) == (6, True)
    assert "the lock 'stolen' was lost" in err


# With asyncio and trio


@pytest.mark.anyio
async def test_tasks_share_a_connection(cluster: Daemons) -> None:
    """Fifty tasks write and read concurrently on one connection, and each gets its own responses."""
    results: dict[int, bytes | None] = {}

    async with peernode.connect(cluster.all[0].directory / "sock") as node:

        async def work(number: int) -> None:
            await node.put(f"task/{number}", str(number))
            item = await node.get(f"task/{number}")
            results[number] = item.value if item else None

        async with anyio.create_task_group() as task_group:
            for number in range(50):
                task_group.start_soon(work, number)
        assert results == {number: str(number).encode() for number in range(50)}
        assert [item.key async for item in node.scan("task/", page=20)] == sorted(
            f"task/{number}".encode() for number in range(50)
        )
        assert (await node.delete("task/0"), await node.delete("task/0"), await node.get("task/0")) == (
            True,
            False,
            None,
        )


@pytest.mark.anyio
async def test_cancelled_call_does_not_affect_other_calls(cluster: Daemons) -> None:
    """Other tasks still get their responses if the task that reads the shared connection is cancelled."""
    async with peernode.connect(cluster.all[0].directory / "sock") as node:
        for _ in range(20):
            async with anyio.create_task_group() as task_group:
                with anyio.move_on_after(0):
                    await node.status()
                task_group.start_soon(node.members)
                with anyio.move_on_after(0.0005):
                    await node.status()
                assert (await node.status())["name"] == "a"


@pytest.mark.anyio
async def test_async_transaction(cluster: Daemons) -> None:
    """An async transaction validates its reads at commit, and propagates an exception in its block."""
    async with peernode.connect(cluster.all[0].directory / "sock") as node:
        await node.put("t", "1", keyspace="bank")
        async with node.transaction("bank") as t:
            t.put("t", str(int(await t.get("t") or b"") + 1))
        (item,) = await node.snapshot(["t"], keyspace="bank")
        assert item is not None and item.value == b"2"
        with pytest.raises(Conflict):
            async with node.transaction("bank") as t:
                t.put("t", str(int(await t.get("t") or b"") + 1))
                await node.put("t", "9", keyspace="bank")
        with pytest.raises(ZeroDivisionError):
            async with node.transaction("bank") as t:
                _ = 1 / 0


@pytest.mark.anyio
async def test_async_lock_context_manager(
    cluster: Daemons, b: Client, anyio_backend_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`async with lock` renews the lease and releases it on exit. A loss aborts the block with Conflict."""
    renew_often(monkeypatch)
    tasks, failing = (f"{name} of {anyio_backend_name}" for name in ("tasks", "failing"))
    async with peernode.connect(cluster.all[0].directory / "sock") as node:
        async with node.lock(tasks, ttl=TTL_S) as lease:
            await anyio.to_thread.run_sync(await_renewals, lease)
            with pytest.raises(Conflict):
                b.acquire(tasks)
        assert b.acquire(tasks, ttl=TTL_S).fence > lease.fence
        with pytest.raises(ZeroDivisionError):
            async with node.lock(failing, ttl=TTL_S):
                _ = 1 / 0
        assert isinstance(b.acquire(failing), Lease)
        with pytest.raises(Conflict, match="the lock 'lost' was lost"):
            async with node.lock("lost", ttl=TTL_S):
                b.delete("lost", keyspace="locks")
                await anyio.sleep_forever()
        with pytest.raises(Conflict):
            async with node.lock(tasks, wait=0.1):
                pass


@pytest.mark.anyio
async def test_lock_is_released_during_a_renewal(cluster: Daemons, b: Client) -> None:
    """A release that races with a renewal frees the lock immediately, not only after its TTL."""
    async with peernode.connect(cluster.all[0].directory / "sock") as node:
        lease = await node.acquire("renewing", ttl=60)

        async def renew() -> None:
            with suppress(Conflict):  # the release came first
                await node.renew(lease)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(renew)
            await anyio.lowlevel.checkpoint()
            await node.release(lease)
        b.release(b.acquire("renewing"))


@pytest.mark.long
@pytest.mark.anyio
async def test_async_client_reports_dead_daemon_and_reconnects(tmp_path: Path) -> None:
    """Calls fail instead of hanging while the daemon is dead, and succeed again after it restarts."""
    with daemons_in(tmp_path) as daemons:
        alone = daemons("alone").start()
        async with peernode.connect(alone.directory / "sock") as node:
            await node.status()
            alone.kill()
            for _ in range(2):
                with pytest.raises(peernode.PeernodeError, match="no daemon answers"):
                    await node.status()
            alone.start()
            assert (await node.status())["name"] == "alone"


def test_unknown_transaction_id_is_not_found(a: Client) -> None:
    """`transaction_status` raises NotFound for an id that no member knows."""
    with pytest.raises(NotFound):
        a.transaction_status("a" * 52 + ".1.1")
