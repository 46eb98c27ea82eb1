"""Isolates nodes one by one, writes to them while tombstones are purged, and reconnects them in random order.

Meanwhile nodes join on any side, restart, or come back with an older or an empty disk. Depending on the seed,
clocks differ. No key is set once the nodes start to reconnect, so a wrong winner stays visible. The checks are in
key_history.py.

`python -m tests.sim.cluster.rejoin_runs --seeds 1000` runs many seeds.
"""

import argparse
import gc
import multiprocessing
import sys
from collections import Counter
from itertools import count
from random import Random

from peernode.protocol.inputs import Increment, WriteKeys

from .checks import Violation, require
from .fakes import Disk
from .hosts import Host
from .key_history import KeyHistory, Operation
from .scripted import LONG_MS, ScriptedCluster
from .tombstone_runs import GC_AGE_S, ignore

KEYS = [b"k%d" % it for it in range(24)]
COUNTERS = [b"n%d" % it for it in range(8)]
COUNT_BITS = 40
"""The number of low bits of a counter that record increments, one bit each. The high bits identify the last set."""
SHORT_MS = (500, 3000, 8000)
NODES_MAX = 6
SKEW_MS = 100


class RejoinSwarm(ScriptedCluster):
    """One simulation in which nodes are isolated and then reconnect in random order.

    A quarter of the seeds have no joins, restarts or restores during the partition, and a third have clock skew.
    """

    def __init__(self, seed: int) -> None:
        self._skew_ms = SKEW_MS if seed % 3 == 2 else 0
        super().__init__(3 + seed % 2, tombstones_kept=seed // 2 % 2 * 8, skew_ms=self._skew_ms)
        self._rng, self._has_changes = Random(seed), seed // 4 % 4 > 0
        self._history = KeyHistory(lambda: self.now, slack_s=2 * self._skew_ms / 1000)
        self._numbers, self._bits = count(1), dict.fromkeys(COUNTERS, 0)
        self._backups: dict[Host, tuple[float, Disk]] = {}

    def play(self) -> None:
        rng = self._rng
        centre, *others = rng.sample(self.nodes, len(self.nodes))
        self._back_up()
        self._issue_requests(30)
        self.advance(1)
        self.isolate(centre)
        for host in others:
            self._issue_requests(20)
            self._change_a_machine()
            self.isolate(host)
            self.keep_tombstones(host, keeps=rng.random() < 0.6)
        self._issue_requests(50)
        for host in self.nodes:
            for number in range(self.plan.tombstones_kept + 1):
                self.put(host, b"passing/%d" % number, ttl_ms=50)
        self.advance(GC_AGE_S + 2)
        for _ in range(2):
            self._change_a_machine()
            self._issue_requests(15, may_set=False)
        self._reconnect(centre)
        self._check_all_keys()

    def _reconnect(self, centre: Host) -> None:
        rng, reconnected = self._rng, [centre]
        for host in rng.sample([it for it in self.nodes if it is not centre], len(self.nodes) - 1):
            if rng.random() < 0.4:
                self.crash(host)
                self.boot(host)
            for other in rng.sample(reconnected, rng.randint(1, len(reconnected))):
                self.link(host, other)
            self._await_link(host, reconnected)
            self.advance(rng.choice((0.05, 1.0, 2 * GC_AGE_S)))
            reconnected.append(host)
            for key in rng.sample(KEYS, 6):
                self._touch(rng.choice(reconnected), key)
        self.heal()
        replicas = [host.node.components.replica for host in self.nodes]
        self.until(
            lambda: (
                not any(a.versions.is_behind_horizon(b.versions.vector) for a in replicas for b in replicas)
            ),
            30,
            "behind",
        )
        self.advance(GC_AGE_S)

    def _await_link(self, host: Host, others: list[Host]) -> None:
        """Wait up to eight seconds for a link from `host` to one of `others`.

        A timeout is not an error: nodes that joined on different sides of a partition may not know each other yet.
        """
        until_s, names = self.now + 8, {it.name for it in others}
        while self.now < until_s and not any(it.other(host.name)[0] in names for it in host.pipes.values()):
            self.advance(0.05)

    def _check_all_keys(self) -> None:
        for key in (*KEYS, *COUNTERS):
            shown = self.visible_values(key)
            require(len(shown) == 1, f"S5: {key} is {shown}")
            self._history.check(key, *_split(key, shown.pop()))
        self.stats["manifests"] += sum(host.node.components.sync_sender.manifests_sent for host in self.nodes)

    # Machines

    def _back_up(self) -> None:
        for host in self.nodes:
            if host not in self._backups or self._rng.random() < 0.3:
                self._backups[host] = (self.now, host.disk.copy())

    def _change_a_machine(self) -> None:
        if not self._has_changes:
            return
        rng = self._rng
        host, draw = rng.choice(self.nodes), rng.random()
        if draw < 0.45 and len(self.nodes) < NODES_MAX:
            self.stats["joins"] += 1
            self.join(host, rng.randint(-self._skew_ms, self._skew_ms))
        elif draw < 0.6:
            self.crash(host)
            self._issue_requests(10)
            self.boot(host)
        else:
            since_s, disk = self._backups[host] if draw < 0.85 else (0.0, Disk())
            self.stats["restores"] += 1
            self._history.disk_lost(host.name, since_s)
            self.restore(host, disk)
        self.advance(4.0)
        self._back_up()

    # Clients

    def _issue_requests(self, times: int, *, may_set: bool = True) -> None:
        rng = self._rng
        for _ in range(times):
            host, draw = rng.choice([it for it in self.nodes if it.node is not None]), rng.random()
            key = rng.choice(COUNTERS if rng.random() < 0.3 else KEYS)
            if key in COUNTERS and draw < 0.55:
                self.handle(host, Increment(ignore, "default", key, 1 << self._bits[key]))
                self._bits[key] += 1
            elif key in KEYS and (draw < 0.3 or not may_set):
                self._touch(host, key)
            elif draw < 0.75 and may_set:
                self._set(host, key)
            elif self.value(host, key) is not None:
                self._submit(host, key, Operation("delete", host.name, self.now))
            self.advance(0.02)

    def _set(self, host: Host, key: bytes) -> None:
        if key in COUNTERS:
            operation = Operation("set", host.name, self.now, b"%d" % (next(self._numbers) << COUNT_BITS))
        else:
            operation = Operation("set", host.name, self.now, b"v%d" % next(self._numbers), self._ttl_s())
        self._submit(host, key, operation)

    def _touch(self, host: Host, key: bytes) -> None:
        self._submit(host, key, Operation("touch", host.name, self.now, ttl_s=self._ttl_s()))

    def _ttl_s(self) -> float:
        return (self._rng.choice(SHORT_MS) if self._rng.random() < 0.12 else LONG_MS) / 1000

    def _submit(self, host: Host, key: bytes, operation: Operation) -> None:
        """Read the key and send the request in the same instant."""
        seen, on_response = _split(key, self.value(host, key)), self._history.begin(key, operation)
        if key in COUNTERS:
            request = WriteKeys.single(on_response, "default", key, operation.value)
        else:
            request = operation.request(on_response, key)
        self.handle(host, request)
        if not host.node.components.startup_queue._waiting:
            operation.seen, operation.seen_counts = seen


def _split(key: bytes, shown: bytes | None) -> tuple[bytes | None, int]:
    """Split a key's value into the value that a client set and the bit mask of later increments."""
    if key not in COUNTERS or shown is None:
        return shown, 0
    require(int(shown) >= 0, f"E5: {key} is {shown}")
    start, counts = divmod(int(shown), 1 << COUNT_BITS)
    return b"%d" % (start << COUNT_BITS) if start else None, counts


def run_seed(seed: int) -> tuple[str, Counter[str]]:
    """Simulate one seed, and return its violation message (empty if it passed) and its statistics."""
    swarm = RejoinSwarm(seed)
    try:
        swarm.play()
    except Violation as violation:
        return f"seed {seed}: {str(violation).splitlines()[0]}", swarm.stats
    return "", swarm.stats


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.cluster.rejoin_runs", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=2, help="number of worker processes")
    options = parser.parse_args()
    seeds, totals = range(options.first_seed, options.first_seed + options.seeds), Counter[str]()
    with multiprocessing.get_context("spawn").Pool(options.jobs, gc.set_threshold, (50_000,)) as pool:
        for wrong, stats in pool.imap_unordered(run_seed, seeds):
            totals.update(stats + Counter(runs=1, wrong=int(bool(wrong))))
            if wrong:
                print(wrong, flush=True)
    stat_names = (
        "runs",
        "wrong",
        "joins",
        "restores",
        "crashes",
        "manifests",
        "resurrected",
        "ineffective renewals",
    )
    print(", ".join(f"{name} {totals[name]}" for name in stat_names))
    return int(totals["wrong"] > 0)


if __name__ == "__main__":
    sys.exit(main())
