"""Tests of `status --all`, `health --all` and `top`."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from ...waiting import wait_until
from ..harness.daemons import Daemons, environment
from ..harness.wrong_clock import Clock


def test_all_option_collects_reports_from_every_member(daemons: Daemons) -> None:
    """--all shows a clock fault that only another member has detected, and still lists a dead member."""
    clock = Clock(daemons.home, "b", 0)
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address, prefix=clock.prefix)
    c = daemons("c").start("--seed", a.address)
    daemons.await_links()

    def query_all(*command: str) -> tuple[int, dict[str, dict]]:
        done = daemons.command("--node", "a", *command, "--all", "--json")
        return done.returncode, {row["name"]: row for row in json.loads(done.stdout)}

    with a.connect() as node:
        node.put("k", "v", acks=2)
    wait_until(lambda: query_all("health")[0] == 0)
    assert {name: row["keys"] for name, row in query_all("status")[1].items()} == {"a": 1, "b": 1, "c": 1}

    clock.set(600)
    wait_until(lambda: "clock is off" in str(query_all("health")[1]["b"]["reasons"]))
    assert (query_all("health")[0], query_all("status")[0], "clock" in str(query_all("health")[1]["a"])) == (
        8,
        0,
        False,
    )

    c.kill()
    wait_until(lambda: a.state_of("c") == b.state_of("c") == "dead")
    table = daemons.command("--node", "a", "status", "--all").stdout.splitlines()
    assert [line.split()[:2] for line in table] == [
        ["NAME", "STATE"],
        ["a", "alive"],
        ["b", "alive"],
        ["c", "dead"],
    ]
    assert "(and 1 more: health --all)" in table[2]


def test_top_shows_which_node_writes(daemons: Daemons) -> None:
    """`top` shows a write rate only for the writing node, and a store rate for both nodes."""
    a, _ = daemons.start("ab")
    command = [sys.executable, "-P", "-m", "peernode", "--node", "b", "top", "--every", "300ms", "--json"]
    command += ["--count", "1000"]  # in a pipe, the default is one report
    with ThreadPoolExecutor(1) as pool, a.connect() as node:
        top = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment(daemons.home))
        with top:
            try:
                seen = pool.submit(wait_until, lambda: shows_the_writes(json.loads(top.stdout.readline())))
                while not seen.done():
                    node.put("k", "v", acks=1)
                seen.result()
            finally:
                top.kill()


def shows_the_writes(rows: list[dict]) -> bool:
    """Return whether a `top` report shows the writes of node `a`. On a slow machine, an interval may have none."""
    rates = {row["name"]: (bool(row.get("written_per_s")), bool(row.get("stored_per_s"))) for row in rows}
    assert not rates["b"][0], "b writes nothing"
    return rates == {"a": (True, True), "b": (False, True)}


def test_tables_count_the_keys_of_users(daemons: Daemons) -> None:
    """The tables count a node's sharded keys and not its internal ones. The JSON field `keys` does the opposite."""
    with daemons("a").start().connect() as node:
        node.create_keyspace("big", shards=2, replicas=1)
        node.put_many(((f"{it}", "v") for it in range(10)), keyspace="big")
        for keyspace in ("default", "files", "sql/app.db"):
            node.put("k", "v", keyspace=keyspace)
        assert node.status()["keys"] == 3
    assert ["keys", "11"] in map(str.split, daemons.command("--node", "a", "status").stdout.splitlines())
    for command in (("status", "--all"), ("top", "--every", "10ms")):
        header, row = map(str.split, daemons.command("--node", "a", *command).stdout.splitlines())
        assert row[header.index("KEYS")] == "11"
