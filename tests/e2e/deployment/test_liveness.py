"""`/livez` answers during each step of a start, a repair and a stop that takes long with a large database."""

import os
import signal
import sqlite3
from contextlib import closing, suppress

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.journal import KEEPS_JOURNAL
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient, HttpResponse
from ..storage.corrupt_nodes import NO_STARTUP_CHECK

HOLD = """
import os, pathlib, time
from peernode.daemon import node_factory, store_repair
from peernode.runtime import integrity_checks
from peernode.store import committer, database_file, writer
from peernode.migrations import database
def held(original, step):
    def run(*arguments, **options):
        gate = pathlib.Path(os.environ["PEERNODE_HOME"], step)
        if not gate.with_suffix(".done").exists():
            gate.touch()
        while gate.exists():
            time.sleep(0.01)
        return original(*arguments, **options)
    return run
"""
"""A patch whose `held` blocks a function's thread until the test has renamed a gate file."""

START_AND_STOP = {
    "database_file.rewrite_wal": "recovering",
    "writer.StoreWriter._replay": "recovering",
    "database._apply_migrations": "migrating",
    "writer.vacuum_if_needed": "compacting",
    "integrity_checks.check": "checking",
    "node_factory.Node": "loading",
    "committer.ThreadCommitter.close": "closing",
}
"""The steps in their order, each with a word of the reason that `/readyz` gives."""
NEXT_SCHEMA = "database.MIGRATIONS += ('CREATE TABLE later (a);',); database.SCHEMA += 1\n"


def holding(*steps: str) -> str:
    return HOLD + "".join(f"{it} = held({it}, {it.replace('.', '-')!r})\n" for it in steps)


def probe_during(web: HttpClient, step: str) -> tuple[HttpResponse, HttpResponse]:
    """Wait until the daemon is held in a step, return its responses to both probes, and let it continue."""
    gate = web.daemon.home / step.replace(".", "-")
    wait_until(gate.exists, what=step)
    responses = web.get("/livez"), web.get("/readyz")
    gate.rename(gate.with_suffix(".done"))
    return responses


def test_probes_answer_in_each_step_of_a_start_and_a_stop(daemons: Daemons) -> None:
    """The node is live but not ready, and says what it is doing."""
    web = HttpClient(daemons("a")).start(prefix=patched(KEEPS_JOURNAL))
    web.ask("PUT", "/v1/kv/k", b"v")
    web.daemon.kill()
    web.daemon.launch(*web.options, prefix=patched(holding(*START_AND_STOP) + NEXT_SCHEMA))
    for step, word in START_AND_STOP.items():
        if word == "closing":
            web.daemon.await_ready()
            assert web.get("/v1/kv/k").body == b"v"
            os.kill(web.daemon.pid, signal.SIGTERM)
        live, ready = probe_during(web, step)
        assert (live.status, ready.status, word.encode() in ready.body) == (200, 503, True), step
    assert web.daemon.wait() == 0


def test_a_browser_that_opens_a_stream_during_a_start_is_told_to_retry(daemons: Daemons) -> None:
    """`EventSource` reconnects when a stream ends, but gives up for good after any status other than 200."""
    web = HttpClient(daemons("a")).start()
    last_ids = {}
    for path in ("/v1/events", "/v1/watch"):
        with web.stream(path) as stream:
            last_ids[path] = stream.last_id
    web.daemon.kill()
    web.daemon.launch(*web.options, prefix=patched(holding("node_factory.Node")))
    wait_until((web.daemon.home / "node_factory-Node").exists, what="the daemon to load its database")
    for path, last_id in last_ids.items():
        for position in ({"last_event_id": last_id}, {}):
            opened = web.get(path, accept="text/event-stream", **position)
            assert (opened.status, opened.headers["content-type"]) == (200, "text/event-stream")
            assert opened.body == b": this node is loading its database: see its log\nretry: 500\n\n"
            assert web.get(path, **position).status == 503


@pytest.mark.parametrize("patch", ["", NO_STARTUP_CHECK], ids=["small", "large"])
def test_probes_answer_during_a_rebuild(daemons: Daemons, patch: str) -> None:
    """The damage of a large database is found only after the node has passed its startup probe."""
    web = HttpClient(daemons("a")).start()
    web.ask("PUT", "/v1/kv/k", b"v")
    assert web.daemon.terminate() == 0
    with closing(sqlite3.connect(web.daemon.directory / "store.sqlite")) as database, database:
        database.execute("UPDATE mark SET checksum = checksum + 1 WHERE name = 'software'")
    web.daemon.launch(*web.options, prefix=patched(patch + holding("store_repair.rebuild")))

    live, ready = probe_during(web, "store_repair.rebuild")

    assert (live.status, ready.status, b"repairing" in ready.body) == (200, 503, True)

    def serves_the_key() -> bool:
        with suppress(ConnectionError):  # the process starts again
            return web.get("/v1/kv/k").body == b"v"
        return False

    wait_until(serves_the_key)
