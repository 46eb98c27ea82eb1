"""What blobs cost a metered site, and deliberate bugs that make them cost more or arrive late."""

from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
import trio

from peernode.features.blobs.context import BlobContext
from peernode.features.blobs.fetcher import Fetcher
from peernode.protocol.features.blobs import delta
from peernode.protocol.features.blobs.catalog import KeyspaceBlobs
from peernode.protocol.features.blobs.messages import GetDelta
from peernode.protocol.limits import BLOB_LIST_WAIT_S
from peernode.protocol.network_profile import Network

from ..daemon.simulation import simulate
from ..mutation import Scenario, caught_by, mutants_of
from .cluster import BlobCluster, short_delays

OLD = tuple(Random(number).randbytes(100_000) for number in range(3))
NEW = tuple(piece[:50_000] + b"edit" + piece[50_000:] for piece in OLD)
TEXT, SIZE = (b"a line of text\n" * 10_000,), sum(map(len, OLD))


async def start(cluster, names):
    """Start hosts, of which `s` is metered. Return it, and then the others by their rank."""
    make_host = cluster.simulation.host

    def host(name):
        made = make_host(name)
        made.profile = Network.METERED if name == "s" else Network.LAN
        return made

    with mock.patch.object(cluster.simulation, "host", host):
        hosts = await cluster.start(names)
    await trio.sleep(5)
    return sorted(hosts, key=lambda it: (it.name != "s", it.runtime.keys.node_id))


async def cost(cluster, writer, readers, pieces, key=b"k"):
    """Write a blob, and return the bytes that its writer sends until the readers have it."""
    before = writer.runtime.blobs.counters.bytes_sent
    await cluster.write(writer, pieces, key=key)
    await cluster.until_held(*readers, pieces=pieces)
    await trio.sleep(0.1)
    return writer.runtime.blobs.counters.bytes_sent - before


def slow_requests(kind, delay_s):
    ask = BlobContext.ask

    async def slow_ask(context, peer, request):
        await trio.sleep(delay_s * (isinstance(request, kind) and context.is_metered(peer)))
        return await ask(context, peer, request)

    return mock.patch.object(BlobContext, "ask", slow_ask)


async def differences(cluster):
    """Edits travel as differences in both directions, also under the next key of a series, and text is compressed."""
    site, hub = await start(cluster, "as")
    assert await cost(cluster, hub, [site], TEXT) < 2000
    await cost(cluster, hub, [site], OLD, b"image/1")
    assert await cost(cluster, site, [hub], NEW, b"image/2") < SIZE / 8, "an edit traveled whole"
    assert await cost(cluster, hub, [site], tuple(b"x" + it for it in NEW), b"image/2") < SIZE / 8


async def lan(cluster):
    """Between `lan` members, chunks travel as they are, even if the cluster has a site."""
    site, a, b = await start(cluster, "abs")
    await site.kill()
    assert await cost(cluster, a, [b], TEXT) == len(TEXT[0]) + 36


async def slow_link(cluster):
    """The replaced blob outlasts the collections during a slow transfer, and its space returns afterwards."""
    site, hub = await start(cluster, "as")
    await cost(cluster, site, [hub], OLD)
    with slow_requests(GetDelta, 4), mock.patch("peernode.features.blobs.fetcher.CHUNK_WINDOW", 1):
        assert await cost(cluster, site, [hub], NEW) < SIZE / 8, "an edit traveled whole"
    await cluster.delete(hub)
    await cluster.until_empty()


async def long_outage(cluster):
    """The replaced blob outlasts a restart and a long time without a source, and its space returns afterwards."""
    site, hub = await start(cluster, "as")
    await cost(cluster, hub, [site], OLD)
    before = hub.runtime.blobs.counters.bytes_sent
    with mock.patch.object(BlobContext, "sources", lambda _: []):
        await cluster.write(hub, NEW)
        await trio.sleep(5)
        await site.kill()
        await site.start()
        await trio.sleep(BLOB_LIST_WAIT_S + 30)
    await cluster.until_held(site, pieces=NEW)
    assert hub.runtime.blobs.counters.bytes_sent - before < SIZE / 8, "an edit traveled whole"
    await cluster.delete(hub)
    await cluster.until_empty()


