"""`peernode demo`: shows replication, gossip, failure detection and two-phase commit on three real local daemons.

Each step announces what it will show, performs it, and checks the result. If a check fails, the demo prints the end
of each daemon's log and exits with code 1. The demo needs no privileges. It stops every process that it started, by
process id, and removes its temporary directory.
"""

import json
import os
import shutil
import signal
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import click

from ...client import Client, Conflict, PeernodeError, Transaction
from ...client.answers import Item
from ...responses import Member, Status
from ...sandbox import launch
from ...sandbox.cluster import SHUTDOWN_TIMEOUT_S
from ...sandbox.node import SandboxNode
from ...sandbox.process import terminate
from ...sandbox.state import SandboxState, write_json
from ...system import daemon_registry
from ..global_options import JSON, OUTPUT, InheritingCommand
from .sandbox_cluster import interrupt_once

STEP_TIMEOUT_S = 60.0
"""The timeout of a demo step. It only guards against a hang, so it must be long enough for a loaded machine."""
POLL_INTERVAL_S = 0.01
COLUMNS = 100


class DemoError(Exception):
    """A step of the demo timed out or failed its check."""


def wait_for[T](description: str, condition: Callable[[], T | None]) -> T:
    """Poll `condition` and return its first result that is not None. Raises DemoError on timeout."""
    deadline_s = time.monotonic() + STEP_TIMEOUT_S
    while (result := condition()) is None:
        if time.monotonic() > deadline_s:
            raise DemoError(f"timed out after {STEP_TIMEOUT_S:.0f} s waiting for {description}")
        time.sleep(POLL_INTERVAL_S)
    return result


def check(condition: bool, message: str) -> None:
    if not condition:
        raise DemoError(message)


class Narrator:
    """Prints the demo's progress line by line, or its measurements as one JSON object at the end."""

    def __init__(self, as_json: bool) -> None:
        self._as_json = as_json
        self._started_s = time.monotonic()
        self._step_number = 0
        self.measurements: dict[str, Any] = {}

    def step(self, text: str) -> None:
        self._step_number += 1
        self._print(f"\n{self._step_number}. {text}")

    def report(self, text: str, **measurements: Any) -> None:
        self._print(textwrap.fill(text, COLUMNS, initial_indent="   ", subsequent_indent="     "))
        self.measurements.update(measurements)

    def finish(self) -> None:
        took_s = time.monotonic() - self._started_s
        self.measurements["took_s"] = round(took_s, 2)
        if self._as_json:
            print(json.dumps({"ok": True, **self.measurements}))
        self._print(f"\nAll checks passed in {took_s:.1f} s.")
        self._print("To start your own cluster: peernode run --name a")
        self._print("Then, in another terminal: peernode run --name b --seed ADDRESS")

    def _print(self, text: str) -> None:
        if not self._as_json:
            print(text, flush=True)


@click.command("demo", cls=InheritingCommand, params=[JSON, OUTPUT])
def demo(output: str | None) -> int:
    """Run a three-node demonstration that takes under 15 seconds.

    The demo starts three local nodes, and shows a replicated write, a broadcast, a cache invalidation, a crash and a
    recovery, a partition that heals, and a two-phase commit. It checks the result of each step. The nodes are
    temporary, and other commands cannot select them with --node.

    With --json, print the measurements as one object.
    """
    with three_nodes() as state:
        try:
            run_steps(Narrator(output in ("json", "jsonl")), state)
        except (DemoError, PeernodeError) as error:
            print(f"\nThe demo failed: {error}", file=sys.stderr)
            for node in state.nodes.values():
                if node.log.exists():
                    tail = "".join(node.log.read_text().splitlines(keepends=True)[-15:])
                    print(f"\n--- last lines of the log of node {node.name}\n{tail}", file=sys.stderr)
            return 1
    return 0


@contextmanager
def three_nodes() -> Iterator[SandboxState]:
    """Yield three nodes that have not been started. On exit, stop their daemons and delete their data."""
    home = tempfile.mkdtemp(prefix="peernode-demo-")
    os.environ["PEERNODE_HOME"] = home
    state = SandboxState(daemon_registry.home() / "dev")
    state.nodes = {name: SandboxNode(name, state.directory / name) for name in "abc"}
    with interrupt_once():
        try:
            yield state
        finally:
            terminate(
                [node.process for node in state.nodes.values() if node.process is not None],
                SHUTDOWN_TIMEOUT_S,
            )
            shutil.rmtree(home, ignore_errors=True)


def run_steps(narrator: Narrator, state: SandboxState) -> None:
    show_start(narrator, state)
    with clients_of(state) as (a, b, c):
        show_write(narrator, a, c)
        show_broadcast(narrator, a, b, c)
        show_invalidation(narrator, a, b, c)
        show_crash(narrator, state.nodes["b"], a, c)
    show_restart(narrator, state)
    with clients_of(state) as (a, b, c):
        check_caught_up(narrator, [a, b, c])
        show_partition(narrator, state, a, b, c)
        show_commit(narrator, a, b, c)
    narrator.finish()


