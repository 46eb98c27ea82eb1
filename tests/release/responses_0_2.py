"""The commands, socket methods and HTTP routes whose results were first recorded for version 0.2."""

import sqlite3
from contextlib import closing

from ..waiting import wait_until
from .response_recorder import TIMEOUT_S, ResponseRecorder


def counters_and_watches(recorder: ResponseRecorder) -> None:
    recorder.run("kv put", "n", "1")
    recorder.run("kv incr", "n")
    recorder.run("kv touch", "n", "--ttl", "1h")
    recorder.run("kv get", "n")
    recorder.run("kv ls", "n")
    with recorder.background("watch", "n") as watch:
        watch.first_line()
    recorder.run("kv del", "n")

    recorder.call("kv.watch", prefix="count")
    recorder.call("kv.incr", key="count")
    wait_until(lambda: recorder.hear("watch")["events"], TIMEOUT_S, "a change of the watched key")
    recorder.call("kv.touch", key="count", ttl_ms=3_600_000)
    recorder.call("kv.token")
    recorder.call("kv.put", key="tracked", value="v")
    recorder.call("kv.get", key="tracked", track=True)
    recorder.call("kv.put", key="tracked", value="w")
    recorder.hear("kv.stale")


def conflicts(recorder: ResponseRecorder) -> None:
    recorder.call("keyspace.create", name="notes", policy="manual")
    for key in ("command", "socket", "http"):
        for value in ("one", "two"):  # neither write has seen the other
            recorder.call("kv.mput", keyspace="notes", items=[{"key": key, "value": value, "context": ""}])
    recorder.run("kv conflicts", "--keyspace", "notes")
    recorder.call("kv.conflicts", keyspace="notes")
    recorder.fetch("GET /v1/conflicts", query="keyspace=notes")
    recorder.run("kv resolve", "command", "three", "--keyspace", "notes")
    recorder.call("kv.resolve", key="socket", value="three", keyspace="notes")
    recorder.fetch("PUT /v1/conflicts/{key}", "http", "keyspace=notes", b"three")


def primaries(recorder: ResponseRecorder) -> None:
    created = recorder.run(
        "keyspace create", "orders", "--policy", "primary", "--voters", "n1", variant="primary"
    )
    wait_until(lambda: "version" in recorder.call("kv.put", key="k", value="v", keyspace="orders"), TIMEOUT_S)
    recorder.run("keyspace primary", "orders")
    recorder.call("keyspace.primary", name="orders")
    recorder.run("keyspace keep", "orders", "--id", created["id"])
    recorder.call("keyspace.keep", name="orders", id=created["id"])


def inspection(recorder: ResponseRecorder) -> None:
    recorder.run("tags set", "zone=a")
    recorder.run("tags")
    recorder.run("tags rm", "zone")
    recorder.call("node.tags", set={"zone": "a"})
    recorder.call("kv.put", key="traced", value="v", acks=1)
    recorder.run("trace", "traced")
    recorder.run("status", "--all", variant="all")
    recorder.run("health", "--all", variant="all")
    recorder.run("top", "--count", "1")
    recorder.run("logs")
    recorder.run("sync status", "--keys", "traced", variant="keys")
    recorder.run("sync skip")
    recorder.run("service", node="")
    recorder.call("sync.keys", prefix="traced")
    for method in ("node.log", "store.check", "store.seen", "sync.skip"):
        recorder.call(method)
    recorder.run("backup", str(recorder.home / "backup.jsonl"))
    recorder.run("restore", str(recorder.home / "backup.jsonl"))
    ticket = recorder.call("ticket.create", client=True)["ticket"]
    with recorder.background("tunnel", "--ticket", ticket, str(recorder.home / "tunnel.sock")) as tunnel:
        tunnel.first_line()


def http(recorder: ResponseRecorder) -> None:
    recorder.fetch("PUT /v1/kv/{key}", "web", "ttl=1h", b"v")
    recorder.fetch("GET /v1/kv/{key}", "web")
    recorder.fetch("GET /v1/kv", query="prefix=web")
    recorder.fetch("DELETE /v1/kv/{key}", "web")
    recorder.fetch("GET /v1/kv/{key}", "web")
    for path in ("/livez", "/readyz", "/v1/status", "/v1/health", "/v1/members", "/v1/sd/prometheus"):
        recorder.fetch(f"GET {path}")


def files(recorder: ResponseRecorder) -> None:
    directory = recorder.home / "shared"
    directory.mkdir()
    (directory / "a.conf").write_text("a")
    (directory / "outside").symlink_to("../outside")  # reported as left out

    def is_reported() -> bool:  # the link becomes a problem only at its second failure
        return any(it["left_out"] and it["problems"] and it["recent"] for it in recorder.peek("files status"))

    with recorder.background("files keep", str(directory), "--node", "n1"):
        wait_until(is_reported, TIMEOUT_S, "a report")
        recorder.run("files status")


def sql(recorder: ResponseRecorder) -> None:
    kept, one, two = (str(recorder.home / f"{name}.db") for name in ("kept", "one", "two"))
    for path in (kept, one, two):
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("CREATE TABLE item (id text PRIMARY KEY, mark text)")
            database.execute("INSERT INTO item VALUES ('k', ?)", (path,))  # the same row, so they conflict

    def has_conflict(path: str) -> bool:
        found = recorder.peek("sql conflicts", path)
        return isinstance(found, list) and bool(found)

    def is_reported() -> bool:
        status = recorder.peek("sql status")
        return bool(status["sync"]) and any(it["role"] == "writes" for it in status["keep"])

    with (
        recorder.background("sql keep", kept, "--node", "n1"),
        recorder.background("sql sync", one, "--table", "item", "--policy", "manual", "--node", "n1"),
        recorder.background("sql sync", two, "--table", "item", "--policy", "manual", "--node", "n2"),
    ):
        wait_until(lambda: has_conflict(one), TIMEOUT_S, "a conflict")
        wait_until(is_reported, TIMEOUT_S, "the reports of both bridges")
        recorder.run("sql status")
        recorder.run("sql status", one, "--all", variant="database")
        recorder.run("sql resolve", one, recorder.run("sql conflicts", one)[0]["id"], "--take", "other")
    recorder.run("sql unsync", one)


SINCE_0_2 = (counters_and_watches, conflicts, primaries, inspection, http, files, sql)
