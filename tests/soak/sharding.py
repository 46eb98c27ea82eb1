"""Grows a cluster with a sharded keyspace from 4 to 7 members and shrinks it to 5, under writes and faults.

    python -m tests.soak.sharding --seed 1

Members are killed and partitioned while replicas move. In the end, no acknowledged write may be lost, no deleted key
may have returned, and each shard must be on exactly the disks of its assigned members. The seed selects the members
and the operations, but timing differs between runs. A failed run keeps its data directories and logs.
"""

import argparse
import shutil
import sqlite3
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random

from peernode.client import Client, PeernodeError
from peernode.responses import KeyspacePlacement

from ..e2e.harness.daemons import Daemon, Daemons, cut, daemons_in
from ..waiting import wait_until

KEYSPACE, SHARDS, REPLICAS = "big", 16, 3
WRITERS, INITIAL_KEYS = 6, 500
PARTITION_S = 10.0
SETTLE_S = 180.0

AllowedValues = dict[bytes, set[bytes | None]]
"""The values that each key may have in the end. None stands for a key that does not exist."""


class Writer:
    """Creates, overwrites and deletes its own keys through random members.

    A change is conditional on the key's last version, so it wins against that version whatever the clocks say. After
    an error, either outcome is allowed, and the key is not used again.
    """

    def __init__(self, number: int, seed: int) -> None:
        self._number, self._rng = number, Random(f"{seed} {number}")
        self._versions: list[tuple[bytes, str]] = []
        self.allowed: AllowedValues = {}
        self.outcomes: Counter[str] = Counter()

    def run(self, members: list[Daemon], stopped: threading.Event) -> None:
        while not stopped.wait(0.01):
            try:
                with self._rng.choice(list(members)).connect(5.0) as client:
                    for _ in range(10):
                        self._change_one_key(client)
                        stopped.wait(0.01)
            except PeernodeError as error:
                self.outcomes[error.code] += 1

    def load(self, client: Client) -> None:
        """Write the keys that exist before the first move."""
        prefix = b"%d/initial/" % self._number
        values = {b"%s%d" % (prefix, it): self._rng.randbytes(200) for it in range(INITIAL_KEYS)}
        client.put_many(values, keyspace=KEYSPACE)
        self.allowed |= {key: {value} for key, value in values.items()}
        self._versions += [(it.key, it.version) for it in client.scan(prefix, keyspace=KEYSPACE)]

    def _change_one_key(self, client: Client) -> None:
        key, version = b"%d/%d" % (self._number, len(self.allowed)), None
        if self._versions and self._rng.random() < 0.6:
            key, version = self._versions.pop(self._rng.randrange(len(self._versions)))
        value = None if version and self._rng.random() < 0.5 else self._rng.randbytes(200)
        self.allowed.setdefault(key, {None}).add(value)
        if value is None:
            client.delete(key, keyspace=KEYSPACE, if_version=version)
        else:
            self._versions.append((key, client.put(key, value, keyspace=KEYSPACE, if_version=version)))
        self.allowed[key] = {value}
        self.outcomes["deleted" if value is None else "written"] += 1


@contextmanager
def writing(writers: list[Writer], members: list[Daemon]) -> Iterator[None]:
    """Run each writer in a thread during a `with` block. `members` may change meanwhile."""
    stopped = threading.Event()
    with ThreadPoolExecutor(len(writers)) as pool:
        futures = [pool.submit(writer.run, members, stopped) for writer in writers]
        try:
            yield
        finally:
            stopped.set()
        for future in futures:
            future.result()


class Operator:
    """Changes the members of the cluster, and injects faults while the replicas move."""

    def __init__(self, daemons: Daemons, seed: int) -> None:
        self._daemons, self._rng, self._began_s = daemons, Random(seed), time.monotonic()
        self.members = list(daemons.start("abcd", may_be_cut=True))

    def grow(self) -> None:
        """Add three members. During the moves, kill an old and a new one, and cut off another two."""
        old, new = self._rng.sample(self.members, 4), self._daemons.start("efg", may_be_cut=True)[4:]
        self.members += new
        with old[0].connect() as client:
            client.rebalance(KEYSPACE)
        wait_until(
            lambda: any(new[0].name in it["ready"] for it in placement_at(new[0])["map"]), what="a copy"
        )
        self._disrupt(killed=[old[1], new[0]], cut_off=[old[2], new[1]])
        self._await_placement()

    def shrink(self) -> None:
        """Let two members leave. During the moves, kill one and cut off the other, each with one that stays."""
        first, second, *staying = self._rng.sample(self.members, 7)
        request_leave(first)
        request_leave(second)
        wait_until(lambda: placement_at(staying[0])["state"] == "moving", what="the first move")
        self._disrupt(killed=[first, staying[1]], cut_off=[second, staying[2]])
        request_leave(first)  # a restart cancels a leave
        for member in (first, second):
            assert member.wait(SETTLE_S) == 0, f"{member.name} failed while leaving"
            self.members.remove(member)
            self._report(f"{member.name} has left")
        self._await_placement()

    def _disrupt(self, killed: list[Daemon], cut_off: list[Daemon]) -> None:
        others = [it for it in self.members if it not in cut_off]
        moving = sum(it["ready"] != it["assigned"] for it in placement_at(killed[0])["map"])
        for member in killed:
            member.kill()
        for member in self.members:
            cut(member, *(others if member in cut_off else cut_off))
        self._report(f"killed {names(killed)} and cut off {names(cut_off)} while {moving} shards were moving")
        assert moving, "the moves ended before the faults began"
        for member in killed:
            member.start(listen=member.address)
        threading.Event().wait(PARTITION_S)
        for member in self.members:
            cut(member)
        self._report("healed")

    def _await_placement(self) -> None:
        def is_settled() -> bool:
            first = placement_at(self.members[0])
            holders = {name for shard in first["map"] for name in shard["ready"]}
            return (
                first["state"] == "ok"
                and holders == {it.name for it in self.members}
                and all(placement_at(it)["map"] == first["map"] for it in self.members)
            )

        wait_until(is_settled, SETTLE_S, "all moves to finish")
        self._report(f"{len(self.members)} members hold their assigned replicas")

    def _report(self, event: str) -> None:
        print(f"{time.monotonic() - self._began_s:5.1f} s  {event}", flush=True)


