"""Tests of `trace` and `logs`, which collect the recent history of all nodes through one node."""

import json
import subprocess
import sys
import time

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, cut, environment
from ..harness.patched_daemon import patched
from ..harness.wrong_clock import Clock

SMALL_TRACE_BUFFER = "from peernode import limits; limits.TRACE_BYTES_MAX = 2000"
KEEPS_FEW_LINES = "from peernode import log; log.LOG_LINES_KEPT = 3"
CLOCK_SKEW_MS = 250
"""The allowed difference between two nodes' estimates of the cluster time."""


def traced(daemons: Daemons, *words: str) -> dict[str, dict]:
    done = daemons.command("--node", "a", "trace", *words, "--json")
    assert done.returncode == 0, done.stderr
    return {write["version"]: write for write in json.loads(done.stdout)["writes"]}


def steps(write: dict) -> set[tuple[str, str]]:
    return {(step["node"], step["what"]) for step in write["steps"]}


def version_on(daemon: Daemon, key: str) -> str | None:
    with daemon.connect() as node:
        return (item := node.get(key)) and item.version


def now_ms() -> float:
    return time.time() * 1000


def test_trace_follows_writes_across_a_partition(daemons: Daemons) -> None:
    """`trace` shows how writes on both sides of a partition were replicated and superseded.

    Node `c` is restarted, so that only anti-entropy can deliver the writes it missed.
    """
    a, b, c = daemons.start("abc", may_be_cut=True)
    with a.connect() as node:
        first = node.put("color", "grey", acks=2)
    cut(a, c), cut(b, c), cut(c, a, b)
    with a.connect() as node:
        before_ms, earlier = now_ms(), node.put("color", "red", acks=1)
        after_ms = now_ms()
    apart = traced(daemons, "color", "--timeout", "4s")
    assert steps(apart[earlier]) == {("a", "taken"), ("b", "stored"), ("c", "silent")}
    assert (apart[earlier]["by"], apart[earlier]["held_by"]) == ("a", ["a", "b"])
    assert before_ms - CLOCK_SKEW_MS <= apart[earlier]["steps"][0]["at_ms"] <= after_ms + CLOCK_SKEW_MS
    assert {("a", "replaced"), ("b", "replaced")} < steps(apart[first])

    address = c.address
    c.kill()
    with c.start(listen=address).connect() as node:
        later = node.put("color", "blue")
    healed_ms = now_ms()
    cut(a), cut(b), cut(c)
    wait_until(lambda: {version_on(it, "color") for it in daemons.all} == {later})
    daemons.await_links()
    whole = traced(daemons, "color")
    assert list(whole) == [first, earlier, later]
    assert (whole[later]["held_by"], whole[earlier]["held_by"]) == (["a", "b", "c"], [])
    assert steps(whole[later]) == {("c", "taken"), ("a", "fetched"), ("b", "fetched")}
    assert all(step["at_ms"] >= healed_ms - CLOCK_SKEW_MS for step in whole[later]["steps"][1:])
    assert "c" in {step["cause"] for step in whole[later]["steps"]}
    replaced = {(it["node"], it["cause"]) for it in whole[earlier]["steps"] if it["what"] == "replaced"}
    assert replaced == {("a", later), ("b", later)}
    assert [what for node, what in steps(whole[earlier]) if node == "c"] in (["lost"], ["forgotten"])
    text = daemons.command("--node", "b", "trace", "color", "--version", earlier).stdout
    assert (text.startswith("set by a at 20"), text.count("replaced by c, set at")) == (True, 2)


