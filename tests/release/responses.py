"""Records the fields and types of every response: of `--json` commands, socket methods and HTTP routes.

Each operation is run on two real nodes. They use the `peernode` that Python finds: the current code, or a release
on PYTHONPATH.
"""

import socket
from pathlib import Path
from typing import Any

from ..waiting import wait_until
from .response_recorder import ResponseRecorder
from .responses_0_2 import SINCE_0_2
from .responses_0_3 import SINCE_0_3
from .responses_0_4 import SINCE_0_4
from .responses_0_5 import SINCE_0_5, absences
from .responses_0_6 import SINCE_0_6


def record_responses(home: Path) -> dict[str, Any]:
    """Run every operation on a new cluster in the empty directory `home`, and return the response shapes."""
    recorder = ResponseRecorder(home)
    try:
        recorder.http_address = recorder.run("cluster up", "-n", "2", "--http")["nodes"][0]["http"]
        with recorder.connected():
            for exercise in (
                keys,
                cache,
                keyspaces,
                events,
                operating,
                faults,
                *SINCE_0_2,
                *SINCE_0_3,
                *SINCE_0_4,
                *SINCE_0_5,
                *SINCE_0_6,
                members,
            ):
                exercise(recorder)
    finally:
        recorder.run("cluster down", "--purge")
    return {"commands": recorder.commands, "socket": recorder.socket, "http": recorder.http}


# Operations


def keys(recorder: ResponseRecorder) -> None:
    recorder.run("set", "k", "v", "--ttl", "1h", "--if-absent")
    recorder.run("get", "k")
    recorder.run("set", "k", "v")
    recorder.run("get", "k")
    recorder.run("set", b"\xff", b"\xff")
    recorder.run("get", b"\xff")
    recorder.run("ls")
    recorder.run("ls", "--limit", "1")
    recorder.run("del", "k")
    recorder.run("kv export", str(recorder.home / "all.jsonl"))
    recorder.run("kv import", str(recorder.home / "all.jsonl"))
    recorder.run("get", "none")

    version = recorder.call("kv.put", key="k", value="v", ttl_ms=3_600_000, if_absent=True)["version"]
    written = recorder.call("kv.put", key="k2", value="v")
    recorder.call("kv.get", key="k")
    recorder.call("kv.get", key="k2", after=written["token"])
    recorder.call("kv.mput", items=[{"key": "k3", "value": "v"}])
    recorder.call("kv.mget", keys=["k", "k2", "none"])
    recorder.call("kv.scan", limit=1)
    recorder.call("kv.scan", skip_damaged=True)
    recorder.call("kv.delete", key="k", if_version=version)
    recorder.call("kv.get", key="none")


def cache(recorder: ResponseRecorder) -> None:
    recorder.call("cache.subscribe")
    recorder.run("cache put", "k", "v")
    recorder.run("cache get", "k")
    recorder.run("cache stats")
    recorder.run("cache invalidate", "k")
    recorder.hear("cache.invalidated")
    recorder.run("cache invalidate", "--pattern", "k*")
    recorder.hear("cache.invalidated")
    recorder.run("cache put", "k", "v")
    recorder.run("cache del", "k")
    recorder.run("cache clear")
    recorder.call("cache.put", key="k", value="v")
    for method in ("cache.get", "cache.delete", "cache.invalidate"):
        recorder.call(method, key="k")
    recorder.call("cache.stats")
    recorder.call("cache.clear")


