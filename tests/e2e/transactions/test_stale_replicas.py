"""`transact` is strictly serializable, although it reads a replica that is behind.

Every writer adds 1 to two keys. The history is strictly serializable exactly if every transaction has seen equal
numbers, none has seen less than was acknowledged before it began, and no two writers have seen the same number.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from peernode.client.limits import VALUE_BYTES_MAX
from peernode.client.transaction import TransactionBuffer

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import daemons_in

KEYSPACES = {"three": ("coordinated", None), "one": ("coordinated", ["a"]), "led": ("primary", None)}


class Refusal(Exception):
    """Carries what a function has read."""


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    """Three members, of which the last receives everything 10 ms late."""
    with daemons_in(tmp_path_factory.mktemp("stale")) as daemons:
        a, b, c = daemons.start("abc", may_be_cut=True)
        c.faults.write_text(json.dumps({"late_ms": {a.address: 10, b.address: 10}}))
        with a.connect() as node:
            for name, (policy, voters) in KEYSPACES.items():
                node.create_keyspace(name, policy, voters=voters)
        for daemon in daemons.all:
            with daemon.connect() as node:
                wait_until(lambda node=node: set(KEYSPACES) <= {it["name"] for it in node.keyspaces()})
                node.call("faults.reload")
        yield daemons.all


class Storm:
    def __init__(self, keyspace, prefix):
        self.keyspace, self.keys = keyspace, (f"{prefix}/x", f"{prefix}/y")
        self.written = []

    def read(self, transaction):
        return [int(transaction.get(key) or 0) for key in self.keys]

    def write(self, transaction):
        seen = self.read(transaction)
        for key, number in zip(self.keys, seen, strict=True):
            transaction.put(key, str(number + 1))
        return seen

    def refuse(self, transaction):
        raise Refusal(self.read(transaction))

    def run(self, node, work):
        acknowledged = max(self.written, default=0)
        try:
            first, second = node.transact(self.keyspace, work, wait=DEADLINE_S)
        except Refusal as refusal:
            first, second = refusal.args[0]
        assert first == second, "S1: a transaction has seen half of another"
        assert first >= acknowledged, "S2: a transaction has missed an acknowledged one"
        if work == self.write:
            self.written.append(first + 1)

    def play(self, members, kinds):
        """Let all members race, and then let the late one follow each write of the first at once."""
        works = [getattr(self, kind) for kind in kinds]

        def race(index):
            with members[index % 3].connect() as node:
                for work in Random(index).choices([self.write, *works], k=8):
                    self.run(node, work)

        with ThreadPoolExecutor(6) as threads:
            list(threads.map(race, range(6)))
        with members[0].connect() as first, members[2].connect() as late:
            for work in works * 8:
                self.run(first, self.write)
                self.run(late, work)
        assert sorted(self.written) == list(range(1, len(self.written) + 1)), "S3: an update is lost"


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_storm(members, keyspace):
    """Functions that write, only read, or raise all have results from current values."""
    Storm(keyspace, "storm").play(members, ["write", "read", "refuse"])


@pytest.mark.long
@pytest.mark.parametrize("kind", ["write", "read", "refuse"])
def test_commit_without_checks_is_caught(members, monkeypatch, kind):
    """The mutant sends no versions with its commit, or lets an exception pass unchecked."""
    params = TransactionBuffer.params
    if kind == "refuse":
        monkeypatch.setattr(TransactionBuffer, "reduce_to_reads", lambda *_: False)
    else:
        other = [{"keyspace": "one", "key": b"other", "absent": True}]
        monkeypatch.setattr(TransactionBuffer, "params", lambda self: params(self) | {"checks": other})
    with pytest.raises(AssertionError, match=r"^S\d"):
        Storm("one", kind).play(members, [kind])


def test_no_failure_stems_from_a_stale_value(members):
    """Neither an exit of the function nor a refusal of its commit reaches the caller."""

    def exit_if_large(transaction):
        return transaction.get("log") and sys.exit("stale")

    def append(transaction):
        transaction.put("log", transaction.get("log") + b"x")

    with members[0].connect() as node, members[2].connect() as late:
        for work in (exit_if_large, append):
            node.put("log", bytes(VALUE_BYTES_MAX), keyspace="one")
            late.token(after=node.token())
            node.put("log", "", keyspace="one")
            assert not late.transact("one", work)


def test_reads_through_a_member_without_a_vote_release_their_keys(members):
    """Such a commit stores nothing there, so the next one must not wait for the disk."""
    with members[1].connect_hurried(5) as node:
        for _ in range(20):
            assert node.transact("one", lambda transaction: transaction.get("unwritten"), wait=0) is None