def test_trace_covers_increments_deletes_and_consensus_writes(daemons: Daemons) -> None:
    """`trace` covers increments, deletes and consensus writes.

    A consensus write appears once, although each voter stores it under its own sequence number.
    """
    a, b = daemons.start("ab")
    with a.connect() as one, b.connect() as other:
        one.put("gone", "v", acks=1)
        other.delete("gone")
        one.incr("hits")
        wait_until(lambda: other.get("hits"))
        other.incr("hits")
        wait_until(lambda: one.get("hits").value == b"2")
        one.create_keyspace("bank", policy="coordinated")
        decided = one.put("k", "v", keyspace="bank")
        wait_until(lambda: other.get("k", keyspace="bank"))
    assert [(it["what"], it["by"]) for it in traced(daemons, "gone").values()] == [
        ("set", "a"),
        ("delete", "b"),
    ]
    counts = [it for it in traced(daemons, "hits").values() if it["what"] == "count"]
    assert [steps(it) for it in counts] == [
        {("a", "taken"), ("b", "stored")},
        {("b", "taken"), ("a", "stored")},
    ]
    ((version, write),) = traced(daemons, "k", "--keyspace", "bank").items()
    assert (version, write["by"], write["held_by"]) == (decided, None, ["a", "b"])


def test_trace_buffer_is_bounded(daemons: Daemons) -> None:
    """The trace buffer is bounded and stores no values. An evicted write is only reported as held."""
    with daemons("a").start(prefix=patched(SMALL_TRACE_BUFFER)).connect() as node:
        version = node.put("old", "x" * 100_000)
        assert steps(traced(daemons, "old")[version]) == {("a", "taken")}
        for number in range(10):
            node.put(f"other/{number}", "v")
    assert steps(traced(daemons, "old")[version]) == {("a", "holds")}
    assert daemons.command("trace", "never").returncode == 3


def test_cluster_logs_are_ordered_and_followed_across_restarts(daemons: Daemons) -> None:
    """`logs --all` orders lines correctly even if one node's clock is an hour behind.

    Following the logs continues after the queried daemon restarts.
    """
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    daemons("c").start("--seed", a.address, prefix=Clock(daemons.home, "c", -3600).prefix)
    daemons.await_links()

    def of_all() -> list[dict]:
        return [json.loads(it) for it in daemons.command("logs", "--all", "--json").stdout.splitlines()]

    wait_until(lambda: all(abs(line["at_ms"] - now_ms()) < 600_000 for line in of_all()))
    lines = of_all()
    assert ({it["node"] for it in lines}, lines) == (
        {"a", "b", "c"},
        sorted(lines, key=lambda it: it["at_ms"]),
    )
    own = daemons.command("--node", "b", "logs", "-n", "1000").stdout.splitlines()
    assert [it.partition(" ")[2] for it in own[:3]] == [
        it.partition(" ")[2] for it in b.log.read_text().splitlines() if it[:2] == "20"
    ][:3]

    followed = daemons.home / "followed"
    command = [sys.executable, "-P", "-m", "peernode", "--node", "a", "logs", "-f", "--all", "--json"]
    with (
        followed.open("w") as out,
        subprocess.Popen(command, stdout=out, env=environment(daemons.home)) as follower,
    ):

        def count_events(node: str, event: str) -> int:
            lines = map(json.loads, followed.read_text().split("\n")[:-1])
            return sum((it["node"], it["event"]) == (node, event) for it in lines)

        try:
            wait_until(lambda: count_events("a", "link.up") >= 2)
            links, address = count_events("a", "link.up"), a.address
            a.kill()
            wait_until(lambda: b.state_of("a") == "dead")
            a.start(listen=address)
            wait_until(lambda: count_events("b", "member.dead") and count_events("a", "link.up") >= links + 2)
            assert count_events("b", "member.dead") == 1
        finally:
            follower.kill()


def test_dropped_log_lines_are_counted(daemons: Daemons) -> None:
    """A reader that falls behind the log buffer receives the number of lines it missed."""
    a = daemons("a").start(prefix=patched(KEEPS_FEW_LINES))
    with a.connect() as node:
        after = node.call("node.log")["next"]
        for name in "bc":
            daemons(name).start("--seed", a.address)
        lost, *kept = node.call("node.log", after=after)["lines"]
    assert (lost["event"], int(lost["fields"]["lines"]) > 0, len(kept)) == ("log.lost", True, 3)