def names(members: list[Daemon]) -> str:
    return ",".join(member.name for member in members)


def request_leave(member: Daemon) -> None:
    with member.connect() as client:
        client.call("cluster.leave")


def placement_at(member: Daemon) -> KeyspacePlacement:
    with member.connect() as client:
        return wait_until(lambda: client.keyspace(KEYSPACE)["placement"], what="the keyspace")


def wrong_values(members: list[Daemon], allowed: AllowedValues) -> list[str]:
    """Describe the keys with wrong values. Members read their own replicas, so this examines every replica."""
    violations, copies = [], []
    for member in members:
        with member.connect() as client:
            values = {item.key: item.value for item in client.scan(keyspace=KEYSPACE)}
        copies.append(values)
        for key in sorted(allowed.keys() | values.keys()):
            if values.get(key) not in (expected := allowed.get(key, {None})):
                problem = "should not exist" if expected == {None} else "has lost an acknowledged write"
                violations.append(f"{member.name}: {key!r} {problem}")
    return violations + ["the members disagree"] * any(values != copies[0] for values in copies)


def wrong_disks(daemons: Daemons, placement: KeyspacePlacement) -> list[str]:
    """Describe the stopped daemons whose databases have rows of other shards than those assigned to them."""
    query = "SELECT DISTINCT coalesce(shard, -1) FROM shard_entry LEFT JOIN replica ON replica = number"
    violations = []
    for daemon in daemons.all:
        with closing(sqlite3.connect(daemon.directory / "store.sqlite")) as database:
            stored = sorted(shard for (shard,) in database.execute(query))
        if stored != (assigned := [it["shard"] for it in placement["map"] if daemon.name in it["assigned"]]):
            violations.append(f"{daemon.name} stores the shards {stored} instead of {assigned}")
    return violations + [
        f"wrong number of replicas: {it}" for it in placement["map"] if len(it["assigned"]) != REPLICAS
    ]


def run(daemons: Daemons, seed: int) -> list[str]:
    """Run the scenario, and return the violations."""
    operator, writers = Operator(daemons, seed), [Writer(number, seed) for number in range(WRITERS)]
    members = operator.members
    with members[0].connect() as client:
        client.create_keyspace(KEYSPACE, shards=SHARDS, replicas=REPLICAS)
        wait_until(lambda: all(placement_at(it)["state"] == "ok" for it in members), what="the replicas")
        for writer in writers:
            writer.load(client)
    with writing(writers, members):
        operator.grow()
        operator.shrink()
    outcomes = sum((writer.outcomes for writer in writers), Counter[str]())
    print(", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common()))
    assert outcomes["written"] > 0 < outcomes["deleted"], "the writers made no progress"
    allowed = {key: values for writer in writers for key, values in writer.allowed.items()}
    with suppress(AssertionError):  # the violations are reported below
        wait_until(lambda: not wrong_values(members, allowed))
    violations, placement = wrong_values(members, allowed), placement_at(members[0])
    for member in members:
        member.terminate()
    return violations + wrong_disks(daemons, placement)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.sharding", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    home = Path(tempfile.mkdtemp(prefix="sharding-"))
    print(f"data directories and logs: {home}", flush=True)
    with daemons_in(home) as daemons:
        violations = run(daemons, options.seed)
    if violations:
        print(*violations[:20], f"{len(violations)} violations", sep="\n")
        return 1
    shutil.rmtree(home)
    print("no write was lost, no deleted key returned, and each shard has exactly its replicas")
    return 0


if __name__ == "__main__":
    sys.exit(main())