@contextmanager
def clients_of(state: SandboxState) -> Iterator[list[Client]]:
    """Yield a client of each node."""
    with ExitStack() as stack:
        yield [stack.enter_context(node.connect(STEP_TIMEOUT_S)) for node in state.nodes.values()]


def show_start(narrator: Narrator, state: SandboxState) -> None:
    narrator.step("Start three local nodes: node a creates a cluster, and nodes b and c join it.")
    launch.start(state, list(state.nodes.values()), lambda text: narrator.report(f"node {text}"))
    with clients_of(state) as nodes:
        await_full_mesh(nodes)
    narrator.report("each node is connected to the other two, and none is a leader")


def show_write(narrator: Narrator, a: Client, c: Client) -> None:
    narrator.step("Write a key on node a, and read it on node c.")
    a.put("greeting", "hello from a")
    started_s = time.monotonic()
    item = wait_for("the write to reach node c", lambda: c.get("greeting"))
    took_ms = elapsed_ms(started_s)
    check(item.value == b"hello from a", f"node c returned the wrong value: {item.value!r}")
    narrator.report(
        f"node c reads greeting = {item.value.decode()!r}, {took_ms} ms after node a synced it to disk",
        visible_ms=took_ms,
    )


def show_broadcast(narrator: Narrator, a: Client, b: Client, c: Client) -> None:
    narrator.step("Broadcast an event from node a by gossip.")
    with b.subscribe("user.*") as on_b, c.subscribe("user.*") as on_c:
        started_s = time.monotonic()
        a.publish("user.created", "Ada")
        for name, events in (("b", on_b), ("c", on_c)):
            event = events.hear(STEP_TIMEOUT_S)
            received = event and (event.topic, event.data, event.origin)
            check(received == ("user.created", b"Ada", "a"), f"node {name} received {event}")
        took_ms = elapsed_ms(started_s)
    narrator.report(
        f"subscribers on nodes b and c received user.created 'Ada' within {took_ms} ms", broadcast_ms=took_ms
    )


def show_invalidation(narrator: Narrator, a: Client, b: Client, c: Client) -> None:
    narrator.step("Cache a value on nodes b and c, and invalidate it from node a.")
    for node in (b, c):
        node.cache_put("user/42", "Ada", ttl=3600)
    cached = [node.cache_get("user/42") is not None for node in (a, b, c)]
    check(cached == [False, True, True], f"expected the value only on b and c, but found {cached}")
    narrator.report("nodes b and c have user/42 for an hour; node a does not, because each cache is local")
    started_s = time.monotonic()
    a.cache_invalidate("user/42")
    wait_for("the invalidation", lambda: all(node.cache_get("user/42") is None for node in (b, c)) or None)
    took_ms = elapsed_ms(started_s)
    narrator.report(
        f"the invalidation removed it from both caches within {took_ms} ms", invalidated_ms=took_ms
    )


def show_crash(narrator: Narrator, victim: SandboxNode, a: Client, c: Client) -> None:
    narrator.step("Crash node b with kill -9. The other nodes detect the failure.")
    killed_ms = time.time() * 1000
    assert victim.process is not None
    victim.process.send(signal.SIGKILL)
    seen_by_a, seen_by_c = (await_state(node, "b", "dead") for node in (a, c))
    a_ms, c_ms = (round(max(0.0, member["since_ms"] - killed_ms)) for member in (seen_by_a, seen_by_c))
    narrator.report(
        f"node a reports b as dead after {a_ms} ms, and node c after {c_ms} ms",
        dead_ms_a=a_ms,
        dead_ms_c=c_ms,
    )
    narrator.report(f"node a says why: {seen_by_a['why']}")
    counts = a.status()["members"]
    check(counts == {"alive": 2, "dead": 1}, f"expected 2 alive and 1 dead, but node a reports {counts}")
    for number in range(50):
        a.put(f"while-b-was-away/a{number}", str(number))
        c.put(f"while-b-was-away/c{number}", str(number))
    narrator.report("nodes a and c accept 100 more writes while node b is down")


def show_restart(narrator: Narrator, state: SandboxState) -> None:
    narrator.step("Restart node b without a seed. It rejoins the cluster recorded in its data directory.")
    started_s = time.monotonic()
    launch.start(state, [state.nodes["b"]], lambda text: None)
    took_ms = elapsed_ms(started_s)
    narrator.report(f"node b is ready after {took_ms} ms", restart_ms=took_ms)


def check_caught_up(narrator: Narrator, nodes: list[Client]) -> None:
    def converged_status() -> Status | None:
        statuses = [node.status() for node in nodes]
        return statuses[0] if len({status["digest"] for status in statuses}) == 1 else None

    status = wait_for("all nodes to have the same data", converged_status)
    check(status["keys"] == 101, f"expected 101 keys, but found {status['keys']}")
    greeting = nodes[1].get("greeting")
    check(greeting is not None and greeting.value == b"hello from a", "node b lost a key in the crash")
    received = sum(1 for _ in nodes[1].scan("while-b-was-away/"))
    check(received == 100, f"node b has only {received} of the 100 writes that it missed")
    narrator.report("node b kept its earlier data and received the 100 writes that it missed")
    narrator.report(
        f"all three nodes have the same data (digest {status['digest']})",
        digest=status["digest"],
        keys=status["keys"],
    )


