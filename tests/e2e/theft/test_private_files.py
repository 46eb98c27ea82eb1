"""A thief with the leaf of one subdirectory learns nothing of the other files in the same keyspace."""

import shutil
from pathlib import Path
from random import Random

import pytest

from peernode.bridge_reports import topic_of
from peernode.client.blobs import Blobs, split_value
from peernode.protocol.features.leaves.messages import Verdict

from ...soak.store_growth import tombstone_gc_prefix
from ..bridges.files import contents
from ..harness.leaves import values_of
from ..leaves.fleets import Fleet, fleet
from ..leaves.subdirectory_copies import receive, write
from .chunk_requests import ask_for_chunk, read_chunk
from .conftest import SECRET
from .forgery import HIDDEN, version_row
from .thief import Closed, Thief, call_as_remote_client

__all__ = ["fleet"]
COMMON = Random(1).randbytes(1_200_000)
"""The beginning of two shops' large files, which therefore share a chunk."""
NAME = b"hidden-name"
TRACES = (SECRET, NAME, b"shop17", b"shop1.txt")


def test_a_shop_learns_nothing_of_its_neighbors(fleet: Fleet, tmp_path: Path) -> None:
    """This covers its disk, each page of its range, other ranges, chunks that files share, and the bridge's keys."""
    fleet.hub.terminate()
    fleet.hub.start(prefix=tombstone_gc_prefix(0, 1.0))
    leaf = fleet.leaf("shop1", "read private shop1/", private="manual")
    foreign = {f"shop17/{NAME.decode()}{end}": SECRET for end in ("", ".conflict-hub", "-deleted")}
    foreign |= {"shop17/large": COMMON + SECRET * 50_000, "shop1.txt": SECRET}
    server = write(tmp_path / "server", {"shop1/large": COMMON + b"own", **foreign})
    fleet.start("hub", "files", server, "-k", "private")
    fleet.wait_for(lambda: foreign.keys() <= values_of(fleet.hub, "private").keys())
    receive(fleet, "shop1", shop := tmp_path / "shop", "shop1")
    (server / f"shop17/{NAME.decode()}-deleted").unlink()
    shutil.move(
        write(server, {f"shop17/{NAME.decode()}-moved": b"gift"}) / f"shop17/{NAME.decode()}-moved",
        server / "shop1/gift",
    )
    fleet.wait_for(lambda: contents(shop) == contents(server / "shop1"))
    fleet.wait_for(lambda: "/forgotten" in values_of(fleet.hub, "private"))
    assert sorted(values_of(leaf, "private")) == ["shop1/gift", "shop1/large"]
    fleet.bridges.pop().stop()
    leaf.terminate()
    disk = b"".join(path.read_bytes() for path in leaf.directory.rglob("*") if path.is_file())
    assert b"shop1/gift" in disk
    assert [it for it in TRACES if it in disk] == []

    with fleet.hub.connect() as owner:
        own, other = (
            split_value(owner.get(f"{it}/large", keyspace="private").value)[0] for it in ("shop1", "shop17")
        )
        chunks = [{it.hash for it in Blobs(owner, "private").chunks(ref)} for ref in (own, other)]
    (shared,), hidden = chunks[0] & chunks[1], chunks[1] - chunks[0]
    with Thief(leaf.directory, fleet.hub) as thief:
        keyspace = thief.open().keyspaces["private"]
        for key in (b"", b"/forgotten", b"shop1", b"shop1/", b"shop17/", b"\xff"):
            for part in (0, *HIDDEN):
                assert all(
                    row.key.startswith(b"shop1/")
                    for row in thief.pull(keyspace, b"shop1/", (key, part, b"")).rows
                )
        assert read_chunk(thief, keyspace, own.packed, shared)
        assert read_chunk(thief, keyspace, other.packed, shared) == b""
        responses = set()
        for ref in (own, other, other._replace(hash=bytes(32))):
            for chunk_hash in (other.hash, bytes(32), *hidden):
                responses.add(ask_for_chunk(thief, keyspace, ref.packed, chunk_hash))
        assert len(responses) == 1
        assert responses.pop().encoded == b""
        for key in (b"shop1/large", b"shop1//forgotten", b"shop17/large", b"shop17/none"):
            assert (
                thief.push([version_row((keyspace, key), "manual", thief.now, 0, b"x")]).verdict
                is Verdict.REFUSED
            )
        assert [it for it in TRACES if it in thief.received] == []
    for prefix in (b"", b"shop1", b"shop17/", b"shop99/", b"/forgotten"):
        with Thief(leaf.directory, fleet.hub) as thief, pytest.raises(Closed, match="protocol"):
            thief.open().pull(keyspace, prefix)

    for method, params in (
        ("kv.get", {"key": b"shop17/large", "keyspace": "private"}),
        ("kv.get", {"key": b"shop17/none", "keyspace": "private"}),
        ("kv.scan", {"prefix": b"shop1", "keyspace": "private"}),
        ("kv.scan", {"keyspace": "bridges"}),
        ("kv.conflicts", {"keyspace": "private"}),
        ("keyspace.show", {"name": "private"}),
        ("blob.state", {"ref": other.packed, "keyspace": "private"}),
        ("blob.list", {"ref": other.packed, "keyspace": "private"}),
        ("event.request", {"topic": topic_of("private"), "data": b"shop17"}),
        ("leaf.list", {}),
    ):
        assert b"not_allowed" in call_as_remote_client(leaf.directory, fleet.hub, method, **params), method
