"""One scenario for each rule about blobs, and deliberate bugs that the scenarios must catch."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
import trio

from peernode.features.blobs.collector import Collector
from peernode.features.blobs.disk import ChunkDisk
from peernode.features.blobs.promises import Promises
from peernode.features.blobs.types import BlobError
from peernode.features.blobs.uploads import NOT_HELD, NOT_REPLICATED
from peernode.protocol.commit.replica_adapter import ReplicaAdapter
from peernode.protocol.commit.voter import LocalVoter
from peernode.protocol.core.blob_format import BlobRef, chunk_of
from peernode.protocol.errors import RequestError
from peernode.protocol.features.blobs.catalog import KeyspaceBlobs
from peernode.protocol.features.blobs.rules import BlobRules
from peernode.protocol.inputs import Resolve

from ...e2e.harness.journal import replay_journal
from ..daemon.simulation import simulate
from ..mutation import Scenario, caught_by, mutants_of, noop
from .cluster import KEYSPACE, PIECES, BlobCluster, ref_of, short_delays, stalled_disk
from .random_faults import run_seed

REF, OTHER = ref_of(PIECES), (b"one", b"four")


def full_disk(host):
    return mock.patch.object(host.runtime.blobs.files, "available_bytes", lambda: 0)


async def restart(host):
    await host.kill()
    await host.start()


async def relay(cluster):
    """A blob reaches a member through another one, only changed chunks travel, and the space returns."""
    a, b, c = await cluster.start("abc")
    assert not a.runtime.blobs.is_in_use
    cluster.network.cut(a.ip, c.ip)
    await cluster.until(lambda: len(c.runtime.links.bulk.peers()) == 1, "the link to close")
    await cluster.write(a)
    assert await cluster.until_held(b, c) < 2
    before = c.runtime.blobs.counters.bytes_received
    await cluster.write(a, OTHER)
    assert await cluster.read(c, ref_of(OTHER)) == OTHER
    assert c.runtime.blobs.counters.bytes_received - before == 2 * 36 + len(b"four")
    await cluster.write(a, ())
    await cluster.until_held(c, pieces=())
    await cluster.delete(a)
    await cluster.until_empty()
    assert c.runtime.blobs.bytes_stored == 0


async def silent_source(cluster):
    """A writer that stops responding does not delay a member that can fetch from another one."""
    a, b, c = await cluster.start("abc")
    await cluster.write(a, OTHER)
    await cluster.until_held(b, c, pieces=OTHER)
    cluster.network.cut(a.ip, c.ip)
    await cluster.write(a)
    assert await cluster.until_held(b, c) < 5


async def promise(cluster):
    """A promise outlasts the holder's restart, and ends when the restarted writer has written nothing."""
    a, b = await cluster.start("ab")
    assert a.runtime.blobs.admit_write(cluster.keyspace, REF) == NOT_HELD
    await cluster.upload(a)
    assert a.runtime.blobs.admit_write(cluster.keyspace, REF, 1) == NOT_REPLICATED
    await cluster.upload(a, acks=1)
    await restart(b)
    await cluster.assert_kept(a, b)
    await restart(a)
    await cluster.until_empty()


async def staged_write(cluster):
    """The writer and the holder keep the blob of a write that is not durable yet, although its client is gone."""
    a, b = await cluster.start("ab")
    upload = await cluster.upload(a, acks=1)
    with stalled_disk(a):
        with trio.move_on_after(0.1):
            await cluster.put(a, REF.packed)
        upload.close()
        await cluster.assert_kept(a, b)


async def in_doubt(cluster):
    """A voter keeps the blob of a prepared transaction across its restart."""
    a, b, c = await cluster.start("abc", "coordinated")
    await cluster.upload(a)
    await cluster.until_held(b, c)
    for host in (b, c):
        cluster.network.cut_one_way(host.ip, a.ip)
    with mock.patch.object(LocalVoter, "_recover_if_in_doubt"):
        with trio.move_on_after(0.1):
            await cluster.put(a, REF.packed)
        await a.kill()
        cluster.network.heal()
        await a.start()
        assert a.runtime.node.timestamps_in_doubt()
        await cluster.assert_kept(a, b, c)


async def vote(cluster):
    """A transaction does not commit while only a minority holds its blob, and a full minority does not stop it."""
    a, b, c = await cluster.start("abc", "coordinated")
    with full_disk(c):
        with full_disk(b):
            with pytest.raises(BlobError, match="no space"):
                await cluster.upload(a)
            await cluster.put(a, REF.packed)
            assert a.runtime.node.root_store.newest(cluster.keyspace, b"k") is None, (
                "a needed chunk is on a minority"
            )
        await cluster.write(a)
        await cluster.until(lambda: "no space" in c.runtime.blobs.progress().error, "the full disk to show")
    await cluster.until_held(a, b, c)


