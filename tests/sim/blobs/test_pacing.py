"""Tests that small writes take priority over transfers."""

import pytest
import trio
from msgspec.structs import replace

from peernode.bridge_reports import REPORTS_KEYSPACE
from peernode.features.blobs.limits import BLOB_PACED_COMMITS_PER_S
from peernode.protocol.core.effects import Stage
from peernode.protocol.features.leaves.member.presence import PRESENCE_PREFIX
from peernode.protocol.features.leaves.member.receipts import RECEIPT_PREFIX
from peernode.protocol.keyspaces.definitions import DEFAULT_ID, SYSTEM_KEYSPACE, define

from ..daemon.simulation import simulate
from .cluster import BlobCluster


@pytest.mark.long
def test_chunks_are_written_one_at_a_time_during_small_writes(tmp_path):
    """Chunks are written concurrently, except while a client writes often to a keyspace without blobs."""

    async def scenario(simulation):
        cluster = BlobCluster(simulation)
        (host,) = await cluster.start("a")
        upload, running, counts = cluster.open_upload(host), [], []
        await trio.sleep(2)

        async def run_slowly(work):
            running.append(work)
            counts.append(len(running))
            await trio.sleep(0.01)
            running.remove(work)
            work()

        async def concurrent_writes():
            counts.clear()
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(upload.add, simulation.random.randbytes(8))
            return max(counts)

        host.environment.run_blocking = run_slowly
        for _ in range(BLOB_PACED_COMMITS_PER_S):
            await host.put(b"small", b"value")
        assert host.runtime.blobs.pacer.is_active
        assert await concurrent_writes() == 1
        await trio.sleep(1)
        for _ in range(BLOB_PACED_COMMITS_PER_S):
            await cluster.put(host, b"in the keyspace of the upload")
        assert await concurrent_writes() == 3

    simulate(1, tmp_path, scenario)


def test_only_the_writes_of_local_clients_slow_transfers(tmp_path):
    """The uploads of leaves and the reports of bridges arrive all day, and no client waits for them."""

    async def scenario(simulation):
        cluster = BlobCluster(simulation)
        (host,) = await cluster.start("a")
        cluster.open_upload(host)
        await host.put(b"small", b"value")
        write = host.runtime.node.root_store.newest(DEFAULT_ID, b"small")
        receipt = replace(write, keyspace=SYSTEM_KEYSPACE, key=RECEIPT_PREFIX)
        commits = {
            "a till's sale": (replace(write, keyspace=cluster.keyspace), receipt),
            "a leaf's key": (write, receipt),
            "a leaf's summary": (replace(receipt, key=PRESENCE_PREFIX),),
            "a bridge's report": (replace(write, keyspace=define(REPORTS_KEYSPACE).id),),
            "a client's key": (write,),
        }
        slowing = []
        for name, rows in commits.items():
            await trio.sleep(2)
            host.runtime.blobs.on_durable([Stage(0, rows)] * 12)
            slowing += [name] * host.runtime.blobs.pacer.is_active
        assert slowing == ["a client's key"]

    simulate(1, tmp_path, scenario)
