"""Unmodified Celery, with a worker process on one node and a client on another."""

import subprocess
import sys
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import daemons_in, environment


class Site:
    def __init__(self, daemons):
        self.members, self.home = daemons.start("ab"), daemons.home

    def environment(self, node):
        return environment(self.home) | {"PEERNODE_NODE": node, "PYTHONPATH": str(Path(__file__).parent)}

    def run(self, code):
        """Run code in a client, and return its output. `get` waits for a result."""
        prelude = "from celery import *; from celery_tasks import *\n"
        prelude += f"get = lambda result: result.get(timeout={DEADLINE_S}, interval=0.02, propagate=False)\n"
        words = [sys.executable, "-P", "-c", prelude + code]
        result = subprocess.run(words, env=self.environment("a"), capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("celery")) as daemons:
        site = Site(daemons)
        words = [sys.executable, "-P", "-m", "celery", "-A", "celery_tasks", "worker", "-B", "-c1", "-nw@b"]
        with (
            (site.home / "celery.log").open("w") as log,
            subprocess.Popen(
                words, env=site.environment("b"), cwd=site.home, stdout=log, stderr=log
            ) as worker,
        ):
            try:
                yield site
            finally:
                worker.terminate()
            assert worker.wait(DEADLINE_S) == 0


def test_canvas_retries_beat_and_remote_control(site):
    """A malformed task is in the queue too, and a result that is too large is a failure."""
    with site.members[0].connect() as node:
        node.queue("celery").put("no message")
    output = site.run("""
results = (add.s(1, 2) | add.s(3))(), chord([add.s(1), add.s(2)])(total.s()), flaky.delay(), large.delay()
*values, error = map(get, results)
print(values, type(error).__name__, app.control.ping(timeout=30, limit=1))
""")
    assert output == "[6, 3, 2] EncodeError [{'w@b': {'ok': 'pong'}}]"
    wait_until((site.home / "tick").exists)


def test_a_task_survives_its_process_and_a_restart_of_the_daemon(site):
    """The worker keeps running, and a purge leaves no key of a task."""
    (member := site.members[1]).terminate()
    member.start(listen=member.address)
    assert site.run("print(get(dies_once.delay()))") == "survived"
    code = "add.apply_async([1] * 999, queue='idle'); print(app.connection().channel().queue_purge('idle'))"
    assert site.run(code) == "1"
    with site.members[0].connect() as node:
        assert list(node.scan("idle/", keyspace="jobs")) == []
