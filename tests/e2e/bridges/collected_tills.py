"""A chain of tills whose databases one collector receives."""

from functools import partial

import pytest

from peernode.bridges.sql_keep.shared import checksum_query
from peernode.bridges.sql_keep.shared.sent_format import pack, record_key, unpack_record
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ...waiting import wait_until
from .failover_pairs import TABLE
from .keep import write
from .running import TIMEOUT_S, BridgeProcess, wait_for_value


class Chain:
    """Tills and their collector on n1. The keyspaces have a prefix that no other test uses."""

    def __init__(self, bridges):
        self.bridges, self.prefix = bridges, f"{bridges.keyspace}/"
        self.directory = bridges.directory / "n2"
        self.connect = partial(bridges.cluster.connect, "n1")

    def start(self, path, name, *options, prefix=()):
        words = ["sql", "keep", str(path), "-k", self.prefix + name, *options]
        log = self.bridges.directory / f"{len(self.bridges.all)}.log"
        self.bridges.all.append(BridgeProcess(log, "n1", words, prefix=prefix))
        return self.bridges.all[-1]

    def collect(self, *options, prefix=()):
        return self.start(self.directory, "*", "--receive-only", *options, prefix=prefix)

    def till(self, name):
        return self.bridges.directory / "n1" / f"{name}.db"

    def copy(self, name):
        return self.directory / f"{name}.db"

    def send(self, name, script=TABLE):
        write(self.till(name), script)
        return self.start(self.till(name), name, "--send-only")

    def sell(self, name, value):
        write(self.till(name), f"INSERT INTO t VALUES ('{value}')")

    def create(self, *names, policy="lww"):
        with self.connect() as node:
            for name in names:
                node.create_keyspace(self.prefix + name, policy)

    def forge(self, name, *, skipping=0):
        """Append the last record of a log again with a wrong checksum, after a gap if `skipping`."""
        with self.connect() as node:
            edition = SentStore(node, self.prefix + name).editions()[0]
            record = unpack_record(
                node.get(edition.key(edition.records - 1), keyspace=self.prefix + name).value
            )
            forged = record._replace(commit=record.commit._replace(total=1))
            key = record_key(edition.id, edition.records + skipping)
            node.put(key, pack(forged), keyspace=self.prefix + name)

    def statuses(self):
        with self.connect() as node:
            return {
                it["keyspace"].removeprefix(self.prefix): it
                for it in checksum_query.statuses(node)
                if it["current"] is not None and it["keyspace"].startswith(self.prefix)
            }

    def await_current(self, **expected):
        wait_for_value(lambda: {name: it["current"] for name, it in self.statuses().items()}, expected)

    def await_problem(self, name, text):
        def has_problem():
            return any(text in it for it in self.statuses().get(name, {}).get("problems", ()))

        wait_until(has_problem, TIMEOUT_S, f"{text!r} for {name}")


@pytest.fixture
def chain(bridges):
    return Chain(bridges)