async def witness(cluster):
    """Voters fetch during the upload. A witness stores no chunk, and does not count as a copy."""
    a, b, w = await cluster.start("abw", "coordinated", "abw")
    await cluster.open_upload(a).add(b"early")
    await cluster.until(cluster.path(b, b"early").exists, "the chunk of the open upload")
    await cluster.write(a)
    await b.kill()
    with pytest.raises(BlobError, match="too few"):
        await cluster.write(a, OTHER)
    assert not w.runtime.blobs.files.root.exists()


async def siblings(cluster):
    """Both sides of a conflict keep their blobs until it is resolved, although the losing row remains."""
    a, b = await cluster.start("ab", "manual")
    cluster.network.cut(a.ip, b.ip)
    await cluster.write(a)
    await cluster.write(b, OTHER)
    cluster.network.heal()
    await cluster.until_held(a, b, pieces=OTHER)
    await cluster.until_held(a, b)
    await restart(b)
    await cluster.assert_kept(a, b)
    assert b.runtime.blobs.progress()[:2] == (2, 0)
    await a.ask(lambda ref: Resolve(ref, KEYSPACE, b"k", value=b"small"))
    await cluster.until_empty()


async def expiry(cluster):
    """The blob of an expired value is collected, and so is an abandoned upload once it could have been resumed."""
    a, _ = await cluster.start("ab")
    with closing(cluster.open_upload(a)) as upload:
        chunk = await upload.add(b"abandoned")
    with closing(await cluster.upload(a)):
        await cluster.put(a, REF.packed, ttl_ms=500)
    await trio.sleep(1.2)
    with closing(cluster.open_upload(a)) as upload:
        assert await upload.missing([chunk]) == []
    await cluster.until_empty()


async def replaced_version(cluster):
    """The chunks of a replaced version wait for the chunk list of its successor."""
    (a,) = await cluster.start("a")
    await cluster.write(a)
    await cluster.put(a, ref_of(OTHER).packed)
    await cluster.assert_kept(a)


async def upload_during_sweep(cluster):
    """An upload can rely on chunks that the running collection has found unneeded."""
    (a,) = await cluster.start("a")
    await cluster.write(a)
    sweep, swept = Collector._sweep, trio.Event()

    async def upload_first(*args):
        await cluster.write(a)
        await sweep(*args)
        swept.set()

    with mock.patch.object(Collector, "_sweep", upload_first):
        await cluster.delete(a)
        await swept.wait()
    await cluster.assert_kept(a)


async def damage(cluster):
    """Corrupt and vanished chunks are never served, and are fetched again with or without a read."""
    a, b = await cluster.start("ab")
    await cluster.write(a, acks=1)
    cluster.path(a, b"one").write_bytes(b"eno")
    cluster.path(b, b"two").write_bytes(b"owt")
    assert await cluster.read(a, REF) == PIECES
    await b.runtime.blobs.scrub()
    await cluster.until_held(a, b)
    await trio.sleep(3)
    shutil.rmtree(b.runtime.blobs.files.root)
    await cluster.until_held(b)
    for host in (a, b):
        cluster.path(host, b"one").write_bytes(b"eno")
    with pytest.raises(BlobError, match="no reachable member"):
        await cluster.read(a, REF)
    assert [host.runtime.blobs.progress().blobs_incomplete for host in (a, b)] == [1, 1]
    await cluster.write(a)
    await cluster.until_held(a, b)


async def damage_while_stopped(cluster):
    """A node repairs a corrupt chunk after a start, although no client reads it."""
    a, b = await cluster.start("ab")
    await cluster.write(a)
    await cluster.until_held(a, b)
    await b.kill()
    cluster.path(b, b"two").write_bytes(b"owt")
    await b.start()
    await cluster.simulation.until(lambda: cluster.path(b, b"two").read_bytes() == b"two", "the repair")


async def bad_references(cluster):
    """Dangling and malformed references are reported, and hinder neither other blobs nor a leave."""
    a, b = await cluster.start("ab")
    await cluster.write(a)
    refs = (BlobRef(bytes(32), 2**64 - 1), REF._replace(size=1), BlobRef(chunk_of(b"one").hash, 3))
    for ref in refs:
        await cluster.put(a, ref.packed, ref.packed)
    await cluster.put(a, REF.packed[:-1], b"truncated")
    await trio.sleep(5)
    assert b.runtime.blobs.progress()[:2] == (4, 3)
    for ref, error in zip(refs, ("no reachable member", "malformed", "malformed"), strict=True):
        assert error in (await b.runtime.blobs.state(cluster.keyspace, ref)).error
    assert await a.runtime.blobs.handoff.wait_for_copies() is None


