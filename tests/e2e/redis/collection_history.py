"""A history checker for random commands on Redis hashes, sets and sorted sets shared by three daemons.

    python -m tests.e2e.redis.collection_history [--commands 100000] [--seed 1]

In each round, one client per node sends commands while the nodes are connected or partitioned, and one node may be
killed and restarted. The nodes must then agree. Each collection member must have the value that the last command
gave it, or be unchanged if no command affected it. Of commands that overlap in time, any may be the last. A command
without a reply may or may not have happened. The checker sees only requests, replies and the host's clock, which
all three daemons share.
"""

import argparse
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from random import Random

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut, daemons_in
from ..harness.patched_daemon import patched
from .resp import RespClient, encode, split_array
from .servers import free_port

KEYS = [f"{kind}{number}" for kind in "HSZ" for number in range(20)]
"""The collection keys. The first letter gives the type: H for hash, S for set, Z for sorted set."""
NAMES = [f"m{number}" for number in range(12)]
COMMANDS_PER_CLIENT = 334
TTL_MS = 60
TICK_S = 0.002
"""The interval that guarantees two commands timestamps in different milliseconds."""
IN_FLIGHT = 5
"""The number of commands that are sent just before a kill and count as unacknowledged."""
FAULTS = ("none", "partition", "kill", "partition and kill")
DECIDED = ("pop", "replace")
"""The actions that depend on stored data, and so fail while the member that decides conditions is unreachable."""
WEIGHTS = {"add": 120, "remove": 35, "take": 20, "delete": 4, "replace": 4, "expire": 2, "persist": 2}

HOST_CLOCK = patched(
    "from peernode.protocol.clock import ClusterTime; ClusterTime._update_correction = lambda *_, **__: None"
)
"""Keeps a daemon on the host's clock. Uneven round trips can shift the cluster time by more than `TICK_S`."""

Members = dict[str, str | None]
"""Values or scores by name. None stands for an absent member."""
State = dict[str, Members]
ALL_ABSENT: Members = dict.fromkeys(NAMES)


@dataclass
class Step:
    """One client command, and its effect on the collection's members according to its reply."""

    key: str
    action: str
    requests: list[tuple]
    effect: Members = field(default_factory=dict)
    replies: list[bytes] | None = None
    earliest_s: float = 0.0
    latest_s: float = inf
    """The timestamps of the command's writes lie between `earliest_s` and `latest_s`."""


def strings(reply: bytes) -> list[str]:
    return [part.split(b"\r\n")[1].decode() for part in split_array(reply)]


def addition(kind: str, key: str, members: Members) -> tuple:
    if kind == "S":
        return ("SADD", key, *members)
    pairs = (pair if kind == "H" else pair[::-1] for pair in members.items())
    return ("HSET" if kind == "H" else "ZADD", key, *(word for pair in pairs for word in pair))


def draw(rng: Random, source: str) -> Step:
    """Generate a random command. `source` is a key that no other client uses."""
    key, name = rng.choice(KEYS), rng.choice(NAMES)
    kind, action = key[0], rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
    names = rng.sample(NAMES, rng.randint(1, 3))
    added: Members = {it: "" if kind == "S" else str(rng.randrange(10**9)) for it in names}
    if action == "add":
        return Step(key, action, [addition(kind, key, added)], added)
    if action == "remove":
        return Step(key, action, [("HDEL" if kind == "H" else f"{kind}REM", key, name)], {name: None})
    if action == "take" and kind == "H":
        return Step(key, "expire field", [("HPEXPIRE", key, TTL_MS, "FIELDS", 1, name)], {name: None})
    if action == "take":
        return Step(key, "pop", [("SPOP" if kind == "S" else "ZPOPMIN", key, 1)], ALL_ABSENT)
    if action == "replace":
        stores = {"S": [("SUNIONSTORE", key, source)], "Z": [("ZUNIONSTORE", key, 1, source)], "H": []}
        last = rng.choice([("RENAME", source, key), ("COPY", source, key, "REPLACE"), *stores[kind]])
        requests = [("MULTI",), ("DEL", source), addition(kind, source, added), last, ("EXEC",)]
        return Step(key, action, requests, ALL_ABSENT | added)
    if action == "persist":
        return Step(key, action, [rng.choice([("PERSIST", key), ("EXPIRE", key, 100_000)])])
    return Step(key, action, [("DEL", key) if action == "delete" else ("PEXPIRE", key, TTL_MS)], ALL_ABSENT)


