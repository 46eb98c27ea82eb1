"""Blobs cross a leaf link in both directions, and only as a part of the rows in the leaf's ranges."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from peernode.client.blobs import BlobRef, Blobs
from peernode.protocol.core.blob_format import chunk_of, pack_chunk_list

from ...waiting import wait_until
from ..harness.daemons import Daemons, daemons_in
from ..harness.leaves import add_leaf, start_leaf
from ..harness.ordering import await_in_sync
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient
from .blob_traffic import CHUNK_BYTES, METERED, content, put_blob, read_blob, traffic


@pytest.fixture(scope="module")
def daemons(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with daemons_in(tmp_path_factory.mktemp("home")) as made:
        made.start(["hub", "other"])
        yield made


def test_a_changed_blob_travels_as_differences_in_both_directions(daemons: Daemons) -> None:
    """The leaf's blob also reaches a member to which the leaf is not connected."""
    hub, other = daemons.all[:2]
    web, data = HttpClient(daemons("both")), content(1)
    leaf = add_leaf(daemons, hub, "both", "write both", options=(*METERED, *web.options))
    await_in_sync(leaf)
    with hub.connect() as office, other.connect() as second, leaf.connect() as site:
        put_blob(site, "both", "up/1", data)
        assert read_blob(office, "both", "up/1") == read_blob(second, "both", "up/1") == data
        await_in_sync(leaf)
        assert site.call("sync.keys", keyspace="both")["items"][0]["holders"]
        before = traffic(web)
        put_blob(site, "both", "up/2", edited := b"new" + data[:-3])
        assert read_blob(office, "both", "up/2") == edited
        put_blob(office, "both", "up/3", edited := b"newer" + data[:-5])
        assert read_blob(site, "both", "up/3") == edited
        assert 0 < traffic(web) - before < len(data) / 10


def test_an_offline_leaf_uploads_only_the_last_version(daemons: Daemons) -> None:
    """A version from before a restart names a blob that the leaf need not keep, so it must not be asked for."""
    hub = daemons("alone").start()
    with hub.connect() as office:
        office.create_keyspace("notes", "manual")
    await_in_sync(leaf := add_leaf(daemons, hub, "offline", "write notes"))
    hub.terminate()
    with leaf.connect() as site:
        first = put_blob(site, "notes", "a", content(2, 1))
    leaf.terminate()
    with start_leaf(leaf).connect() as site:
        put_blob(site, "notes", "a", content(3, 1), context=site.get("a", keyspace="notes").version)
        assert not site.call("node.ok_to_stop")["ok"]
        assert not site.call("sync.keys", keyspace="notes")["items"][0]["holders"]
        with hub.start(listen=hub.address).connect() as office:
            assert read_blob(office, "notes", "a") == content(3, 1)
            assert not Blobs(office, "notes").state(first).bytes_held
        wait_until(lambda: site.call("node.ok_to_stop")["ok"])
        assert site.call("node.ok_to_stop")["warnings"] == []


STALLS_MIDWAY = patched("""
import itertools, trio
from peernode.features.leaves.blob_channel import BlobChannel
read, numbers = BlobChannel._read, itertools.count()
BlobChannel._read = lambda *arguments: read(*arguments) if next(numbers) < 10 else trio.sleep_forever()
""")
"""Makes a leaf serve a chunk list and nine chunks, so that its upload cannot finish before it is killed."""


def test_a_broken_upload_resumes(daemons: Daemons) -> None:
    """After a crash in the middle, the leaf sends only the chunks that its member lacks."""
    web = HttpClient(hub := daemons("single")).start()
    await_in_sync(leaf := add_leaf(daemons, hub, "crashing", "write big", prefix=STALLS_MIDWAY))
    with leaf.connect() as site, hub.connect() as office:
        put_blob(site, "big", "a", data := content(4, 40))
        wait_until(lambda: traffic(web) > 8 * CHUNK_BYTES)
        leaf.kill()
        assert office.get("a", keyspace="big") is None
        start_leaf(leaf)
        assert read_blob(office, "big", "a") == data
        assert traffic(web) < len(data) + 3 * CHUNK_BYTES


WITHOUT_LOCAL_RULES = """
from peernode.features.leaves.rules import LeafRules
from peernode.features.blobs.uploads import Uploads

LeafRules.check = lambda *_: None
Uploads.admit_write = lambda *_: lambda: None
"""


@pytest.mark.long(except_for=["lww"])
@pytest.mark.parametrize("policy", ["lww", "manual"])
def test_a_hash_gives_no_access(daemons: Daemons, tmp_path: Path, policy: str) -> None:
    """A leaf without its local rules asks for another site's blob, names it, and lists its chunks as its own."""
    hub, secret = daemons.all[0], content(5, 1)
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LOCAL_RULES)
    with hub.connect() as office:
        office.create_keyspace(policy, policy)
        foreign = put_blob(office, policy, "other/a", secret + b"rest")
        put_blob(office, policy, "shop/a", b"granted")
        prefix = ("env", f"PYTHONPATH={tmp_path}")
        await_in_sync(leaf := add_leaf(daemons, hub, policy, f"write {policy} shop/", prefix=prefix))
        with leaf.connect() as site:
            assert read_blob(site, policy, "shop/a") == b"granted"
            listed = pack_chunk_list([chunk_of(secret)])
            put_blob(site, policy, "shop/list", listed)
            for ref in (foreign, BlobRef(chunk_of(listed).hash, len(secret))):
                await_in_sync(leaf)
                site.put("shop/b", ref.packed, keyspace=policy)
                wait_until(lambda: "cannot fetch the blob" in str(site.sync_status()["reasons"]))
                assert "no key in the leaf's ranges" in wait_until(
                    lambda it=ref: Blobs(site, policy).state(it).error
                )
                assert office.get("shop/b", keyspace=policy) is None
                site.delete("shop/b", keyspace=policy)
