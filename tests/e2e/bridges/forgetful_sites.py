"""Sites with bridges whose daemons soon forget deletes."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..harness.daemons import cut, daemons_in, environment
from .directories import texts
from .running import TIMEOUT_S


class Site:
    """Three daemons that keep no delete for more than a second, and the bridges of one test."""

    def __init__(self, daemons):
        self.daemons, self.bridges, self.keyspace = daemons, [], f"k{os.urandom(4).hex()}"
        self.node = daemons.all[0].connect()

    def start(self, name, *words, prefix=(), **variables):
        line = [
            *prefix,
            sys.executable,
            "-P",
            "-m",
            "peernode",
            "--node",
            name,
            *map(str, words),
            "--keyspace",
            self.keyspace,
        ]
        with (self.daemons.home / f"{self.keyspace}.log").open("a") as log:
            env = environment(self.daemons.home) | variables
            self.bridges.append(subprocess.Popen(line, stdout=log, stderr=log, env=env))

    def count_in_log(self, text):
        return (self.daemons.home / f"{self.keyspace}.log").read_text().count(text)

    def await_log(self, text, count=1):
        wait_until(lambda: self.count_in_log(text) >= count, TIMEOUT_S, repr(text))

    def start_until_waiting(self, reason, name, *words):
        """Start a bridge, and wait until it logs why it waits. No running bridge may repeat that line meanwhile."""
        count = self.count_in_log(text := f"waiting: {reason}")
        self.start(name, *words)
        self.await_log(text, count + 1)

    def stop_bridges(self):
        while self.bridges:
            bridge = self.bridges.pop()
            bridge.terminate()
            bridge.wait()

    def await_keys(self, *keys):
        def stored():
            return {it.key for it in self.node.scan(keyspace=self.keyspace) if b"/forgotten" not in it.key}

        wait_until(lambda: stored() == set(keys), TIMEOUT_S, f"the keys {keys}")

    def heal(self):
        for daemon in self.daemons.all:
            cut(daemon)

    def close(self):
        self.heal()
        self.stop_bridges()
        self.node.close()


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("home")) as made:
        for name in ("n1", "n2", "n3"):
            daemon = made(name)
            daemon.faults.write_text("{}")
            seed = ("--seed", made.all[0].address) if name != "n1" else ()
            daemon.start(*seed, prefix=tombstone_gc_prefix(0, 1.0))
        made.await_links()
        yield made


@pytest.fixture
def site(daemons):
    with closing(Site(daemons)) as made:
        yield made


def await_files(root, expected):
    wait_until(lambda: root.exists() and texts(root) == expected, TIMEOUT_S, f"{expected} in {root}")