def record(step: Step, replies: list[bytes]) -> None:
    """Store the replies to a step, and narrow its possible effect to the one that they confirm."""
    step.replies, reply = replies, replies[-1]
    if step.action in DECIDED and b"nothing was done" in reply:
        step.effect = {}
        return
    assert not any(it.startswith(b"-") or b"\r\n-" in it for it in replies), step
    if step.action == "pop":
        step.effect = dict.fromkeys(strings(reply)[:1])
    elif step.action not in ("add", "replace") and not reply.endswith(b":1\r\n"):
        step.effect = {}


def allowed(before: str | None, name: str, histories: list[list[Step]]) -> set[str | None]:
    """Return the values that a member may have after each client's steps on its key.

    An expiry also removes members that were added before its deadline. It can be cancelled by PERSIST or EXPIRE, and
    by another node that finds the collection empty and adds to it. The expiry of a field is a refresh of the value
    that its node has, so it does not remove a value that another node wrote and that had not arrived.
    """
    actions = {
        step.action for steps in histories for step in steps if step.effect or step.action == "persist"
    }
    expiry_holds = "persist" not in actions and sum(map(bool, histories)) == 1
    values: set[str | None] = {None} if "expire" in actions else set()
    candidates: list[Step] = []
    certain: list[Step] = []
    for steps in histories:
        last: list[Step] = []
        for step in steps:
            if name not in step.effect:
                continue
            if step.replies is not None and (step.action != "expire" or expiry_holds):
                last = []
                certain.append(step)
            last.append(step)
        candidates += last
    if not certain:
        values.add(before)
    changed_s = max((step.earliest_s for step in certain if step.action != "expire field"), default=0.0)
    return values | {step.effect[name] for step in candidates if step.latest_s >= changed_s}


def unexplained(before: State, histories: list[list[Step]], after: State) -> Iterator[str]:
    """Describe each member whose value no client's history explains."""
    for key in KEYS:
        on_key = [[step for step in steps if step.key == key] for steps in histories]
        for name in sorted({*NAMES, *after[key]}):
            value, values = after[key].get(name), allowed(before[key].get(name), name, on_key)
            if value not in values:
                fault = "lost" if value is None else "resurrected" if values == {None} else "stale"
                history = "".join(
                    f"\n  client {number}, {it.earliest_s:.3f} to {it.latest_s:.3f}: {it.requests} {it.replies}"
                    for number, steps in enumerate(on_key)
                    for it in steps
                )
                yield f"{fault}: {key} {name} is {value!r}, not in {values}; before: {before[key]}{history}"


