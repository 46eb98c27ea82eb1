"""Compression and confirmations between a hub and a metered member."""

import re
import signal

import pytest

from ...waiting import wait_until
from ..blob_api.content import files_of, store
from ..harness.daemons import Daemon, Daemons
from ..harness.patched_daemon import patched

TEXT = b"a line of a log\n" * 10_000
METERED = ("--network", "metered")
REFUSE = "--no-compression"
RECORD_RESPONSES = """
import sys
from peernode.features.blobs.exchange import ChunkExchange
ask = ChunkExchange._ask
async def record(*arguments):
    response = await ask(*arguments)
    print(f"response={len(response)}", file=sys.stderr, flush=True)
    return response
ChunkExchange._ask = record
"""
RECORD_READS = """
import sys
from peernode.net.link import Link
deliver = Link._deliver
def record(link, frames, receive):
    sizes = []
    deliver(link, frames, lambda *it: (sizes.extend(map(len, it[1])), receive(*it)))
    print(f"expanded={sum(sizes)}", file=sys.stderr, flush=True)
Link._deliver = record
"""


def start_pair(daemons: Daemons, hub_options=(), site_options=METERED, prefix=()) -> tuple[Daemon, Daemon]:
    hub = daemons("hub").start(*hub_options)
    site = daemons("site").start("--seed", hub.address, *site_options, prefix=prefix)
    daemons.await_links()
    return hub, site


@pytest.mark.long
def test_a_backlog_expands_in_small_portions(daemons: Daemons) -> None:
    """The kernel can hold a thousand times more for a paused member than one of its reads should yield."""
    hub, site = start_pair(daemons, prefix=patched(RECORD_READS))
    with hub.connect() as writer, site.connect() as reader:
        site.process.send_signal(signal.SIGSTOP)
        for number in range(50):
            writer.call("kv.put", key=b"%d" % number, value=bytes(250_000))
        site.process.send_signal(signal.SIGCONT)
        wait_until(lambda: reader.call("sync.status")["in_sync"])
    assert max(map(int, re.findall(r"expanded=(\d+)", site.log.read_text()))) < 5_000_000


def test_a_write_is_unknown_until_the_member_is_asked(daemons: Daemons) -> None:
    """A passive status reports no lag that it cannot know, and `sync.keys` asks instead of waiting for minutes."""
    hub, site = start_pair(daemons)
    with hub.connect() as client:

        def is_unconfirmed_after_a_write() -> bool:
            client.call("kv.put", key=b"key", value=b"value")
            return client.call("sync.status", passive=True)["peers"][0].get("compared") is False

        wait_until(is_unconfirmed_after_a_write)
        wait_until(lambda: client.call("sync.keys")["items"][0]["holders"] == ["site"])
        site.process.send_signal(signal.SIGSTOP)
        assert is_unconfirmed_after_a_write()
        status = client.call("sync.status", passive=True)
        assert (status["in_sync"], status["peers"][0]["ahead"]) == (False, 0)
        assert client.call("sync.keys")["items"][0]["missing"] == ["site"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("hub_options", "site_options", "is_compressed"),
    [((), METERED, True), ((REFUSE,), METERED, False), ((), (*METERED, REFUSE), False), ((), (), False)],
    ids=["metered", "hub refuses", "site refuses", "lan"],
)
def test_either_end_can_refuse_compression(
    daemons: Daemons, hub_options, site_options, is_compressed
) -> None:
    """Values and blobs shrink only if one end is not `lan`, and neither has `--no-compression`."""
    hub, site = start_pair(daemons, hub_options, site_options, prefix=patched(RECORD_RESPONSES))
    with hub.connect() as writer, site.connect() as reader:
        writer.call("kv.put", key=b"value", value=TEXT, acks=1)
        assert (reader.status()["received_bytes"] < len(TEXT)) is is_compressed
        store(writer, "default", "blob", [TEXT])
        wait_until(lambda: files_of(site, TEXT))
        sizes = re.findall(r"response=(\d+)", site.log.read_text())
        assert (sum(map(int, sizes)) < len(TEXT)) is is_compressed
