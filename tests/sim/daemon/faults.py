"""Injects faults into simulated daemons: crashes, pauses, partitions, latency, clock jumps and disk faults."""

from collections import Counter
from random import Random

import trio

from .disks import DiskFaults, Fault
from .network import LATENCY_S
from .simulation import Host, Simulation

INTERVAL_S = (0.05, 1.0)
DOWNTIME_S = (0.05, 2.5)
PAUSE_S = (0.2, 3.0)
NETWORK_FAULT_S = (0.2, 3.0)
SLOW_LATENCY_S = (0.0, 0.15)
JUMPS_MS = (-600_000, -8_000, -900, 900, 8_000, 600_000)


class FaultInjector:
    """Starts faults at random intervals. They may overlap, but at most one host has a wrong clock at a time."""

    def __init__(self, simulation: Simulation, hosts: list[Host], random: Random) -> None:
        self._simulation, self._hosts, self._random = simulation, hosts, random
        self._disks = DiskFaults(hosts, random)
        self.counts: Counter[str] = Counter()
        self._is_stopped = False
        self._restarting: set[Host] = set()
        """The hosts whose daemon a fault is currently stopping and restarting."""

    async def run(self) -> None:
        kinds = [
            self._kill,
            self._kill,
            self._pause,
            self._cut_off,
            self._cut_one_way,
            self._slow,
            self._set_clock,
            *self._disks.faults,
        ]
        async with trio.open_nursery() as nursery:
            while not self._is_stopped:
                await trio.sleep(self._random.uniform(*INTERVAL_S))
                kind, host = self._random.choice(kinds), self._random.choice(self._hosts)
                if not self._is_stopped and self._can_inject(kind, host):
                    self.counts[kind.__name__.strip("_")] += 1
                    nursery.start_soon(self._inject, kind, host)

    def _can_inject(self, kind: Fault, host: Host) -> bool:
        is_available = host.is_up and host.is_ready and host not in self._restarting
        return is_available and (kind not in self._disks.faults or self._disks.can_inject(kind))

    async def _inject(self, kind: Fault, host: Host) -> None:
        if kind != self._kill and kind not in self._disks.faults:
            await kind(host)
            return
        self._restarting.add(host)
        await kind(host)
        self._restarting.remove(host)

    def end(self) -> None:
        """Stop injecting faults and heal the network. Other active faults end by themselves shortly."""
        self._is_stopped = True
        self._simulation.network.heal()

    async def _sleep_random(self, bounds_s: tuple[float, float]) -> None:
        await trio.sleep(self._random.uniform(*bounds_s))

    async def _kill(self, host: Host) -> None:
        await host.kill()
        await self._sleep_random(DOWNTIME_S)
        await host.start()

    async def _pause(self, host: Host) -> None:
        host.pause()
        await self._sleep_random(PAUSE_S)
        host.resume()

    async def _cut_off(self, host: Host) -> None:
        for other in self._hosts:
            if other is not host:
                self._simulation.network.cut(host.ip, other.ip)
        await self._sleep_random(NETWORK_FAULT_S)
        self._simulation.network.heal()

    async def _cut_one_way(self, host: Host) -> None:
        other = self._random.choice([other for other in self._hosts if other is not host])
        self._simulation.network.cut_one_way(host.ip, other.ip)
        await self._sleep_random(NETWORK_FAULT_S)
        self._simulation.network.heal()

    async def _slow(self, _: Host) -> None:
        self._simulation.network.latency_s = SLOW_LATENCY_S
        await self._sleep_random(NETWORK_FAULT_S)
        self._simulation.network.latency_s = LATENCY_S

    async def _set_clock(self, host: Host) -> None:
        if any(other.environment.has_clock_fault for other in self._hosts):
            return
        host.environment.has_clock_fault = True
        jump_ms = self._random.choice(JUMPS_MS)
        host.environment.skew_ms += jump_ms
        await self._sleep_random(PAUSE_S)
        host.environment.skew_ms -= jump_ms
        host.environment.has_clock_fault = False
