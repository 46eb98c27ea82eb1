"""`run --witness`: two machines keep locks, transactions and a primary while one of them is down."""

import sqlite3
from contextlib import closing

import pytest

import peernode
from peernode.admin.diagnostics.voter_availability import UNREADY
from peernode.client import PeernodeError

from ...soak.primary_failover import STOCK
from ...soak.witness_failover import BANK, TIMEOUT_S, await_available, run_failovers, start_cluster
from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import cut
from ..harness.journal import await_applied
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient


def voters(client, keyspace):
    return sorted(it["name"] for it in client.keyspace(keyspace)["voters"])


@pytest.mark.long
def test_any_one_of_three_nodes_may_die(daemons):
    """Under load nothing is lost that was acknowledged, no lock is held twice, and transactions are linearizable."""
    start_cluster(daemons)
    assert run_failovers(daemons, ("killed",)).violations == []


def test_commit_on_one_member_and_witness_survives_that_member(daemons):
    """A member that was down recovers committed writes from the witness after the writer dies.

    The witness stores no last-write-wins keys. The member still fetches those once the writer returns.
    """
    a, b, w = start_cluster(daemons)
    b.kill()
    with a.connect() as one:
        await_available(one)
        one.put("plain", "only on a")
        for keyspace in (BANK, STOCK):
            one.put("k", "decided", keyspace=keyspace)
    a.kill()
    with b.start().connect() as two:
        await_available(two)
        for keyspace in (BANK, STOCK):
            assert wait_until(lambda it=keyspace: two.get("k", keyspace=it)).value == b"decided"
        assert two.get("plain") is None
        a.start()
        wait_until(lambda: two.get("plain") and two.sync_status()["in_sync"])
    await_applied(w)
    with closing(sqlite3.connect(w.directory / "store.sqlite")) as store:
        assert tuple(
            it in "".join(store.iterdump()) for it in (b"decided".hex().upper(), b"only on a".hex().upper())
        ) == (True, False)


@pytest.mark.fast
def test_a_witness_is_a_voter_and_serves_no_keys(daemons):
    """Two full members and a witness commit a coordinated write."""
    a, _, w = start_cluster(daemons)
    with a.connect() as one, w.connect() as witness:
        assert voters(one, BANK) == ["a", "b", "w"]
        one.put("k", "v", keyspace=BANK)
        assert one.get("k", keyspace=BANK).value == b"v"
        with pytest.raises(PeernodeError, match="is a witness"):
            witness.get("k", keyspace=BANK)


@pytest.mark.long
def test_witness_votes_automatically_until_a_full_member_replaces_it(daemons):
    """A witness votes until a third full member joins. It serves no keys and does not count for `acks`.

    Watchers get each write once, and the node is still a witness after a restart without --witness.
    """
    a, _, w = start_cluster(daemons)
    w.kill(), w.start()
    daemons.await_links()
    with a.connect() as one, w.connect() as witness, one.watch(keyspace=BANK, changes_only=True) as changes:
        assert [voters(one, it) for it in ("locks", BANK, STOCK)] == [["a", "b", "w"]] * 3
        assert (
            "bank, locks, stock: any 1 of a, b, w may fail"
            in wait_until(lambda: (it := one.health())["healthy"] and it)["may_fail"]
        )
        assert "w is a witness" in daemons.command("members", "--node", "a").stderr
        for number in range(20):
            one.put(f"k{number}", "", keyspace=BANK)
        wait_until(lambda: one.sync_status()["in_sync"])
        one.put("last", "", keyspace=BANK)
        assert [*(b"k%d" % it for it in range(20)), b"last"] == [
            changes.hear(DEADLINE_S).key for _ in range(21)
        ]
        for refused, message in (
            (lambda: witness.get("k"), "is a witness"),
            (lambda: one.put("k", "v", acks=2), "are connected"),
            (lambda: one.primary(STOCK, "w"), "is a witness"),
            (lambda: one.create_keyspace("x", "coordinated", voters=["w"]), "alone would form a majority"),
        ):
            with pytest.raises(PeernodeError, match=message):
                refused()
        with peernode.Cluster([str(it.directory / "sock") for it in (w, a)]) as both:
            assert all(both.get("last", keyspace=BANK) for _ in range(3))
        daemons("c").start("--seed", a.address)
        wait_until(
            lambda: [voters(one, it) for it in ("locks", BANK, STOCK)] == [["a", "b", "c"]] * 3, TIMEOUT_S
        )
    a.terminate()
    for name, message in (("a", "directory of a full member"), ("new", "can join a cluster")):
        refusal = daemons.command("run", "--witness", "--name", name)
        assert (refusal.returncode, message in refusal.stderr) == (2, True)


