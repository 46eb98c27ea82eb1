"""Measures how the databases of real daemons grow during an hour of use.

    python -m tests.soak.store_growth sessions|away|limits|old

- `sessions`: users log in through the Redis ports of two nodes, refresh their sessions, and log out or let them
  expire.
- `away`: like `sessions`, but one node is down for the middle half of the run.
- `limits`: INCR and EXPIRE on new keys, as in a rate limiter.
- `old`: upgrades a database in which an earlier release left millions of tombstones, under continuous reads.
"""

import argparse
import os
import sqlite3
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from statistics import median, quantiles

from peernode.protocol.limits import TOMBSTONE_AGE_S, TOMBSTONES_KEPT

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..e2e.harness.old_releases import code_of
from ..e2e.harness.patched_daemon import patched
from ..e2e.redis.resp import Request, RespClient
from ..e2e.redis.servers import free_port
from ..release import SCHEMA_4
from ..waiting import wait_until

PER_S = 100
STEPS_PER_S = 10
SESSION = b"x" * 200
MB = 1_000_000


def tombstone_gc_prefix(kept: int, age_s: float, patch: str = "") -> tuple[str, ...]:
    """Return a daemon prefix that overrides the number and the age of retained tombstones, and runs `patch`."""
    if (kept, age_s, patch) == (TOMBSTONES_KEPT, TOMBSTONE_AGE_S, ""):
        return ()
    return patched(
        "from functools import partial\nfrom peernode.daemon import serve\n"
        f"serve.Config = partial(serve.Config, tombstones_kept={kept}, tombstone_age_s={age_s})\n{patch}"
    )


