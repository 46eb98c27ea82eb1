"""The current code opens the shards, users, blobs and journal of 0.3 and later, and shares them with nodes of 1.0."""

from contextlib import nullcontext
from pathlib import Path
from random import Random

import pytest

from peernode.client import Client
from peernode.client.blobs import CHUNK_BYTES_MAX, Blobs, split_value
from peernode.sandbox.launch import has_just_started

from ..e2e.access.users import PATIENT, add_user, settled_login_outcome
from ..e2e.harness.daemons import Daemon, Daemons
from ..e2e.harness.journal import KEEPS_JOURNAL, journal_bytes
from ..e2e.harness.patched_daemon import patched
from ..waiting import wait_until
from . import OLDEST_PEER, SCHEMA_6
from .released import release_cases, released, released_code
from .scanning import scan_all

pytestmark = pytest.mark.slow

SHARDS = 6
KEYS = [b"key/%d" % number for number in range(40)]
"""Enough keys for every shard to have some."""


@pytest.mark.parametrize("commit", release_cases(since=SCHEMA_6))
def test_killed_data_dir_is_opened_without_loss(
    daemons: Daemons, commit: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Sharded keys, collections, users and blobs survive an upgrade, both in the database and in the journal."""
    a, passwords, blobs = daemons("a"), {}, {}

    def write(node: Client, place: str) -> None:
        node.put_many({b"%b/%b" % (place.encode(), key): key for key in KEYS}, keyspace="big")
        node.call("kv.put_members", key="hash", type="hash", members=[{"name": place, "value": "v"}])
        passwords[place] = add_user(node, place, f"read --keyspace big --prefix {place}/")
        blobs[place] = put_blob(node, place)

    def contents(node: Client) -> list[object]:
        members = node.call("kv.members", key="hash")["members"]
        return [scan_all(node), scan_all(node, "big"), members, node.call("user.list"), node.call("user.log")]

    with released(released_code(commit, tmp_path_factory)):
        with a.start().connect() as node:
            node.create_keyspace("big", shards=SHARDS, replicas=1)
            await_placement(node)
            write(node, "database")
            removed = add_user(node, "removed")
        assert a.terminate() == 0
        with a.start(prefix=patched(KEEPS_JOURNAL)).connect() as node:
            await_placement(node)
            write(node, "journal")
            node.delete(b"database/" + KEYS[0], keyspace="big")
            node.call("user.remove", name="removed")
            before = contents(node)
            assert len(scan_all(node, "big")) == 2 * len(KEYS) - 1
        a.kill()
    assert b"journal/" + KEYS[0] in journal_bytes(a)
    assert not any(b"journal/" + KEYS[0] in it.read_bytes() for it in database_files(a))

    with a.start().connect() as node:
        await_placement(node)
        assert contents(node) == before
        assert {key: read_blob(node, key) for key in blobs} == blobs
        wait_until(lambda: node.health()["healthy"])
    assert [settled_login_outcome(a, it) for it in passwords.values()] == list(passwords)
    assert settled_login_outcome(a, removed) == "not_allowed"
    assert "store.loss" not in a.log.read_text()


NEVER_FILLS = """
from peernode.protocol.antientropy.chunk_merger import ChunkMerger
ChunkMerger.merge_chunk = lambda *_: None
"""
"""Code that keeps a daemon's sync sessions from ending, like a very large store."""


@pytest.mark.parametrize("is_released", [True, False])
def test_a_joiner_can_be_ready_before_its_seed_serves(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory, is_released: bool
) -> None:
    """`Daemon.start` and `cluster up` therefore wait for the seed too, with a probe that has to detect this."""
    with released(released_code(OLDEST_PEER, tmp_path_factory)) if is_released else nullcontext():
        seed = daemons("seed").start(prefix=patched(NEVER_FILLS))
    (joiner := daemons("joiner")).launch("--seed", seed.address)
    wait_until(lambda: "(through seed)" in joiner.out.read_text(), what="the joiner to be ready")
    with seed.connect() as node:
        assert has_just_started(node)


@pytest.mark.long
def test_old_and_new_nodes_share_shards_users_and_blobs(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Each version forwards requests to the other, and replicates the other's shards, users and blobs."""
    with released(released_code(OLDEST_PEER, tmp_path_factory)):
        old = daemons("old").start()
    new = daemons("new").start("--seed", old.address)
    daemons.await_links()
    wait_until(lambda: (old.state_of("new"), new.state_of("old")) == ("alive", "alive"))
    with old.connect() as there, new.connect() as here:
        # With one replica, each node must forward some keys. With two, each serves all keys from its own copy.
        there.create_keyspace("split", shards=SHARDS, replicas=1)
        here.create_keyspace("copied", shards=SHARDS, replicas=2)
        for node in (there, here):
            for name, holders in (("split", {("old",), ("new",)}), ("copied", {("new", "old")})):
                await_placement(node, name)
                located = [node.call("keyspace.locate", name=name, key=key) for key in KEYS]
                assert {tuple(sorted(it["ready"])) for it in located} == holders

        for author, writer, other, reader in ((new, here, old, there), (old, there, new, here)):
            for name in ("split", "copied"):
                check_sharded_writes(writer, reader, name, author.name.encode())
            blob = put_blob(writer, author.name)
            assert reader.get(author.name, after=writer.token()) is not None
            assert read_blob(reader, author.name) == blob
            password = add_user(writer, author.name)
            assert settled_login_outcome(other, password) == author.name
            reader.call("user.remove", name=author.name, **PATIENT)
            assert settled_login_outcome(author, password) == "not_allowed"

        copied = scan_all(there, "copied")
        assert old.terminate() == 0
        assert scan_all(here, "copied") == copied


def check_sharded_writes(writer: Client, reader: Client, keyspace: str, value: bytes) -> None:
    """Assert that writes to every shard, and a delete, through one node are listed and read through another."""
    for key in KEYS:
        writer.put(key, value, keyspace=keyspace)
    writer.delete(KEYS[0], keyspace=keyspace)
    written = scan_all(writer, keyspace)
    assert {key: it for key, (it, _) in written.items()} == dict.fromkeys(KEYS[1:], value)
    wait_until(lambda: scan_all(reader, keyspace) == written, what=f"the writes to {keyspace}")
    items = [reader.get(key, keyspace=keyspace) for key in KEYS]
    assert [item and (item.value, item.version) for item in items] == [written.get(key) for key in KEYS]


def await_placement(node: Client, name: str = "big") -> None:
    """Wait until a node knows a sharded keyspace, and sees all of its replicas ready."""
    wait_until(
        lambda: node.call("keyspace.show", name=name).get("placement", {}).get("state") == "ok",
        what=f"the replicas of {name}",
    )


def put_blob(node: Client, key: str) -> bytes:
    """Store a blob of two chunks under `key`, and return its content, which differs for each key."""
    content = Random(key).randbytes(CHUNK_BYTES_MAX + 1000)
    with Blobs(node).upload(len(content)) as upload:
        upload.add(content[:CHUNK_BYTES_MAX])
        upload.add(content[CHUNK_BYTES_MAX:])
        node.put(key, upload.finish().packed)
    return content


def read_blob(node: Client, key: str) -> bytes:
    ref, _ = split_value(node.get(key).value)
    return b"".join(Blobs(node).read(ref))


def database_files(daemon: Daemon) -> list[Path]:
    """Return the database and its write-ahead log."""
    return [daemon.directory / "store.sqlite", *daemon.directory.glob("store.sqlite-wal")]