def keyspaces(recorder: ResponseRecorder) -> None:
    created = recorder.run("keyspace create", "bank", "--policy", "coordinated", "--voters", "n1")
    recorder.run("keyspace ls")
    recorder.run("keyspace show", "bank")
    recorder.run("keyspace voters", "bank")
    done = recorder.run("txn", "--keyspace", "bank", "--set", "k=v")
    recorder.run("txn list")
    recorder.run("txn show", done["txid"])
    recorder.run("txn -", "--keyspace", "bank", stdin=b'{"writes": [{"key": "k", "value": "w"}]}')

    write = {"keyspace": "bank", "key": "k", "value": "v"}
    done = recorder.call("txn.commit", writes=[write])
    recorder.call("txn.commit", checks=[{"keyspace": "bank", "key": "k", "absent": True}], writes=[write])
    recorder.call("txn.status", txid=done["txid"])
    recorder.call("txn.list")
    recorder.call("lock.acquire", name="l")
    recorder.call("lock.acquire", name="l")
    recorder.call("lock.renew", name="l")
    recorder.call("lock.release", name="l")
    recorder.call("keyspace.create", name="bank", policy="coordinated", voters=["n1"])
    recorder.call("keyspace.show", name="bank")
    recorder.call("keyspace.voters", name="bank")
    recorder.call("keyspace.list")
    recorder.run("keyspace drop", "bank", "--id", created["id"])
    recorder.call("keyspace.create", name="other")
    recorder.call("keyspace.drop", name="other", id=recorder.call("keyspace.show", name="other")["id"])


def events(recorder: ResponseRecorder) -> None:
    recorder.call("event.subscribe", pattern="user.*")
    recorder.run("publish", "user.new", "Ada")
    recorder.hear("event")
    recorder.run("subscribe", "user.*", "--replay", "--count", "1")
    with recorder.background("reply", "greet", "--count", "1", "--", "echo", "hello"):
        recorder.run("request", "greet", "--want", "1")

    recorder.call("event.publish", topic="t", data="d")
    recorder.call("event.subscribe", pattern="greet", answers=True)
    number = recorder.send("event.request", topic="greet", want=1)
    recorder.call("event.reply", request=recorder.hear("event")["request"], data="hello")
    recorder.wait_response("event.request", number)


def faults(recorder: ResponseRecorder) -> None:
    recorder.run("cluster slow", "n1", "n2", "1ms")
    recorder.run("cluster cut", "n1", "n2", "--loss", "1%")
    recorder.run("cluster status")
    recorder.run("cluster partition", "n1", "n2")
    recorder.run("cluster heal")
    recorder.run("cluster pause", "n2")
    recorder.run("cluster resume", "n2")
    recorder.run("cluster logs", "n1")
    recorder.run("cluster up")  # waits until the nodes have reconnected


def operating(recorder: ResponseRecorder) -> None:
    wait_until(lambda: recorder.call("node.status")["clock"]["offsets_ms"])
    for command in ("status", "health", "sync status", "version", "help"):
        recorder.run(command)
    for method in ("api.info", "node.health", "sync.status"):
        recorder.call(method)
    recorder.run("ticket revoke", recorder.run("ticket create")["id"])
    recorder.call("ticket.revoke", id=recorder.call("ticket.create")["id"])
    with socket.socket() as unanswered:
        unanswered.bind(("127.0.0.1", 0))
        seed = f"127.0.0.1:{unanswered.getsockname()[1]}"
        recorder.run("join", seed)
        recorder.call("cluster.join", seeds=[seed])
    recorder.run("init", "--name", "new")


def members(recorder: ResponseRecorder) -> None:
    """Record the responses while one node joins, leaves and is revoked, and another is killed and returns."""
    ticket = recorder.run("invite")["ticket"]
    with recorder.background(
        "run", "--name", "c", "--ticket", ticket, "--tag", "a=b", "--listen", "127.0.0.1:0"
    ) as c:
        ready = c.first_line()
        for command, method in (("members", "members.list"), ("ticket list", "ticket.list")):
            recorder.run(command)
            recorder.call(method)
        recorder.run("leave", node="c")
        c.wait()
    recorder.run("forget", "c")
    recorder.run("revoke", ready["id"])
    recorder.call("cluster.revoke", name=ready["id"])

    recorder.call("members.subscribe")
    with recorder.background("members watch", "--state", "dead") as watch:
        recorder.run("cluster kill", "n2")
        watch.first_line()
    recorder.hear("members.changed")
    recorder.run("health")
    recorder.run("doctor")
    recorder.call("node.health")
    absences(recorder)
    recorder.call("cluster.forget", name="n2")
    recorder.run("cluster restart", "n2")