class SessionLoad:
    """A web session workload: `PER_S` logins per second, twice as many TTL refreshes, half as many logouts."""

    def __init__(self, ttl_s: int) -> None:
        self.ttl_s, self._random, self._numbers = ttl_s, Random(1), count()
        self._logged_in: deque[bytes] = deque(maxlen=PER_S * ttl_s // 2)
        self._logged_out: deque[bytes] = deque(maxlen=2000)
        """A sample of the sessions that were logged out during the whole run."""

    def requests(self) -> list[Request]:
        key = b"session:" + self._random.randbytes(16).hex().encode()
        batch: list[Request] = [("SET", key, SESSION, "EX", self.ttl_s)]
        self._logged_in.append(key)
        batch += [("EXPIRE", self._random.choice(self._logged_in), self.ttl_s) for _ in range(2)]
        if (number := next(self._numbers)) % 2:
            index = self._random.randrange(len(self._logged_in))
            batch.append(("DEL", self._logged_in[index]))
            self._logged_out += [self._logged_in[index]] if number % 200 == 1 else []
            del self._logged_in[index]
        return batch

    def check(self, redis: RespClient) -> None:
        latest = list(self._logged_in)[-PER_S:]
        assert set(redis.ask(*(("EXISTS", key) for key in latest))) == {b":1\r\n"}, "a session was lost"
        assert set(redis.ask(*(("EXISTS", key) for key in self._logged_out))) == {b":0\r\n"}, (
            "an ended session has reappeared"
        )


class RateLimitLoad:
    """A rate limiter workload: `PER_S` new expiring counters per second, each incremented three times."""

    def __init__(self, ttl_s: int) -> None:
        self.ttl_s, self._random = ttl_s, Random(1)
        self._latest: deque[bytes] = deque(maxlen=PER_S)

    def requests(self) -> list[Request]:
        key = b"limit:" + self._random.randbytes(13).hex().encode()
        self._latest.append(key)
        return [("INCR", key), ("EXPIRE", key, self.ttl_s), ("INCR", key), ("INCR", key)]

    def check(self, redis: RespClient) -> None:
        assert set(redis.ask(*(("GET", key) for key in self._latest))) == {b"$1\r\n3\r\n"}, "a count is wrong"


class RedisPair:
    """Two nodes with Redis ports."""

    def __init__(self, daemons: Daemons, prefix: tuple[str, ...], name: str = "used") -> None:
        self._daemons, self._prefix = daemons, prefix
        self.redis: dict[Daemon, RespClient] = {}
        self.one = self.start(daemons(f"{name}-1", name))
        self.other = self.start(daemons(f"{name}-2", name), "--seed", self.one.address)

    def start(self, daemon: Daemon, *options: str) -> Daemon:
        port = free_port()
        daemon.launch("--redis", f"127.0.0.1:{port}", *options, prefix=self._prefix)
        wait_until(lambda: daemon.out.read_text().endswith("\n"), 120, f"{daemon.name} to be ready")
        self.redis[daemon.await_ready()] = RespClient(port, 60)
        return daemon

    def switch_off(self, daemon: Daemon) -> None:
        self.redis.pop(daemon).close()
        daemon.kill()

    def join_s(self, third: Daemon) -> float:
        """Join a new node, measure the seconds until it has replicated all data, and stop it again."""
        took_s = timed(lambda: (self.start(third, "--seed", self.one.address), self.await_convergence()))
        print(f"a third one has joined after {took_s:.1f} s, and {cpu_s_of(third):.1f} s of CPU", flush=True)
        self.redis.pop(third).close()
        third.terminate()
        return took_s

    def await_convergence(self) -> None:
        """Wait until all running nodes have the same digest."""
        wait_until(lambda: len({status(it)["digest"] for it in self.redis}) == 1, 300, "equal digests")

    def rates_against(self, idle: RedisPair) -> tuple[float, float]:
        """Return this cluster's SET and GET throughput as ratios to that of the unused cluster `idle`.

        Requests are pipelined 100 at a time. The clusters are measured alternately, so machine noise affects both.
        """
        keys = [b"rate:%d" % number for number in range(100)]

        def ratio(requests: list[Request]) -> float:
            def took_s(site: RedisPair) -> float:
                return timed(lambda: site.redis[site.one].ask(*requests))

            return median(took_s(idle) / took_s(self) for _ in range(20))

        return ratio([("SET", key, SESSION) for key in keys]), ratio([("GET", key) for key in keys])

    def close(self) -> None:
        for redis in self.redis.values():
            redis.close()


def run_load(
    daemons: Daemons,
    kind: str,
    seconds: float,
    kept: int,
    age_s: float,
    ttl_s: int = 0,
    joins: int = 1,
    tombstones_max: int | None = None,
) -> dict[str, float]:
    """Run a workload on two nodes, and return measurements of their growth.

    These include the largest database size in bytes, the highest final tombstone count, the median duration of
    `joins` joins, and the relative throughput in the first and the last minute. With `tombstones_max`, tombstones
    are counted once no node has more than that.
    """
    load = RateLimitLoad(ttl_s or 60) if kind == "limits" else SessionLoad(ttl_s or 300)
    with (
        closing(RedisPair(daemons, tombstone_gc_prefix(kept, age_s))) as site,
        closing(RedisPair(daemons, (), "idle")) as idle,
    ):
        began_s, largest, cpu_s = time.monotonic(), 0, cpu_s_of(site.one)
        steps = int(seconds * STEPS_PER_S)
        minute = max(2 * STEPS_PER_S, steps // 60)
        rates: dict[str, list[tuple[float, float]]] = {"first": [], "last": []}
        for step in range(steps):
            sleep_until(began_s + step / STEPS_PER_S)
            if kind == "away" and step == steps // 4:
                site.switch_off(site.other)
            elif kind == "away" and step == 3 * steps // 4:
                took_s = timed(lambda: (site.start(site.other), site.await_convergence()))
                print(f"the other one is back, and holds the same after {took_s:.1f} s", flush=True)
            redis = list(site.redis.values())[step % len(site.redis)]
            answers = redis.ask(*(it for _ in range(PER_S // STEPS_PER_S) for it in load.requests()))
            assert not [it for it in answers if it.startswith(b"-")], answers
            if (step + 1) % (2 * STEPS_PER_S) == 0 and not minute <= step < steps - minute:
                rates["first" if step < minute else "last"].append(site.rates_against(idle))
            if (step + 1) % minute == 0:
                results = [status(daemon) for daemon in site.redis]
                largest = max(largest, *(it["disk_bytes"] for it in results))
                held = ", ".join(
                    f"{it['disk_bytes'] / MB:.0f} MB {it['markers']} tombstones" for it in results
                )
                cpu_s, before_s = cpu_s_of(site.one), cpu_s
                print(f"{step / STEPS_PER_S:5.0f} s: {held}; CPU {cpu_s - before_s:.1f} s", flush=True)

        def most_tombstones() -> int:
            return max(status(daemon)["markers"] or 0 for daemon in site.redis)

        if tombstones_max is not None:
            wait_until(lambda: most_tombstones() <= tombstones_max, what="the tombstones to be purged")
        tombstones = most_tombstones()
        load.ttl_s = 3600  # the last keys must outlive the check
        site.redis[site.one].ask(*(it for _ in range(2 * PER_S) for it in load.requests()))
        for redis in site.redis.values():
            site.await_convergence()
            load.check(redis)
        join_s = median(site.join_s(daemons(f"third-{it}", site.one.cluster)) for it in range(joins))
        results = {"largest": largest, "markers": tombstones, "join_s": join_s}
        for when, samples in rates.items():
            results[f"set_{when}"], results[f"get_{when}"] = map(median, zip(*samples, strict=True))
        results["rolls"] = sum(status(daemon)["rolls"] for daemon in site.redis)
        return results


def upgrade_old_store(daemons: Daemons, tombstones: int, kept: int, age_s: float) -> dict[str, float]:
    """Upgrade a released database that is full of tombstones, and measure their garbage collection.

    Return the durations, the database sizes, and the `get` latency during collection. As a baseline, latency is
    also measured on a released daemon, which purges nothing.
    """
    daemon, released = daemons("old"), daemons("released", "idle")
    for it in (daemon, released):
        it.start(prefix=("env", f"PYTHONPATH={code_of(SCHEMA_4, daemons.home)}"))
        with it.connect(60) as node:
            node.put_many((b"live:%d" % number, SESSION) for number in range(1000))
    with daemon.connect(60) as node:
        keys = (b"session:" + Random(number).randbytes(16).hex().encode() for number in range(tombstones))
        node.put_many(((key, b"v") for key in keys), ttl=1)
    wait_until(lambda: not holds_expired(daemon), 1800, "the values to be erased")
    results = {"bytes_before": status(daemon)["disk_bytes"]}
    daemon.terminate()
    began_s, meanwhile = time.monotonic(), []
    daemon.launch(prefix=tombstone_gc_prefix(kept, age_s))
    wait_until(lambda: daemon.out.read_text().endswith("\n"), 600, "the upgrade")
    results["upgrade_s"] = time.monotonic() - began_s
    while (left := status(daemon)["markers"]) is None or left > kept:
        meanwhile.append((*tail_latencies_ms(daemon), *tail_latencies_ms(released)))
        latencies = "p99 {:.2f}, p99.9 {:.2f} ms; released {:.2f}, {:.2f} ms".format(*meanwhile[-1])
        print(f"{time.monotonic() - began_s:5.0f} s: {left} tombstones, {latencies}", flush=True)
        sleep_until(time.monotonic() + age_s / 20)
    results |= {"gone_s": time.monotonic() - began_s, "markers": left}
    names = "p99_ms", "p999_ms", "released_p99_ms", "released_p999_ms"
    results |= zip(names, map(median, zip(*meanwhile, strict=True)), strict=True)
    daemon.terminate()
    results["shrunk_s"] = timed(daemon.start)
    return results | {"bytes_after": (daemon.directory / "store.sqlite").stat().st_size}


def holds_expired(daemon: Daemon) -> bool:
    """Return whether expired values remain in the database. The last one to expire is purged last."""
    with closing(sqlite3.connect(f"file:{daemon.directory / 'store.sqlite'}?mode=ro", uri=True)) as database:
        query = "SELECT value FROM entry WHERE expires > 0 ORDER BY expires DESC LIMIT 1"
        return database.execute(query).fetchone()[0] is not None


def tail_latencies_ms(daemon: Daemon) -> tuple[float, float]:
    """Return the p99 and p99.9 latency of `get` in milliseconds."""
    with daemon.connect(60) as node:
        took_s = [timed(lambda it=it: node.get(b"live:%d" % (it % 1000))) for it in range(5000)]
    cuts_s = quantiles(took_s, n=1000)
    return 1000 * cuts_s[-10], 1000 * cuts_s[-1]


def status(daemon: Daemon) -> dict:
    with daemon.connect(60) as node:
        return dict(node.status())


def cpu_s_of(daemon: Daemon) -> float:
    fields = Path(f"/proc/{daemon.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def sleep_until(due_s: float) -> None:
    """Wait until the monotonic clock reaches `due_s`, to pace requests and samples."""
    wait_until(lambda: time.monotonic() >= due_s, 3600)


def timed(do: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    do()
    return time.perf_counter() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.store_growth", description=__doc__)
    parser.add_argument("kind", choices=("sessions", "away", "limits", "old"))
    parser.add_argument("--seconds", type=float, default=3600)
    parser.add_argument("--tombstones", type=int, default=3_000_000, help="number of tombstones for `old`")
    parser.add_argument("--kept", type=int, default=TOMBSTONES_KEPT)
    parser.add_argument("--age-s", type=float, default=TOMBSTONE_AGE_S)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pn-") as home, daemons_in(Path(home)) as daemons:
        if options.kind == "old":
            results = upgrade_old_store(daemons, options.tombstones, options.kept, options.age_s)
        else:
            results = run_load(daemons, options.kind, options.seconds, options.kept, options.age_s, joins=3)
    print(", ".join(f"{name} {value:,.2f}" for name, value in results.items()))


if __name__ == "__main__":
    sys.exit(main())
