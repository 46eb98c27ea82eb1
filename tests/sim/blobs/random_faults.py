"""Writes blobs that share chunks while daemons crash, links are cut, and file operations take random times.

Run many seeds with `python -m tests.sim.blobs.random_faults FIRST LAST`.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import trio

from peernode.features.blobs.types import BlobError
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry

from ..daemon.simulation import Host, SimEnvironment, Simulation, simulate
from .cluster import BlobCluster, ref_of, short_delays

KEYS = (b"x", b"y")
CONTENTS = {ref_of(it).packed: it for it in ((b"%d" % n, b"%d" % (n + 1)) for n in range(8))}


class Run:
    def __init__(self, simulation: Simulation) -> None:
        self._cluster, self._random, self._hosts = (
            BlobCluster(simulation),
            simulation.random,
            simulation.hosts,
        )
        self._newest: dict[bytes, Entry] = {}
        self._clients: dict[Host, trio.CancelScope] = {}

    async def run(self, policy: str, faults: int) -> None:
        cluster = self._cluster
        await cluster.start("abc", policy)
        with patch.object(SimEnvironment, "run_blocking", self._run_slowly):
            async with trio.open_nursery() as nursery:
                for host in self._hosts:
                    self._attach(host, nursery)
                for _ in range(faults):
                    await trio.sleep(self._random.expovariate(0.4))
                    await self._inject_fault(nursery)
                cluster.network.heal()
                self._clients.clear()
        await trio.sleep(10)
        for key, entry in list(self._newest.items()):
            if entry.value:
                await cluster.until_held(*self._hosts, pieces=CONTENTS[entry.value])
                await cluster.delete(self._hosts[0], key)
        await cluster.until_empty()

    async def _run_slowly(self, work: Callable[[], None]) -> None:
        """Perform a file operation at a random moment, and check that every newest value still has two copies."""
        await trio.sleep(self._random.expovariate(50))
        work()
        for entry in self._newest.values():
            if entry.value:
                copies = sum(self._cluster.holds(host, CONTENTS[entry.value]) for host in self._hosts)
                assert copies >= 2, f"{entry} has {copies} copies\n{self._cluster.simulation.logs()}"
        await trio.sleep(self._random.expovariate(50))

    async def _inject_fault(self, nursery: trio.Nursery) -> None:
        host, other = self._random.sample(self._hosts, 2)
        match self._random.choice(("kill", "cut", "heal")):
            case "kill":
                self._clients[host].cancel()
                await host.kill()
                await host.start()
                self._attach(host, nursery)
            case "cut":
                self._cluster.network.cut(host.ip, other.ip)
            case _:
                self._cluster.network.heal()

    def _attach(self, host: Host, nursery: trio.Nursery) -> None:
        host.runtime.disk.on_durable.append(self._on_durable)
        self._clients[host] = trio.CancelScope()
        nursery.start_soon(self._write, host, self._clients[host])

    def _on_durable(self, stages: tuple[Stage, ...]) -> None:
        for row in (row for stage in stages for row in stage.rows):
            if isinstance(row, Entry) and row.keyspace == self._cluster.keyspace:
                self._newest[row.key] = max(row, self._newest.get(row.key, row), key=lambda it: it.version)

    async def _write(self, host: Host, scope: trio.CancelScope) -> None:
        with scope:
            while self._clients:
                key, pieces = self._random.choice(KEYS), self._random.choice([None, *CONTENTS.values()])
                with suppress(BlobError):
                    await (
                        self._cluster.write(host, pieces, 1, key)
                        if pieces
                        else self._cluster.delete(host, key)
                    )
                await trio.sleep(self._random.uniform(0, 4))


def run_seed(seed: int, directory: Path, faults: int = 10) -> None:
    with short_delays():
        simulate(
            seed, directory, lambda simulation: Run(simulation).run(("lww", "coordinated")[seed % 2], faults)
        )


if __name__ == "__main__":
    for number in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        print("seed", number, flush=True)
        with TemporaryDirectory() as name:
            run_seed(number, Path(name))
