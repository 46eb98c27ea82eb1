"""Real daemons that fill a new node or a shard replica from a snapshot. The blocks and the threshold are small."""

import socket
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from peernode.client import PeernodeError
from tests.e2e.harness.daemons import Daemon, daemons_in
from tests.e2e.harness.full_disk import small_disk
from tests.e2e.harness.journal import await_applied
from tests.e2e.harness.patched_daemon import patched
from tests.e2e.sharding.zoned_cluster import is_placed
from tests.waiting import wait_until

VALUES = {b"key/%04d" % number: b"%d" % number * 20 for number in range(1500)}

PATCH = """
import os, trio
from functools import partial
from peernode.daemon import serve
from peernode.runtime.snapshots import donor
from peernode.store.journal import pipeline
pipeline.JOURNAL_AGE_MAX_S = 0.2
serve.Config = partial(serve.Config, snapshot_keys_min=100, silence_s=30.0, {settings})
donor.SYNC_ROWS_MAX = 100
PAUSE = os.environ["PEERNODE_HOME"] + "/pause"

async def read_unless_paused(self, peer, request, read=donor.SnapshotDonor._read_block):
    while request.after and b"key/0500" < request.after[1] < b"key/2" and os.path.exists(PAUSE):
        await trio.sleep(0.02)
    return await read(self, peer, request)

donor.SnapshotDonor._read_block = read_unless_paused
"""
PATIENT = patched(PATCH.format(settings="sync_idle_s=600.0"))
RETRIES_SOON = patched(PATCH.format(settings="sync_idle_s=1.5"))
RETRIES_SOON_AND_ALWAYS = patched(
    PATCH.format(settings="sync_idle_s=1.5")
    + "from peernode.protocol.antientropy.snapshot import transfer\ntransfer.SNAPSHOT_FAILURES_MAX = 1000"
)


@pytest.fixture
def donor(daemons) -> Daemon:
    daemon = daemons("a").start("--tag", "zone=eu", prefix=PATIENT)
    with daemon.connect() as client:
        client.put_many(VALUES)
    return daemon


@contextmanager
def paused(donor: Daemon) -> Iterator[None]:
    """Make the donor withhold the last two thirds of `VALUES`."""
    (donor.home / "pause").touch()
    yield
    (donor.home / "pause").unlink()


def query(daemon: Daemon, statement: str, *arguments: object) -> list[tuple[object, ...]]:
    await_applied(daemon)
    with closing(sqlite3.connect(daemon.directory / "store.sqlite", timeout=60)) as database, database:
        return database.execute(statement, arguments).fetchall()


def rows_of(daemon: Daemon) -> list[tuple[object, ...]]:
    """Return all rows of the root store. Their checksums cover the columns that are left out."""
    return query(daemon, "SELECT keyspace, key, seq, hlc, value, checksum FROM entry ORDER BY keyspace, key")


def await_event(daemon: Daemon, text: str, count: int = 1) -> str:
    """Wait until `count` lines of the log contain `text`, and return the last one."""
    wait_until(lambda: daemon.log.read_text().count(text) >= count, what=f"{text} on {daemon.name}")
    return [line for line in daemon.log.read_text().splitlines() if text in line][-1]


def accepts_clients(daemon: Daemon) -> bool:
    with socket.socket(socket.AF_UNIX) as sock:
        return sock.connect_ex(str(daemon.directory / "sock")) == 0


def await_equal(donor: Daemon, joiner: Daemon) -> None:
    await_event(joiner, "sync.complete")
    wait_until(lambda: rows_of(donor) == rows_of(joiner), what="equal rows")
    with donor.connect() as there, joiner.connect() as here:
        wait_until(lambda: there.status()["digest"] == here.status()["digest"], what="equal digests")
        here.call("store.check", fresh=True)


