"""What the changes of a large file cost on the link of a metered leaf or member, in each direction."""

from pathlib import Path
from random import Random

import pytest

from ...waiting import wait_until
from ..harness.leaves import add_leaf, start_leaf
from ..harness.ordering import await_in_sync
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient
from .blob_traffic import METERED, traffic
from .fleets import Fleet, files_in, fleet

__all__ = ["fleet"]

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("kind", ["leaf", "member"]),
    pytest.mark.parametrize("receiver", ["site", "hub"]),
]

STALLS = """
import itertools, pathlib, trio
from peernode.features.blobs.exchange import ChunkExchange
get, numbers, flag = ChunkExchange._get_delta, itertools.count(), pathlib.Path({flag!r})
async def get_or_stall(*arguments):
    if flag.exists() and next(numbers) >= 3:
        flag.write_text("stalled")
        await trio.sleep_forever()
    return await get(*arguments)
ChunkExchange._get_delta = get_or_stall
"""
"""Makes a daemon fetch only a chunk list and two chunks once the file `flag` exists."""


def log_lines(seed: int, size: int) -> bytes:
    random = Random(seed)
    return b"".join(
        b"2027-01-01 12:00:00 INFO request %s took 5 ms\n" % random.randbytes(28).hex().encode()
        for _ in range(size // 100)
    )


class Pair:
    """A hub and a metered site, each with a `files` bridge. One of them changes the file `log`."""

    def __init__(self, fleet: Fleet, directory: Path, kind: str, receiver: str) -> None:
        self.fleet, self.kind, self.flag = fleet, kind, directory / "flag"
        self.sender, self.receiver = "hub" if receiver == "site" else "site", receiver
        self.roots = {name: directory / name for name in ("hub", "site")}
        self.daemons = {"hub": fleet.hub}
        self.address = fleet.hub.address
        if kind == "leaf":
            self.daemons["site"] = add_leaf(fleet.daemons, fleet.hub, "site", "write docs", options=METERED)
        else:
            self.daemons["site"] = fleet.daemons("site").start("--seed", self.address, *METERED)
        with fleet.hub.connect() as owner:
            owner.create_keyspace("docs", "manual")
        self.web = HttpClient(self.daemons[self.sender])
        self.restart(self.sender, *self.web.options)
        self.restart(receiver, prefix=patched(STALLS.format(flag=str(self.flag))))
        await_in_sync(self.daemons["site"])
        for root in self.roots.values():
            root.mkdir()
        self.bridges = {name: fleet.start(name, "files", it, "-k", "docs") for name, it in self.roots.items()}

    def restart(self, name: str, *options: str, prefix: tuple[str, ...] = ()) -> None:
        (daemon := self.daemons[name]).kill()
        if name == "hub":
            daemon.start(*options, listen=self.address, prefix=prefix)
        elif self.kind == "leaf":
            start_leaf(daemon, *METERED, *options, prefix=prefix)
        else:
            daemon.start("--seed", self.address, *METERED, *options, prefix=prefix)

    def write(self, data: bytes) -> None:
        (staged := self.flag.with_name("staged")).write_bytes(data)
        staged.replace(self.roots[self.sender] / "log")

    def cost(self, data: bytes) -> int:
        """Write the file, and return the bytes of chunks that are sent until it has arrived."""
        before = traffic(self.web)
        self.write(data)
        self.await_file(data)
        return traffic(self.web) - before

    def await_file(self, data: bytes) -> None:
        self.fleet.wait_for(lambda: files_in(self.roots[self.receiver]) == {"log": data})


def with_edits(data: bytes, text: bytes) -> bytes:
    return text.join(data[at : at + 400_000] for at in range(0, len(data), 400_000))


def test_only_what_has_changed_travels(fleet: Fleet, tmp_path: Path, kind: str, receiver: str) -> None:
    """Neither a shift by several chunks, nor killing all daemons and bridges midway, sends the rest again."""
    pair, data = Pair(fleet, tmp_path, kind, receiver), log_lines(1, 12_000_000)
    whole, costs = pair.cost(data), {}

    costs["cut"] = pair.cost(data := with_edits(data[2_000_000:], b"cut") + log_lines(2, 50_000))
    inserted = log_lines(3, 2_000_000)
    data = with_edits(data[:1_000_000] + inserted + data[1_000_000:], b"inserted")
    costs["insertion"] = pair.cost(data) - whole // 6

    before = traffic(pair.web)
    pair.flag.touch()
    pair.write(data := with_edits(data, b"killed"))
    wait_until(pair.flag.read_text)
    costs["kill"] = traffic(pair.web) - before
    for bridge in pair.bridges.values():
        bridge.kill()
    pair.daemons[receiver].kill()
    pair.restart(pair.sender, *pair.web.options)
    pair.restart(receiver)
    for bridge in pair.bridges.values():
        bridge.start()
    pair.await_file(data)
    costs["kill"] += traffic(pair.web)

    assert max(costs.values()) < whole / 8, costs