def show_partition(narrator: Narrator, state: SandboxState, a: Client, b: Client, c: Client) -> None:
    narrator.step("Partition node c from nodes a and b, and write the same key on both sides.")
    await_full_mesh([a, b, c])
    started_s = time.monotonic()
    drop_packets(state, {"a": ["c"], "b": ["c"], "c": ["a", "b"]})
    await_state(a, "c", "suspect", "stalled", "dead")
    narrator.report(f"node a misses the heartbeats of c, and suspects it after {elapsed_ms(started_s)} ms")
    a.put("color", "red")
    c.put("color", "blue")
    wait_for("the write to reach node b", lambda: b.get("color"))
    split = values_of("color", [a, b, c])
    check(split == ["red", "red", "blue"], f"a write has crossed the partition: the nodes read {split}")
    narrator.report(f"node a writes color = red, then node c writes blue: {by_node(split)}")

    drop_packets(state, {"a": [], "b": [], "c": []})
    wait_for("the nodes to agree", lambda: len(set(values_of("color", [a, b, c]))) == 1 or None)
    healed = values_of("color", [a, b, c])
    check(healed == ["blue"] * 3, f"the later write has lost: the nodes read {healed}")
    narrator.report(
        f"the partition heals, and the later write wins: {by_node(healed)}", partitioned=split, healed=healed
    )


def drop_packets(state: SandboxState, senders: dict[str, list[str]]) -> None:
    """Make each node in `senders` drop all packets from the nodes listed for it, and from no others."""
    for receiver, names in senders.items():
        node = state.nodes[receiver]
        write_json(node.faults_file, {"deaf_to": [state.nodes[name].address for name in names]})
        with node.connect(STEP_TIMEOUT_S) as client:
            client.call("faults.reload")


def show_commit(narrator: Narrator, a: Client, b: Client, c: Client) -> None:
    narrator.step("Change two keys atomically by two-phase commit, with all three nodes as voters.")
    await_full_mesh([a, b, c])
    a.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
    for node in (b, c):
        await_keyspace(node, "bank")
    with a.transaction("bank") as deposit:
        deposit.put("alice", "70")
        deposit.put("bob", "30")
    check_balances([a, b, c])
    narrator.report("node a sets alice = 70 and bob = 30, and the transaction commits")

    transfer = c.transaction("bank")
    transfer.expect("alice", value="70")
    transfer.expect("bob", value="99")
    transfer.put("alice", "0")
    transfer.put("bob", "169")
    failed = failed_checks(transfer)
    check(failed == ["bob"], f"expected only the check of bob to fail, but the failed checks are {failed}")
    narrator.report("node c tries to move 70 from alice to bob, provided that alice = 70 and bob = 99")
    narrator.report("the check of bob fails, so the whole transaction aborts", aborted_by=failed)
    balances = check_balances([a, b, c])
    narrator.report("every node still reads alice = 70 and bob = 30", balances=balances)


def failed_checks(transaction: Transaction) -> list[str]:
    """Try to commit a transaction. Return the keys whose checks have aborted it, or none if it has committed."""
    try:
        transaction.commit()
    except Conflict as conflict:
        return [seen["key"].decode() for seen in conflict.details["seen"]]
    return []


def check_balances(nodes: list[Client]) -> list[str | None]:
    """Check that a quorum read on every node finds the first transaction's values, and return them."""
    for node in nodes:
        balances = [text_of(item) for item in node.snapshot(["alice", "bob"], keyspace="bank")]
        check(balances == ["70", "30"], f"expected the balances 70 and 30, but a node reads {balances}")
    return balances


def await_keyspace(node: Client, name: str) -> None:
    wait_for(
        f"the keyspace {name}", lambda: any(keyspace["name"] == name for keyspace in node.keyspaces()) or None
    )


def await_full_mesh(nodes: list[Client]) -> None:
    def reaches_all(node: Client) -> bool:
        members = node.members()
        return len(members) == 3 and all(
            member["state"] == "alive" and member["reached"] for member in members
        )

    wait_for("each node to connect to its peers", lambda: all(map(reaches_all, nodes)) or None)


def await_state(observer: Client, name: str, *states: str) -> Member:
    """Wait until `observer` lists the member `name` in one of `states`, and return that row."""
    return wait_for(
        f"node {name} to be reported as {states[0]}",
        lambda: next(
            (member for member in observer.members() if member["name"] == name and member["state"] in states),
            None,
        ),
    )


def values_of(key: str, nodes: list[Client]) -> list[str | None]:
    return [text_of(node.get(key)) for node in nodes]


def text_of(item: Item | None) -> str | None:
    return None if item is None else item.value.decode()


def by_node(values: list[str | None]) -> str:
    return ", ".join(f"{name} reads {value}" for name, value in zip("abc", values, strict=True))


def elapsed_ms(started_s: float) -> int:
    return round((time.monotonic() - started_s) * 1000)


COMMANDS = {"demo": demo}
