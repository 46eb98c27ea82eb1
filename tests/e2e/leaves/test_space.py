"""No user of a leaf can fill the disk of its hub or of a backup, and the records of a former member go away."""

import json
import shutil
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from random import Random

import msgspec
import pytest

from peernode.cli.formats.backup_file import BackupWriter
from peernode.client import Client
from peernode.client.blobs import Blobs
from peernode.features.leaves.blob_channel import Answer, Message
from peernode.protocol.collections import layout as collections
from peernode.protocol.collections.layout import CollectionKind, CollectionMember
from peernode.protocol.core.blob_format import chunk_of, pack_chunk_list, reference_of
from peernode.protocol.features.blobs import delta
from peernode.protocol.features.leaves.member.space import OVER_SHARE
from peernode.protocol.features.leaves.messages import Push, Pushed, Row, Upload, decode_update, encode
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.full_disk import enlarge, small_disk
from ..harness.leaves import add_leaf, start_leaf
from ..harness.ordering import await_in_sync
from ..harness.patched_daemon import patched
from ..theft.thief import BLOBS, CORE, Thief

DISK_MIB = 64
YEAR_MS = 365 * 24 * 3600 * 1000
ONE_DAY = patched("from peernode.protocol.features.leaves.member import space; space.DAY_MS = 1 << 60")
"""Keeps a test that runs at midnight from getting a second share."""
CHUNK = bytes(500_000)


@pytest.fixture
def hub(daemons: Daemons) -> Iterator[Daemon]:
    """Yield a hub that has a small disk for itself."""
    with small_disk(daemons.home / "dev" / "hub", DISK_MIB):
        (daemons.home / "dev").chmod(0o700)
        try:
            yield daemons("hub").start(prefix=ONE_DAY)
        finally:
            for daemon in daemons.all:
                daemon.kill()


def over_share(hub: Daemon) -> list[str]:
    with hub.connect() as node:
        return [it["user"] for it in node.call("leaf.list")["items"] if it["over_share"]]


