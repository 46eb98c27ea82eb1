"""The absence of a key overrules an intact row only where a purged delete explains it."""

import os
import shutil
import signal
import sqlite3
from contextlib import closing

import pytest

from peernode.client import PeernodeError
from peernode.store.rollback_detection import counter_files

from ...soak.store_growth import tombstone_gc_prefix
from ...soak.voted_purge import cycle
from ...waiting import wait_until
from ..harness.daemons import cut
from ..harness.journal import await_applied

KEPT = 8
PREFIX = tombstone_gc_prefix(KEPT, 1.0)


def start(daemons):
    first = daemons("a").start(prefix=PREFIX)
    others = [daemons(it).start("--seed", first.address, prefix=PREFIX) for it in "bc"]
    daemons.await_links()
    return first, *others


def purge_other_deletes(keyspace, *members):
    with members[0].connect() as node:
        for number in range(2 * KEPT):
            cycle(node, keyspace, b"passing%d" % number)
    for member in members:
        with member.connect() as node:
            wait_until(lambda: node.status()["markers"] <= KEPT, what="the purge")


@pytest.mark.long
@pytest.mark.parametrize("policy", ["coordinated", "primary"])
def test_flipped_bit_on_one_voter_hides_no_value(daemons, policy):
    """After a purge, a bit of a key flips on one voter. The value is still read, and is not replaced as absent."""
    a, b, c = start(daemons)
    with a.connect() as node:
        node.create_keyspace(policy, policy)
        node.put("precious", "kept", keyspace=policy)
    purge_other_deletes(policy, a, b, c)
    c.terminate()
    with closing(sqlite3.connect(c.directory / "store.sqlite")) as store, store:
        flip = "UPDATE entry SET key = ? WHERE key = ?"
        assert store.execute(flip, (b"preciouS", b"precious")).rowcount == 1
    c.start(prefix=PREFIX)
    daemons.await_links()
    for member in (c, a, b):
        with member.connect() as node:
            item = node.get("precious", keyspace=policy, level="quorum")
            assert item is not None and item.value == b"kept"
            with pytest.raises(PeernodeError) as refused:
                node.put("precious", "usurper", keyspace=policy, if_absent=True)
            assert refused.value.code == "exists"
    with c.connect() as node:
        wait_until(lambda: node.get("precious", keyspace=policy), what="the repair")


def take_snapshot(daemon, snapshot):
    await_applied(daemon)
    os.kill(daemon.pid, signal.SIGSTOP)
    try:
        shutil.copytree(daemon.directory, snapshot, ignore=shutil.ignore_patterns("*sock*"))
    finally:
        os.kill(daemon.pid, signal.SIGCONT)


def roll_back(directory, snapshot):
    """Restore a data directory like a snapshot of its machine, which keeps the inodes that identify it."""
    (counter,), (old_counter,) = counter_files(directory).values(), counter_files(snapshot).values()
    counter.rename(directory / old_counter.name)
    for path in directory.iterdir():
        if path.is_file() and not (snapshot / path.name).exists():
            path.unlink()
    shutil.copytree(snapshot, directory, dirs_exist_ok=True)


@pytest.mark.long
@pytest.mark.parametrize(("durability", "stop"), [("memory", "kill"), ("disk", "terminate")])
def test_write_survives_a_rollback_while_its_only_holder_is_down(daemons, tmp_path, durability, stop):
    """The write's token is not satisfied without the write, and a manifest does not erase it."""
    a, b, c = start(daemons)
    with a.connect() as node:
        node.call("kv.put", key=b"early", value=b"v", durability=durability)
        node.put("synced", "v", acks=2)
        c.terminate()
        take_snapshot(a, tmp_path / "snapshot")
        node.put("precious", "kept", acks=1)
        token = node.token()
    a.kill()
    getattr(b, stop)()
    roll_back(a.directory, tmp_path / "snapshot")
    c.start(prefix=PREFIX)
    a.start(prefix=PREFIX)
    assert "is a copy" not in a.log.read_text()
    purge_other_deletes("default", a, c)
    with c.connect() as node, pytest.raises(PeernodeError) as unanswered:
        node.get("precious", after=token)
    assert unanswered.value.code == "timeout"
    b.start(prefix=PREFIX)
    for member in (a, c, b):
        with member.connect() as node:
            wait_until(lambda: node.get("precious"), what="the write to spread")
            assert node.get("precious", after=token).value == b"kept"


def test_watcher_drops_a_change_that_a_rollback_has_lost(daemons, tmp_path):
    """The watcher alone has seen a write. Another node makes it start over, also after later writes of the author."""
    a, b = daemons.start("ab", may_be_cut=True)
    with a.connect() as node:
        node.put("early", "v", acks=1)
        cut(a, b), cut(b, a)
        # An open link would send the write again once the partition has healed.
        wait_until(lambda: not node.status()["links"], what="the end of the link")
        take_snapshot(a, tmp_path / "snapshot")
        node.put("lost", "v")
        with node.watch() as changes:
            token = changes.initial()[-1].token
    a.kill()
    roll_back(a.directory, tmp_path / "snapshot")
    cut(a), cut(b)
    a.start()
    daemons.await_links()
    with a.connect() as node:
        for key in ("later", "latest"):
            node.put(key, "v", acks=1)
    with b.connect() as node, node.watch(resume=token) as changes:
        assert next(iter(changes)).type == "resync"