def test_with_witness_an_isolated_member_is_declared_dead(daemons):
    """With a witness, an unreachable member is declared dead. With only two nodes it would stay suspect."""
    a, b, w = start_cluster(daemons)
    cut(b, a, w), cut(a, b), cut(w, b)
    wait_until(lambda: a.state_of("b") == "dead")


WHILE_FLAGGED = """
import pathlib, time
from peernode.runtime import disk_health
from peernode.protocol.commit.reconfig.voter_sets import VoterSets
from peernode.store.journal import pipeline
disk_health.DISK_STUCK_S = 1.0
disk_health.DISK_ALERT_S = 1.0
flag, apply, is_voter = pathlib.Path({flag!r}), pipeline.CommitPipeline.commit, VoterSets.is_active_voter
def fault():
    return flag.read_text() if flag.exists() else ""
def apply_unless_flagged(self, changes):
    while fault() == "its disk does not respond":
        time.sleep(0.05)
    if fault() == "its disk is full":
        raise pipeline.StorageFull("full")
    return apply(self, changes)
pipeline.CommitPipeline.commit = apply_unless_flagged
VoterSets.is_active_voter = lambda self, shard: is_voter(self, shard) and fault() != {unready!r}
VoterSets.version = property(lambda self, version=VoterSets.version.fget: (version(self), fault()))
"""
"""Makes a daemon unable to vote, for the reason that the flag file contains."""


@pytest.mark.long
def test_unavailable_voter_reduces_fault_tolerance(daemons):
    """Another member's health and metrics report a voter that cannot vote, until it recovers.

    A witness always fails the readiness probe.
    """
    flags = {name: daemons.home / f"flag-{name}" for name in "bw"}
    faulty = {
        name: patched(WHILE_FLAGGED.format(flag=str(it), unready=UNREADY)) for name, it in flags.items()
    }
    a = HttpClient(daemons("a")).start()
    daemons("b").start("--seed", a.daemon.address, prefix=faulty["b"])
    w = HttpClient(daemons("w")).start("--seed", a.daemon.address, "--witness", prefix=faulty["w"])
    daemons.await_links()
    assert (w.get("/livez").status, w.get("/readyz").status) == (200, 503)
    with a.daemon.connect() as one:

        def has_spare_voter():
            health = one.health()
            return health["healthy"] and "bank: any 1 of a, b, w may fail" in health["may_fail"]

        one.create_keyspace(BANK, "coordinated")
        wait_until(has_spare_voter)
        for name, reason in (("w", "its disk is full"), ("b", "its disk does not respond"), ("w", UNREADY)):
            flags[name].write_text(reason)
            try:
                one.put("k", "v", keyspace=BANK)
                wait_until(lambda it=f"{name} cannot vote: {reason}": it in one.health()["reasons"])
                assert one.health()["may_fail"][0].startswith("bank: no voter may fail")
                assert b'keyspace_failure_tolerance{keyspace="bank"} 0' in a.get("/metrics").body
            finally:
                flags[name].write_text("")
            wait_until(has_spare_voter)


def test_plain_get_on_a_witness_is_rejected(daemons):
    """The fast path of `kv.get` must not report a key as absent because the witness does not store it."""
    a = daemons("a").start()
    witness = daemons("w").start("--seed", a.address, "--witness")
    daemons.await_links()
    with a.connect() as full, witness.connect() as client:
        full.put("key", "value")
        with pytest.raises(PeernodeError, match="is a witness"):
            client.call("kv.get", key=b"key")
