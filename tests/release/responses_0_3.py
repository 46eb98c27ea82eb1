"""The commands, socket methods and HTTP routes whose results were first recorded for version 0.3."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from ..waiting import wait_until
from .response_recorder import TIMEOUT_S, ResponseRecorder


def shards(recorder: ResponseRecorder) -> None:
    created = recorder.run("keyspace create", "big", "--shards", "2", "--replicas", "2", variant="sharded")
    wait_until(
        lambda: recorder.peek("keyspace show", "big")["placement"]["state"] == "ok", TIMEOUT_S, "the replicas"
    )
    recorder.run("keyspace show", "big", variant="sharded")
    recorder.run("keyspace locate", "big", "k")
    recorder.run("keyspace rebalance", "big")
    recorder.call("keyspace.show", name="big", variant="sharded")
    recorder.call("keyspace.locate", name="big", key="k")
    recorder.call("keyspace.rebalance", name="big")
    recorder.run("keyspace drop", "big", "--id", created["id"], "--purge", variant="sharded")


def users(recorder: ResponseRecorder) -> None:
    recorder.run("user add", "ada")
    recorder.run("user grant", "ada", "read", "--keyspace", "default")
    password = recorder.run("user password", "ada", "--ttl", "1h")
    recorder.run("user list")
    recorder.run("user show", "ada")
    recorder.run("whoami")
    recorder.run("user revoke", "ada", password["id"])
    recorder.run("user ungrant", "ada", "read", "--keyspace", "default")
    recorder.run("user remove", "ada")
    recorder.run("user log")

    grant = {"name": "bob", "level": "read", "scope": "keys", "keyspace": "default"}
    recorder.call("user.add", name="bob")
    recorder.call("user.grant", **grant)
    password = recorder.call("user.password", name="bob", ttl_ms=3_600_000)
    recorder.call("user.list")
    with recorder.connected():  # a login lasts as long as its connection
        recorder.call("auth.login", password=password["password"])
        recorder.call("auth.whoami")
    recorder.call("user.revoke", name="bob", id=password["id"])
    recorder.call("user.ungrant", **grant)
    recorder.call("user.remove", name="bob")
    recorder.call("user.log")


def secrets(recorder: ResponseRecorder) -> None:
    key = Path(recorder.call("node.status")["data_dir"], "cluster.key")
    created = recorder.run("secret create", str(recorder.home / "cluster.secret"), "--key", str(key))
    recorder.run("secret retire", created["id"])
    recorder.call("secret.retire", id=created["id"])


def blobs(recorder: ResponseRecorder) -> None:
    data = b"chunk"
    recorder.call("blob.check")
    upload = recorder.call("blob.begin", size=len(data))["handle"]
    chunk_hash = recorder.call("blob.put", handle=upload, data=data)["hash"]
    chunks = chunk_hash + len(data).to_bytes(4, "big")
    recorder.call("blob.offer", handle=upload, chunks=chunks)
    ref = recorder.call("blob.seal", handle=upload, chunks=chunks)["ref"]
    recorder.call("blob.replicate", handle=upload)
    pin = recorder.call("blob.pin", ref=ref)["handle"]
    recorder.call("blob.state", ref=ref)
    recorder.call("blob.list", ref=ref)
    recorder.call("blob.get", ref=ref, hash=chunk_hash, size=len(data))
    for handle in (pin, upload):
        recorder.call("blob.close", handle=handle)


def collections(recorder: ResponseRecorder) -> None:
    recorder.call("kv.put_members", key="hash", type="hash", members=[{"name": "field", "value": "v"}])
    recorder.call("kv.members", key="hash")
    recorder.call("store.info")


def http_writes(recorder: ResponseRecorder) -> None:
    recorder.fetch("GET /v1/keyspaces")
    recorder.fetch("POST /v1/events", query="topic=web", body=b"d")
    recorder.fetch(
        "POST /v1/txn", query="keyspace=orders", body=b'{"writes": [{"key": "web", "value": "v"}]}'
    )
    fence = recorder.fetch("PUT /v1/locks/{key}", "web", "ttl=1h")["fence"]
    recorder.fetch("PUT /v1/locks/{key}", "web")
    recorder.fetch("GET /v1/locks", query="prefix=web")
    recorder.fetch("DELETE /v1/locks/{key}", "web", f"fence={fence}")


def verification(recorder: ResponseRecorder) -> None:
    """Change the directory and a database that the bridges of `SINCE_0_2` have left, and record the differences."""
    directory, database = recorder.home / "shared", str(recorder.home / "two.db")
    (directory / "a.conf").write_text("changed")
    recorder.run("files verify", str(directory))
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("INSERT INTO item VALUES ('unsent', '')")
    recorder.run("sql verify", database, node="n2")
    with recorder.connected():  # the node expects further heartbeats until this connection closes
        recorder.call("bridge.heartbeat", name="files", pid=os.getpid())


SINCE_0_3 = (shards, users, secrets, blobs, collections, http_writes, verification)