def push_until_it_waits(thief: Thief, name: bytes, size: int) -> int:
    """Push values to new keys, and return how many were taken."""
    for number in range(DISK_MIB * (1 << 20) // size):
        row = Row(thief.keyspaces["sales"], b"stolen/%b%d" % (name, number), 0, thief.now, bytes(size))
        if not (pushed := thief.push([row])).count:
            assert (pushed.problem, pushed.waiting) == (OVER_SHARE, [0])
            return number
    raise AssertionError("the hub takes more than its disk holds")


@pytest.mark.long
def test_rows_are_limited_to_a_share(daemons: Daemons, hub: Daemon) -> None:
    """The disk is 85 % full. The share outlasts a restart, deletes of all types pass, and the other shop works."""
    with hub.connect() as node:
        node.call("keyspace.create", name="both", policy="manual")
    stolen = add_leaf(daemons, hub, "stolen", "write sales stolen/", "write both stolen/")
    shop = add_leaf(daemons, hub, "shop", "write sales shop/")
    with hub.connect() as node:
        node.put("stolen/manual", "v", keyspace="both")
        node.call("kv.incr", key="stolen/counter", keyspace="sales")
        node.call("kv.put_members", key="stolen/set", type="set", members=[{"name": "a"}], keyspace="sales")
        node.put("stolen/plain", "v", keyspace="sales")
    await_in_sync(stolen)
    stolen.terminate()
    ballast, address = hub.directory / "ballast", hub.address
    hub.terminate()
    ballast.write_bytes(bytes(shutil.disk_usage(hub.directory).free - (DISK_MIB << 20) * 15 // 100))
    hub.start(listen=address, prefix=ONE_DAY)

    with Thief(stolen.directory, hub) as thief:
        assert 0 < push_until_it_waits(thief.open(), b"a", 50_000) < 20
    hub.terminate()
    hub.start(listen=address, prefix=ONE_DAY)
    with Thief(stolen.directory, hub) as thief:
        assert push_until_it_waits(thief.open(), b"b", 200_000) == 0
        keys = (b"stolen/%01000d" % it for it in count())
        for size in (100, 10, 1):  # the tombstones of keys that never existed are limited too
            batches = (
                [[Row(thief.keyspaces["sales"], next(keys), 0, thief.now)] for _ in range(size)]
                for _ in range(50)
            )
            assert not all(thief.push(*batch).count for batch in batches)
    assert over_share(hub) == ["stolen"]
    assert "over its share" in daemons.command("leaf", "list", "--node", "hub").stdout

    start_leaf(stolen)
    await_in_sync(stolen)
    with hub.connect() as node, stolen.connect() as site, shop.connect() as honest:
        honest.put("shop/sale", "1", keyspace="sales")
        wait_until(lambda: node.get("shop/sale", keyspace="sales"))
        site.put("stolen/large", bytes(200_000), keyspace="sales")
        wait_until(lambda: OVER_SHARE in daemons.command("health", "--node", "stolen").stdout)
        doomed = {"stolen/manual": "both"} | {f"stolen/{it}": "sales" for it in ("counter", "set", "plain")}
        for key, keyspace in doomed.items():
            site.delete(key, keyspace=keyspace)
        wait_until(lambda: not any(node.get(key, keyspace=name) for key, name in doomed.items()))
        assert node.get("stolen/large", keyspace="sales") is None
        enlarge(hub.directory, 4 * DISK_MIB)
        wait_until(lambda: node.get("stolen/large", keyspace="sales"))
    assert over_share(hub) == []


def push_blob(thief: Thief, name: bytes, parts: list[bytes], keys: int = 1) -> Pushed:
    """Push, as one commit, keys that name a blob with these chunks. Supply the blob if the hub asks for it."""
    chunks = [chunk_of(it) for it in parts]
    ref = reference_of(chunks)
    contents = {ref.hash: pack_chunk_list(chunks)} | {
        it.hash: data for it, data in zip(chunks, parts, strict=True)
    }
    rows = [
        Row(thief.keyspaces["sales"], b"stolen/%b%d" % (name, it), 0, thief.now, ref.packed)
        for it in range(keys)
    ]
    while True:
        thief.send(
            CORE, encode(Push([Upload(1, 1, [it], is_joined=True) for it in rows], 1, 1, is_last=True))
        )
        while (pushed := next_response(thief, contents)) is None:
            pass
        if pushed.count or pushed.problem:
            return pushed


def next_response(thief: Thief, chunks: dict[bytes, bytes]) -> Pushed | None:
    _, content = thief._next_frame()
    if content[:1] == bytes([BLOBS]):
        ask = msgspec.msgpack.decode(content[1:], type=Message).content
        thief.send(
            BLOBS,
            encode(Message(Answer(ask.id, delta.encode(chunks[ask.request.hash], b"", may_compress=False)))),
        )
    return decode_update(content[1:]).pushed if content[:1] == bytes([CORE]) else None


@pytest.mark.long
def test_blobs_count_at_their_declared_size(daemons: Daemons, hub: Daemon) -> None:
    """Neither a repeated chunk nor a repeated blob makes a backup too large for the hub's own disk."""
    stolen = add_leaf(daemons, hub, "stolen", "write sales stolen/")
    await_in_sync(shop := add_leaf(daemons, hub, "shop", "write sales"))
    stolen.terminate()
    with Thief(stolen.directory, hub) as thief:
        assert push_blob(thief.open(), b"huge", [CHUNK] * 200).problem == OVER_SHARE
        assert push_blob(thief, b"many", [CHUNK] * 4, keys=200).problem == OVER_SHARE
        assert OVER_SHARE in push_blob(thief, b"crumbs", [b"%d" % it for it in range(20_000)]).problem
    taken = []
    for start in (b"a", b"b", b"c"):  # a restart forgets recent uploads, but not the blobs that they named
        hub.terminate()
        hub.start(listen=hub.address, prefix=ONE_DAY)
        with Thief(stolen.directory, hub) as thief:
            thief.open()
            taken.append(sum(push_blob(thief, b"%b%d/" % (start, it), [CHUNK] * 4).count for it in range(12)))
    assert taken[0] > 0
    assert sum(taken) * 4 * len(CHUNK) < (DISK_MIB << 20) // 3
    assert over_share(hub) == ["stolen"]
    with shop.connect() as honest, hub.connect() as node:
        with Blobs(honest, "sales").upload(100_000) as upload:
            upload.add(Random(1).randbytes(100_000))
            honest.put("shop/photo", upload.finish().packed, keyspace="sales")
        wait_until(lambda: node.get("shop/photo", keyspace="sales"))
    assert daemons.command("backup", str(hub.directory / "all.jsonl"), "--node", "hub").returncode == 0


def set_rows(thief: Thief, key: bytes, members: list[CollectionMember]) -> list[Row]:
    owner, kind, now = (thief.keyspaces["sales"], key), CollectionKind.SET, thief.now
    return [Row(*owner, 0, now - 1, collections.HEADERS[kind])] + [
        Row(
            *owner,
            hlc=now,
            value=collections.encode_member(now, key, it),
            expires_ms=it.expires_ms,
            hidden_keyspace=MEMBERS_KEYSPACE,
            hidden_key=collections.member_key(collections.prefix_of(owner), kind, it.name),
        )
        for it in members
    ]


def keys_of(node: Client) -> list[bytes]:
    return [it.key for it in node.scan(keyspace="sales")]


def test_a_backup_can_be_restored_whatever_was_uploaded(daemons: Daemons, tmp_path: Path) -> None:
    """The hub has stored uploads that no client could have written, as version 0.5 did."""
    lax = (
        "from peernode.protocol.features.leaves.member import intake\n"
        "from peernode.protocol.features.leaves import validation\n"
        "intake.Intake.objection = lambda *_, **__: None\n"
        "validation.TTL_MS_MAX = 1 << 50"
    )
    hub, file = daemons("hub").start(prefix=patched(lax)), tmp_path / "all.jsonl"
    (stolen := add_leaf(daemons, hub, "stolen", "write sales")).terminate()
    new = daemons("new").start()

    def backup_and_restore() -> tuple[int, int]:
        saved = daemons.command("backup", str(file), "--node", "hub")
        return saved.returncode, daemons.command("restore", str(file), "--node", "new").returncode

    with Thief(stolen.directory, hub) as thief, new.connect() as node:
        sales, far_ms = thief.open().keyspaces["sales"], (thief.now >> 16) + 200 * YEAR_MS
        order = collections.order_of(thief.now, 0)
        odd = [CollectionMember(b"valued", b"v", 0, order), CollectionMember(b"mortal", b"", far_ms, order)]
        thief.push(
            [Row(sales, b"ancient", 0, thief.now, b"v", expires_ms=far_ms)],
            set_rows(thief, b"small", odd),
            [Row(sales, b"z", 0, thief.now, b"v")],
        )
        assert backup_and_restore() == (0, 0)
        assert keys_of(node) == [b"ancient", b"small", b"z"]
        assert node.get("ancient", keyspace="sales").expires_in_ms // YEAR_MS == 98
        large = [CollectionMember(it * 100_000, b"", 0, order) for it in (b"a", b"b", b"c")]
        thief.push(set_rows(thief, b"large", odd + large))
        assert backup_and_restore() == (1, 0)
        assert keys_of(node) == [b"ancient", b"large", b"small", b"z"]

    # This is the line that version 0.5 wrote for the first key.
    with file.open("wb") as opened, new.connect() as node:
        writer = BackupWriter(opened, {"cluster_id": "c", "name": "hub"}, 0)
        for key, expiry in (("before", {}), ("bad", {"expires_ms": far_ms}), ("later", {})):
            writer.add_line(json.dumps({"key": key, "value": "v", **expiry}).encode() + b"\n")
        writer.finish(3)
        restored = daemons.command("restore", str(file), "--node", "new")
        assert (restored.returncode, [it.key for it in node.scan()]) == (1, [b"before", b"later"])
        assert "all.jsonl:3: the TTL is" in restored.stderr


SHOWS_RECORDS = """
from peernode.protocol import limits
limits.TOMBSTONE_AGE_S = 1.0
from peernode.protocol.gc import expired_values
expired_values.JUMP_HOLD_S = 0
from peernode.protocol.gc.collector import GarbageCollector
tick = GarbageCollector.tick
def restless(self, turn):  # an idle member would sleep between the passes
    tick(self, turn)
    if not turn.now.mono_s < self._next_step_s < turn.now.mono_s + 1:
        self._next_step_s = turn.now.mono_s + 0.1
GarbageCollector.tick = restless
from pathlib import Path
from peernode.protocol.features.leaves.member.presence import LeafRecordsTask
step, path = LeafRecordsTask.step, Path({path!r})
def showing(self, *arguments):
    rows = [it for it in self._root.store.scan(0, b"\\0leaf-", None) if it.value]
    kinds = (it.key[6:-64].decode() + ("" if it.key.endswith(self._replica.origin[0]) else "*") for it in rows)
    path.write_text(" ".join(sorted(kinds)))
    return step(self, *arguments)
LeafRecordsTask.step = showing
"""
"""Makes a member list its presence rows and receipts in a file, with a star for those of other members."""


@pytest.mark.long
def test_the_records_of_a_replaced_member_are_deleted(daemons: Daemons, tmp_path: Path) -> None:
    """An absent leaf stays listed. When it returns, it sends what is new, and not what was deleted meanwhile."""
    (records := tmp_path / "records").touch()
    old = daemons("old").start()
    await_in_sync(shop := add_leaf(daemons, old, "shop", "write sales"))
    with shop.connect() as site:
        site.put("sent", "1", keyspace="sales")
    with old.connect() as node:
        wait_until(lambda: node.get("sent", keyspace="sales"))
        shop.terminate()
        node.delete("sent", keyspace="sales")
        (uploaded_ms,) = (it["last_upload_ms"] for it in node.call("leaf.list")["items"])
    prefix = patched(SHOWS_RECORDS.format(path=str(records)))
    new = daemons("new").start("--seed", old.address, prefix=prefix)
    wait_until(lambda: records.read_text() == "presence* receipt*")
    assert daemons.command("leave", "--node", "old").returncode == 0
    wait_until(lambda: records.read_text() == "presence* receipt")
    old.wait()
    new.terminate()
    new.start(listen=old.address, prefix=prefix)

    with new.connect() as node:
        start_leaf(shop)
        await_in_sync(shop)
        wait_until(lambda: records.read_text() == "presence receipt")
        assert [it["last_upload_ms"] for it in node.call("leaf.list")["items"]] == [uploaded_ms]
        with shop.connect() as site:
            site.put("next", "2", keyspace="sales")
        wait_until(lambda: keys_of(node) == [b"next"])