def test_join_survives_writes_and_kills(daemons, donor):
    """Rows of every kind arrive, although both nodes are killed and written to. Connected clients keep working."""
    with donor.connect() as there:
        there.delete(b"key/0001")
        there.call("kv.put", key=b"expiring", value=b"v", ttl_ms=3_600_000)
        there.call("kv.incr", key=b"count", by=7)
        there.call("kv.put_members", key=b"hash", type="hash", members=[{"name": b"field", "value": b"v"}])
        there.create_keyspace("versions", policy="manual")
        there.put(b"k", b"v", keyspace="versions")
        there.put_many({b"large/%d" % it: bytes(256 * 1024) for it in range(5)})
        there.call("user.add", name="ada")
        there.call("user.revoke", name="ada", id=there.call("user.password", name="ada")["id"])
    joiner = daemons("b")
    with paused(donor):
        joiner.launch("--seed", donor.address, prefix=PATIENT)
        await_event(joiner, "snapshot.started")
        wait_until(
            lambda: query(joiner, "SELECT 1 FROM entry WHERE key = ?", b"key/0500"), what="the first blocks"
        )
        joiner.kill()
        starts = joiner.log.read_text().count("snapshot.started")
        joiner.launch(prefix=PATIENT)
        assert "bytes_done=0" not in await_event(joiner, "snapshot.started", starts + 1)
        wait_until(lambda: accepts_clients(joiner), what="the socket")
        here = joiner.connect()
        wait_until(
            lambda: (it := here.sync_status())["bytes_done"] and it["bytes_remaining"] and not it["in_sync"],
            what="`sync status` to show the snapshot",
        )
        donor.kill()
        donor.start(listen=donor.address, prefix=PATIENT)
        await_event(joiner, "snapshot.started", starts + 2)
        with pytest.raises(PeernodeError, match="first sync"):
            here.get(b"key/1400")
        with donor.connect() as there:
            there.put_many({b"key/0002": b"new", b"key/1402": b"new"})
            there.delete(b"key/0003")
        here.put(b"key/1404", b"new")
    with here, donor.connect() as there:
        await_equal(donor, joiner)
        assert "snapshot.complete" in joiner.log.read_text()
        assert [here.get(it).value for it in (b"key/1400", b"key/1404", b"count")] == [
            VALUES[b"key/1400"],
            b"new",
            b"7",
        ]
        assert here.call("user.list") == there.call("user.list")


def test_corrupt_row_on_the_donor(daemons, donor):
    """A corrupt row is never copied. The joiner gets the other rows by ordinary sync."""
    query(donor, "UPDATE entry SET value = ? WHERE key = ?", b"damaged", b"key/0700")
    joiner = daemons("b")
    joiner.launch("--seed", donor.address, prefix=RETRIES_SOON)
    await_event(joiner, "sync.complete")
    copied = dict(query(joiner, "SELECT key, value FROM entry"))
    assert {key: copied.get(key) for key in VALUES} == VALUES | {b"key/0700": None}
    assert "snapshot.complete" not in joiner.log.read_text()


@pytest.mark.long
def test_shard_fills_only_where_it_may_reside(daemons, donor):
    """A node's own snapshot has no rows of shards. A replica fills from a snapshot once the node's tags allow it."""
    with donor.connect() as there:
        there.create_keyspace("big", shards=1, replicas=1, on="zone=eu")
        wait_until(lambda: is_placed(there, "big"), what="the replica")
        there.put_many(VALUES, keyspace="big")
        joiner = daemons("b").start("--seed", donor.address, prefix=PATIENT)
        await_equal(donor, joiner)
        assert not query(joiner, "SELECT 1 FROM shard_entry")
        with joiner.connect() as here:
            here.call("node.tags", set={"zone": "eu"})
            there.call("node.tags", set={"zone": "us"})
            await_event(donor, "shard.handed_off")
            assert "shard=big/0" in await_event(joiner, "snapshot.complete", 2)
            wait_until(lambda: is_placed(here, "big"), what="the moved replica")
            assert {it.key: it.value for it in here.scan(keyspace="big")} == VALUES


def test_full_disks(tmp_path):
    """A donor needs no free space, and a joiner whose disk was full continues once there is room."""
    with small_disk(tmp_path / "dev", 16), daemons_in(tmp_path) as daemons:
        donor, joiner = daemons("a").start(prefix=PATIENT), daemons("b")
        with donor.connect() as there:
            there.put_many(VALUES | {b"large/%d" % it: bytes(256 * 1024) for it in range(4)})
        with paused(donor):
            joiner.launch("--seed", donor.address, prefix=RETRIES_SOON_AND_ALWAYS)
            await_event(joiner, "snapshot.started")
            with pytest.raises(OSError, match="No space"):
                (tmp_path / "dev" / "filler").write_bytes(bytes(16 << 20))
        await_event(joiner, "store.failed")
        (tmp_path / "dev" / "filler").unlink()
        await_equal(donor, joiner)
