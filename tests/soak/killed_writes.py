"""Kills a daemon during mixed writes, and compares its store with the acknowledged writes and its digests.

    python -m tests.soak.killed_writes --writes 100000

The journal segments are small, so that SQLite applies many of them while commits continue.
"""

import argparse
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from peernode.client import Client, PeernodeError
from peernode.client.calls.requests import RpcRequest
from peernode.client.transport.channel import Channel
from peernode.store.check import check

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..e2e.harness.journal import KEEPS_JOURNAL
from ..e2e.harness.patched_daemon import patched
from ..waiting import wait_until

BATCH_WRITES = 100
TIMEOUT_S = 600
LOGS_RECOUNT = """
import os
from peernode.protocol.replica.digests import ZERO_TOTALS, StoreDigests
def scrub_step(self, *arguments, step=StoreDigests.scrub_step):
    self.hurry_scrub()
    if (difference := step(self, *arguments)) is not None:
        os.write(2, f"recount: {'equal' if difference == ZERO_TOTALS else difference}\\n".encode())
    return difference
StoreDigests.scrub_step = scrub_step
"""
"""A patch that logs how the stored digests and counts differ from those that the scrub computes from all rows."""


class MixedWrites:
    """Random puts, deletes, increments and additions to sets, with the values that they must leave."""

    def __init__(self, seed: int, keys: int) -> None:
        self._random, self._keys = Random(seed), keys
        self._values: dict[bytes, bytes] = {}
        self._sets: dict[bytes, set[bytes]] = {}

    def send_batch(self, client: Client) -> None:
        calls = [self._next_call(number) for number in self._random.sample(range(self._keys), BATCH_WRITES)]
        errors = [it for it in client.call_many(calls) if isinstance(it, PeernodeError)]
        assert not errors, errors

    def check(self, client: Client) -> None:
        assert {item.key: item.value for item in client.scan("value/")} == self._values
        for key, members in self._sets.items():
            stored = client.get(key).value
            assert all(member in stored for member in members), key

    def _next_call(self, number: int) -> tuple[str, dict[str, object]]:
        key, value = b"value/%d" % number, self._random.randbytes(self._random.randrange(200))
        match self._random.randrange(10):
            case 0 | 1:
                self._values.pop(key, None)
                return "kv.delete", {"key": key}
            case 2:
                key += b"/counter"
                self._values[key] = b"%d" % (int(self._values.get(key, 0)) + 1)
                return "kv.incr", {"key": key}
            case 3:
                key, member = b"set/%d" % (number % 20), b"<%d>" % number
                self._sets.setdefault(key, set()).add(member)
                return "kv.put_members", {"key": key, "type": "set", "members": [{"name": member}]}
            case 4:
                return "kv.put", {"key": b"expiring/%d" % number, "value": value, "ttl_ms": 1 + number % 3000}
            case _:
                self._values[key] = value
                return "kv.put", {"key": key, "value": value}


def kill_during_writes(daemon: Daemon) -> None:
    with Channel(daemon.directory / "sock") as channel:
        puts = (RpcRequest("kv.put", {"key": f"unanswered/{it}", "value": "v"}) for it in range(BATCH_WRITES))
        first, *_ = map(channel.send, puts)
        channel.wait_response(first)
        daemon.kill()


def run_kills(daemons: Daemons, writes: int, kills: int, seed: int) -> None:
    """Spread `kills` evenly over `writes`. Raises `AssertionError` if a write is lost or a digest is wrong."""
    small_segments = (
        f"from peernode import limits; limits.JOURNAL_SEGMENT_BYTES = {max(100_000, 20 * writes)}"
    )
    prefix = patched(KEEPS_JOURNAL + small_segments + LOGS_RECOUNT)
    daemon, load = daemons("a").start(prefix=prefix), MixedWrites(seed, max(BATCH_WRITES, writes // 5))
    for _ in range(kills):
        with daemon.connect(TIMEOUT_S) as client:
            for _ in range(writes // kills // BATCH_WRITES):
                load.send_batch(client)
        kill_during_writes(daemon)
        daemon.log.write_text("")
        with daemon.start(prefix=prefix).connect(TIMEOUT_S) as client:
            load.check(client)
        wait_until(lambda: "recount: " in daemon.log.read_text(), TIMEOUT_S, "the recount")
        log = daemon.log.read_text()
        assert "recount: equal" in log and "store.loss" not in log and "damaged" not in log, log
    assert daemon.terminate() == 0
    assert check(daemon.directory / "store.sqlite") == 0


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.killed_writes", description=__doc__)
    parser.add_argument("--writes", type=int, default=100_000)
    parser.add_argument("--kills", type=int, default=4)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        run_kills(daemons, options.writes, options.kills, options.seed)
    print(f"{options.writes} writes, {options.kills} kills: nothing is lost, and the digests equal a recount")


if __name__ == "__main__":
    main()
