"""Races for a few keys on all members, under faults and changes of members that a seed determines."""

from collections import Counter
from random import Random

import trio

from ..daemon.faults import FaultInjector
from ..slow_disks import DISKS
from .cluster import play
from .shapes import SHAPES

RUN_S = 20.0
REQUEST_GAP_S = 0.06
KEY_LIFE_S = 2.0


class ConditionFaults(FaultInjector):
    """Planned stops, and the daemon simulator's faults that lose no disk. Outages are long enough for failover."""

    async def run(self):
        kinds = [
            self._kill,
            self._stop,
            self._pause,
            self._cut_off,
            self._cut_one_way,
            self._slow,
            self._set_clock,
        ]
        async with trio.open_nursery() as nursery:
            while not self._is_stopped:
                await trio.sleep(self._random.uniform(0.1, 3.0))
                kind, host = self._random.choice(kinds), self._random.choice(self._hosts)
                if (
                    not self._is_stopped
                    and len(self._hosts) > 1
                    and is_running(host)
                    and host not in self._restarting
                ):
                    self._restarting.add(host)
                    nursery.start_soon(self._inject_alone, kind, host)

    async def _inject_alone(self, kind, host):
        await kind(host)
        self._restarting.remove(host)

    async def _sleep_random(self, bounds_s):
        await trio.sleep(self._random.uniform(0.05, 4.0))

    async def _stop(self, host):
        await host.stop()
        await self._sleep_random(None)
        await host.start()


def is_running(host):
    return host.is_up and host.is_ready and not host._paused


async def request(cluster, random, host, answers):
    key = f"k{int(trio.current_time() / KEY_LIFE_S) - random.randrange(2)}"
    kind = random.random()
    if kind < 0.15:
        await cluster.next_number(host)
    elif kind < 0.2:
        await cluster.session(host)
    elif kind < 0.25:
        await cluster.overwrite(host, (kind - 0.2) / 5)
    elif kind < 0.35:
        await cluster.increment(host, is_decided=kind < 0.3)
    elif kind < 0.6:
        shape = random.choice(list(SHAPES))
        if (seen := await cluster.watch(host, shape, key)) and is_running(host):
            answers[await cluster.exchange(host, shape, key, seen)] += 1
    else:
        seen = await cluster.read(host, key)
        if is_running(host):
            answers[await cluster.swap(host, key, seen, deletes=seen[1] is not None and kind > 0.9)] += 1


async def run_clients(cluster, random, answers):
    """Start requests at a steady rate, so that a member that stalls them gets further ones."""
    async with trio.open_nursery() as nursery:
        while cluster.is_busy:
            await trio.sleep(random.expovariate(1 / REQUEST_GAP_S))
            if is_running(host := random.choice(cluster.hosts)) and not host.is_witness:
                nursery.start_soon(request, cluster, random, host, answers)


async def under_faults(cluster, random, seconds):
    faults = ConditionFaults(cluster.simulation, cluster.hosts, random)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(faults.run)
        await trio.sleep(seconds)
        faults.end()
    cluster.network.heal()


async def grow_and_shrink(cluster, random):
    """Go from one member to five and back. Faults alternate with the changes, which need a working network."""
    for size in (2, 3, 4, 5, 4, 3, 2, 1):
        if size > len(cluster.hosts):
            await cluster.join(random.choice(cluster.hosts))
        else:
            await cluster.depart(random.choice((await cluster.settle())[:2]))
        await under_faults(cluster, random, RUN_S / 8)
        await cluster.settle()


def run(seed):
    """Play a seed, and return how many requests won (True), lost (False) or had no answer (None)."""
    random, answers = Random(f"conditions/{seed}"), Counter()
    layout = ("three", "changes", "pair", "five", "witness")[seed % 5]

    async def scenario(cluster):
        disks = random.choice(DISKS)
        for _ in range({"changes": 1, "three": 3, "five": 5}.get(layout, 2)):
            await cluster.join(sync_s=random.choice(disks))
        if layout == "witness":
            await cluster.join(is_witness=True)
        cluster.is_busy = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_clients, cluster, Random(random.random()), answers)
            await (
                grow_and_shrink(cluster, random)
                if layout == "changes"
                else under_faults(cluster, random, RUN_S)
            )
            cluster.is_busy = False

    play(seed, scenario)
    return answers