async def lost_database(cluster):
    """A node that lost its database keeps the only copy until the one member that has the entry returns."""
    a, b, c = await cluster.start("abc")
    await b.kill()
    with full_disk(c):
        await cluster.write(a)
        await cluster.until(lambda: c.runtime.blobs.progress().blobs == 1, "the entry")
        await c.kill()
    database = a.runtime.data_dir.database
    await a.kill()
    for path in database.parent.glob(f"{database.name}*"):
        path.unlink()
    await b.start()
    await a.start()
    await cluster.until(a.runtime.first_sync.is_set, "a sync with the member that lacks the entry")
    await restart(a)
    await cluster.assert_kept(a)
    await c.start()
    await cluster.until_held(a, b, c)
    await cluster.delete(a)
    await cluster.until_empty()


async def corrupt_entry(cluster):
    """The chunks of a keyspace stay while an entry that may name them is unreadable."""
    (a,) = await cluster.start("a")
    await cluster.write(a)
    await a.kill()
    replay_journal(a.runtime.data_dir.database)
    with closing(sqlite3.connect(a.runtime.data_dir.database)) as database, database:
        database.execute("UPDATE entry SET value = x'', checksum = -1 WHERE key = ?", (b"k",))
    await a.start()
    await cluster.assert_kept(a)
    await cluster.put(a, b"small")
    await cluster.until_empty()


async def handoff(cluster):
    """Neither a leave nor a change of voters gives up the only copy, even if two members leave at once."""
    a, b = await cluster.start("ab", "coordinated", "a")
    leaving, new_voters = a.runtime.blobs.handoff, [b.runtime.node.node_id]
    with full_disk(b):
        await cluster.write(a)
        assert "1 blob" in (await leaving.wait_for_copies()).message
        assert "1 blob" in (await leaving.check_new_voters(cluster.keyspace, new_voters)).message
    await cluster.until_held(b)
    assert await leaving.check_new_voters(cluster.keyspace, new_voters) is None
    assert await leaving.wait_for_copies() is None
    b.runtime.blobs.handoff.begin_leave()
    assert isinstance(await leaving.wait_for_copies(), RequestError)


async def departed_writer(cluster):
    """A promise ends when its writer has left the cluster."""
    a, b = await cluster.start("ab")
    await cluster.upload(a, acks=1)
    await a.stop()
    await cluster.until(lambda: not cluster.holds(b), "the blob to be collected")


SCENARIOS = (
    relay,
    silent_source,
    promise,
    staged_write,
    in_doubt,
    vote,
    witness,
    siblings,
    expiry,
    replaced_version,
    upload_during_sweep,
    damage,
    damage_while_stopped,
    bad_references,
    lost_database,
    corrupt_entry,
    handoff,
    departed_writer,
)


def simulated(scenario) -> Scenario:
    def run():
        with short_delays(), TemporaryDirectory() as directory:
            simulate(1, Path(directory), lambda simulation: scenario(BlobCluster(simulation)))

    return run


@caught_by(simulated(promise), "a needed chunk")
def restart_forgets_promises(patch):
    """A promise to keep a blob is not loaded after a restart."""
    patch.setattr(Promises, "load", noop)


@caught_by(simulated(staged_write), "a needed chunk")
def releases_promise_before_write_arrives(patch):
    """A promise ends although the holder has not received the writer's entries."""
    patch.setattr(ReplicaAdapter, "covers", lambda *_: True)


@caught_by(simulated(staged_write), "a needed chunk")
def ignores_staged_references(patch):
    """A write that is not durable yet does not keep its blob."""
    patch.setattr(BlobRules, "staged_references", lambda *_: set())


@caught_by(simulated(in_doubt), "a needed chunk")
def ignores_prepared_references(patch):
    """A prepared transaction does not keep its blob."""
    patch.setattr(BlobRules, "prepared_references", lambda *_: set())


@caught_by(simulated(vote), "a needed chunk")
def votes_without_blob(patch):
    """A voter prepares a write whose blob it lacks."""
    patch.setattr(LocalVoter, "_cannot_store", lambda *_: False)


@caught_by(simulated(replaced_version), "a needed chunk")
def drops_replaced_version_at_once(patch):
    """A replaced version's chunks are collected before its successor's chunk list is known."""
    patch.setattr(KeyspaceBlobs, "awaits_chunk_list", lambda *_: False)


@caught_by(simulated(upload_during_sweep), "a needed chunk")
def sweep_ignores_uploads(patch):
    """An upload does not protect its chunks from a running collection."""

    async def claim(*_):
        await trio.lowlevel.checkpoint()

    patch.setattr(ChunkDisk, "claim", claim)


@caught_by(simulated(lost_database), "a needed chunk")
def collects_after_lost_database(patch):
    """A node that has lost its database collects the chunks whose entries it lacks."""
    patch.setattr(Collector, "begin_recovery", noop)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_rule(scenario):
    """The daemons keep the rule in the scenario's docstring."""
    simulated(scenario)()


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Without the rule, its scenario loses a chunk."""
    mutant.assert_caught()


@pytest.mark.seeds(10, sample=1)
def test_random_faults(tmp_path, seed):
    """Under crashes and partitions, the newest value of each key has the promised copies, and the space returns."""
    run_seed(seed, tmp_path, faults=5)