class Cluster:
    """Three daemons that keep their addresses when they restart."""

    def __init__(self, daemons: Daemons, prefix: tuple[str, ...]) -> None:
        self._prefix = prefix
        self.nodes = [daemons(name) for name in "abc"]
        self.ports = [free_port() for _ in self.nodes]
        self._addresses = [f"127.0.0.1:{free_port()}" for _ in self.nodes]
        for number, node in enumerate(self.nodes):
            node.faults.write_text("{}")
            self.start(number)
        daemons.await_links()

    def start(self, number: int) -> None:
        seed = ("--seed", self._addresses[0]) if number else ()
        self.nodes[number].start(
            "--redis", str(self.ports[number]), *seed, listen=self._addresses[number], prefix=self._prefix
        )

    def ask_all(self, *requests: tuple) -> list[list[bytes]]:
        replies = []
        for port in self.ports:
            with RespClient(port) as redis:
                replies.append(redis.ask(*requests))
        return replies

    def run_client(self, number: int, steps: list[Step], killed_at: int | None) -> None:
        """Send one round's commands to a node, which is killed and restarted at the given step."""
        with RespClient(self.ports[number]) as redis:
            for step in steps[:killed_at]:
                self._run(redis, step)
            if killed_at is None:
                return
            unanswered = steps[killed_at : killed_at + IN_FLIGHT]
            redis.sock.sendall(b"".join(encode(it) for step in unanswered for it in step.requests))
            if killed_at % 2:
                redis.answer()
            self.nodes[number].kill()
        self.start(number)
        with RespClient(self.ports[number]) as redis:
            for step in steps[killed_at + IN_FLIGHT :]:
                self._run(redis, step)

    def _run(self, redis: RespClient, step: Step) -> None:
        step.earliest_s = time.time()
        replies = redis.ask(*step.requests)
        if step.action in DECIDED and b"may or may not have been applied" in replies[-1]:
            return  # its decider has been killed, so it counts as unanswered
        record(step, replies)
        step.latest_s = time.time() + TICK_S

    def settle(self) -> State:
        """Heal the partition, wait for replication and for all short TTLs, and return what all nodes hold."""
        deadline_s = time.time() + TTL_MS / 1000 + TICK_S
        for node in self.nodes:
            cut(node)
        barrier = ("SET", "barrier", 1), ("WAIT", 2, 1000)
        wait_until(lambda: self.ask_all(*barrier) == [[b"+OK\r\n", b":2\r\n"]] * 3, what="replication")
        wait_until(lambda: time.time() > deadline_s, what="the short TTLs to end")
        wait_until(lambda: len(self._digests()) == 1, what="equal digests")
        first, *others = self._states()
        assert others == [first, first], "the nodes have equal digests, but different members"
        return first

    def _digests(self) -> set[str]:
        digests = set()
        for node in self.nodes:
            with node.connect() as client:
                digests.add(client.status()["digest"])
        return digests

    def _states(self) -> Iterator[State]:
        reads = {"H": ("HGETALL",), "S": ("SMEMBERS",), "Z": ("ZRANGE", 0, -1, "WITHSCORES")}
        for replies in self.ask_all(*((reads[key[0]][0], key, *reads[key[0]][1:]) for key in KEYS)):
            state: State = {}
            for key, words in zip(KEYS, map(strings, replies), strict=True):
                pairs = (
                    ((it, "") for it in words) if key[0] == "S" else zip(words[::2], words[1::2], strict=True)
                )
                state[key] = dict(pairs)
            yield state


def rounds(
    daemons: Daemons,
    seed: int,
    steps_per_client: int = COMMANDS_PER_CLIENT,
    prefix: tuple[str, ...] = HOST_CLOCK,
) -> Iterator[tuple[str, State, list[list[Step]], State]]:
    """Run rounds without end. Yields each one's fault, the state before it, its histories and the state after it."""
    cluster, rng = Cluster(daemons, prefix), Random(seed)
    before = cluster.settle()
    while True:
        for fault in FAULTS:
            if "partition" in fault:
                alone, *others = rng.sample(cluster.nodes, 3)
                cut(alone, *others)
                for other in others:
                    cut(other, alone)
            histories = [[draw(rng, f"source{it}") for _ in range(steps_per_client)] for it in range(3)]
            kills = {rng.randrange(3): rng.randrange(steps_per_client)} if "kill" in fault else {}
            with ThreadPoolExecutor(3) as pool:
                list(pool.map(cluster.run_client, range(3), histories, map(kills.get, range(3))))
            after = cluster.settle()
            yield fault, before, histories, after
            before = after


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--commands", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    options, counts = parser.parse_args(), Counter[str]()
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        for fault, before, histories, after in rounds(daemons, options.seed):
            problems = list(unexplained(before, histories, after))
            counts.update({fault: 1, "commands": sum(map(len, histories)), "unexplained": len(problems)})
            print(dict(counts), *problems[:3], sep="\n", flush=True)
            if counts["commands"] >= options.commands:
                break
    return 1 if counts["unexplained"] else 0


if __name__ == "__main__":
    raise SystemExit(main())