async def bad_bases(cluster):
    """A damaged or missing old chunk, and checksums that collide, only cost traffic."""
    site, hub = await start(cluster, "as")
    await cost(cluster, hub, [site], OLD)
    cluster.path(site, OLD[0]).write_bytes(OLD[0][::-1])
    cluster.path(site, OLD[1]).unlink()
    await cost(cluster, hub, [site], NEW)
    with mock.patch.object(delta, "checksum_of", lambda _: b"same"):
        await cost(cluster, hub, [site], OLD[::-1])


async def room_for_one_version(cluster):
    """A base gives way if the disk cannot hold both versions."""
    site, hub = await start(cluster, "as")
    await cost(cluster, hub, [site], OLD)
    old = cluster.path(site, OLD[0])
    with mock.patch.object(
        site.runtime.blobs.files, "available_bytes", lambda: 1000 if old.exists() else 1 << 30
    ):
        await cost(cluster, hub, [site], NEW)


async def one_upload(cluster):
    """A site uploads a blob once, although that takes longer than the others wait without asking."""
    site, *office = await start(cluster, "abcs")
    with slow_requests(GetDelta, 5):
        assert await cost(cluster, site, office, OLD) < 1.01 * SIZE, "the site uploaded twice"


async def full_hub(cluster):
    """The next member takes over from a hub whose disk is full."""
    site, hub, *others = await start(cluster, "abcs")
    with mock.patch.object(hub.runtime.blobs.files, "available_bytes", lambda: 0):
        assert await cost(cluster, site, others, OLD) < 1.01 * SIZE


async def failing_hub(cluster):
    """The next member takes over from a hub that dies during the transfer."""
    site, hub, *others = await start(cluster, "abcs")
    with slow_requests(GetDelta, 4):
        await cluster.write(site, OLD)
        await trio.sleep(6)
        await hub.kill()
        await cluster.until_held(*others, pieces=OLD)
    assert site.runtime.blobs.counters.bytes_sent < 1.01 * SIZE


async def cut_off_hub(cluster):
    """The next member takes over from a hub that has lost its way to the site."""
    site, hub, *others = await start(cluster, "abcs")
    sources, ids = BlobContext.sources, (hub.runtime.keys.node_id, site.runtime.keys.node_id)

    def without_site(context):
        return [peer for peer in sources(context) if (context.owner.keys.node_id, peer) != ids]

    with mock.patch.object(BlobContext, "sources", without_site):
        assert await cost(cluster, site, [hub, *others], OLD) < 1.01 * SIZE


async def acknowledged_upload(cluster):
    """A site that needs one copy for its write uploads no spare ones."""
    site, *office = await start(cluster, "abcs")
    await cluster.write(site, OLD, acks=1)
    await cluster.until_held(*office, pieces=OLD)
    assert site.runtime.blobs.counters.bytes_sent < 1.01 * SIZE


SCENARIOS = (
    differences,
    lan,
    slow_link,
    long_outage,
    bad_bases,
    room_for_one_version,
    one_upload,
    full_hub,
    failing_hub,
    cut_off_hub,
    acknowledged_upload,
)


def simulated(scenario) -> Scenario:
    def run():
        with short_delays(), TemporaryDirectory() as directory:
            simulate(1, Path(directory), lambda simulation: scenario(BlobCluster(simulation)))

    return run


def answers(answer):
    async def serve(*_):
        await trio.lowlevel.checkpoint()
        return bytes([answer])

    return serve


@caught_by(simulated(slow_link), "an edit traveled whole")
def collects_bases(patch):
    """A replaced blob is collected while its successor is still arriving."""
    patch.setattr(KeyspaceBlobs, "bases_in_use", lambda *_: set())


@caught_by(simulated(one_upload), "the site uploaded twice")
def hub_denies_fetching(patch):
    """A hub never asks the others to wait."""
    patch.setattr(Fetcher, "_serve_is_fetching", answers(False))


@caught_by(simulated(full_hub), "waited 30 s for the blob")
def hub_hides_failure(patch):
    """A hub asks the others to wait although it is stuck."""
    patch.setattr(Fetcher, "_serve_is_fetching", answers(True))


@pytest.mark.long
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_traffic(scenario):
    """The daemons keep the promise in the scenario's docstring."""
    simulated(scenario)()


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
