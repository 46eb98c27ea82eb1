"""The commands, socket methods and HTTP routes whose results were first recorded for version 0.2."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from ..waiting import wait_until
from .questions import ANSWER_S, Questions


def counters_and_watches(to: Questions) -> None:
    to.say("kv put", "n", "1")
    to.say("kv incr", "n")
    to.say("kv touch", "n", "--ttl", "1h")
    to.say("kv get", "n")
    to.say("kv ls", "n")
    with to.beside("watch", "n") as watch:
        watch.first_line()
    to.say("kv del", "n")

    to.ask("kv.watch", prefix="count")
    to.ask("kv.incr", key="count")
    wait_until(lambda: to.hear("watch")["events"], ANSWER_S, "a change of the watched key")
    to.ask("kv.touch", key="count", ttl_ms=3_600_000)
    to.ask("kv.token")
    to.ask("kv.put", key="tracked", value="v")
    to.ask("kv.get", key="tracked", track=True)
    to.ask("kv.put", key="tracked", value="w")
    to.hear("kv.stale")


def conflicts(to: Questions) -> None:
    to.ask("keyspace.create", name="notes", policy="manual")
    for key in ("command", "socket", "http"):
        for value in ("one", "two"):  # neither write has seen the other
            to.ask("kv.mput", keyspace="notes", items=[{"key": key, "value": value, "context": ""}])
    to.say("kv conflicts", "--keyspace", "notes")
    to.ask("kv.conflicts", keyspace="notes")
    to.fetch("GET /v1/conflicts", query="keyspace=notes")
    to.say("kv resolve", "command", "three", "--keyspace", "notes")
    to.ask("kv.resolve", key="socket", value="three", keyspace="notes")
    to.fetch("PUT /v1/conflicts/{key}", "http", "keyspace=notes", b"three")


def primaries(to: Questions) -> None:
    created = to.say("keyspace create", "orders", "--policy", "primary", "--voters", "n1", variant="primary")
    wait_until(lambda: "version" in to.ask("kv.put", key="k", value="v", keyspace="orders"), ANSWER_S)
    to.say("keyspace primary", "orders")
    to.ask("keyspace.primary", name="orders")
    to.say("keyspace keep", "orders", "--id", created["id"])
    to.ask("keyspace.keep", name="orders", id=created["id"])


def inspection(to: Questions) -> None:
    to.say("tags set", "zone=a")
    to.say("tags")
    to.say("tags rm", "zone")
    to.ask("node.tags", set={"zone": "a"})
    to.ask("kv.put", key="traced", value="v", acks=1)
    to.say("trace", "traced")
    to.say("status", "--all", variant="all")
    to.say("health", "--all", variant="all")
    to.say("top", "--count", "1")
    to.say("logs")
    to.say("sync status", "--keys", "traced", variant="keys")
    to.say("sync skip")
    to.say("service", node="")
    to.ask("sync.keys", prefix="traced")
    for method in ("node.log", "store.check", "store.seen", "sync.skip"):
        to.ask(method)
    to.say("backup", str(to.home / "backup.jsonl"))
    to.say("restore", str(to.home / "backup.jsonl"))
    ticket = to.ask("ticket.create", client=True)["ticket"]
    with to.beside("tunnel", "--ticket", ticket, str(to.home / "tunnel.sock")) as tunnel:
        tunnel.first_line()


def http(to: Questions) -> None:
    to.fetch("PUT /v1/kv/{key}", "web", "ttl=1h", b"v")
    to.fetch("GET /v1/kv/{key}", "web")
    to.fetch("GET /v1/kv", query="prefix=web")
    to.fetch("DELETE /v1/kv/{key}", "web")
    to.fetch("GET /v1/kv/{key}", "web")
    for path in ("/livez", "/readyz", "/v1/status", "/v1/health", "/v1/members", "/v1/sd/prometheus"):
        to.fetch(f"GET {path}")


def files(to: Questions) -> None:
    directory = to.home / "shared"
    directory.mkdir()
    (directory / "a.conf").write_text("a")
    (directory / "outside").symlink_to("../outside")  # reported as left out
    with to.beside("files keep", str(directory), "--node", "n1"):
        wait_until(lambda: any(it["left_out"] for it in to.peek("files status")), ANSWER_S, "a report")
        to.say("files status")


def sql(to: Questions) -> None:
    kept, one, two = (str(to.home / f"{name}.db") for name in ("kept", "one", "two"))
    for path in (kept, one, two):
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("CREATE TABLE item (id text PRIMARY KEY, mark text)")
            database.execute("INSERT INTO item VALUES ('k', ?)", (path,))  # the same row, so they conflict

    def has_conflict(path: str) -> bool:
        found = to.peek("sql conflicts", path)
        return isinstance(found, list) and bool(found)

    def is_reported() -> bool:
        status = to.peek("sql status")
        return bool(status["sync"]) and any(it["role"] == "writes" for it in status["keep"])

    with (
        to.beside("sql keep", kept, "--node", "n1"),
        to.beside("sql sync", one, "--table", "item", "--policy", "manual", "--node", "n1"),
        to.beside("sql sync", two, "--table", "item", "--policy", "manual", "--node", "n2"),
    ):
        wait_until(lambda: has_conflict(one), ANSWER_S, "a conflict")
        wait_until(is_reported, ANSWER_S, "the reports of both bridges")
        to.say("sql status")
        to.say("sql status", one, "--all", variant="database")
        to.say("sql resolve", one, to.say("sql conflicts", one)[0]["id"], "--take", "other")
    to.say("sql unsync", one)


SINCE_0_2 = (counters_and_watches, conflicts, primaries, inspection, http, files, sql)
