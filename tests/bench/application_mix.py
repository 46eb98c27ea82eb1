"""Measures the CPU time of the Redis commands that applications send, against Redis.

    python -m tests.bench.application_mix [--only mix incr] [--nodes 1] [--against DIR]

All servers run at once, get the same commands from 50 clients, and take turns in every round. Their replies must
be equal. A server's CPU time includes its Lua process, and the work that its journal defers to SQLite.
"""

import argparse
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from hashlib import sha1
from itertools import chain, islice
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Event

from ..e2e.redis.resp import RespClient, encode
from ..waiting import wait_until
from .measurements import interleaved
from .results import Table
from .servers import START_S, Node, Peernode, RedisProcess, ServerKind, count_alive, cpu_s, free_ports, kinds
from .write_path import wait_for_empty_journals

Words = tuple[str | int, ...]

CLIENTS, DEPTH = 50, 16
HEADER_CHECK_S = 2.2
"""How long a receiving node is measured after the last write, because it checks the headers of collections later."""
LIMITER = (
    "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 3600) end return n"
)
LIMITER_SHA = sha1(LIMITER.encode()).hexdigest()

LOADS: dict[str, Callable[[Callable[[int], int]], list[Words]]] = {
    "get": lambda pick: [("GET", f"session:{pick(400)}")],
    "set": lambda pick: [("SET", f"plain:{pick(400)}", "v" * 100)],
    "setex": lambda pick: [("SET", f"session:{pick(400)}", "v" * 200, "EX", 3600)],
    "incr": lambda pick: [("INCR", f"count:{pick(40)}")],
    "limit": lambda pick: [("INCR", key := f"limit:{pick(40)}"), ("EXPIRE", key, 3600)],
    "hset": lambda pick: [("HSET", f"user:{pick(40)}", f"field{pick(10)}", "v" * 30)],
    "session": lambda pick: [
        ("HSET", key := f"cart:{pick(40)}", "user", pick(100), "seen", pick(10**6), f"item{pick(5)}", 1),
        ("EXPIRE", key, 3600),
    ],
    "hgetall": lambda pick: [("HGETALL", f"user:{pick(40)}")],
    "sadd": lambda pick: [("SADD", f"online:{pick(4)}", f"user{pick(100)}")],
    "zadd": lambda pick: [("ZADD", "board", pick(10**6), f"player{pick(400)}")],
    "zrange": lambda pick: [("ZREVRANGE", "board", 0, 9)],
    "lua": lambda pick: [("EVALSHA", LIMITER_SHA, 1, f"script:{pick(40)}")],
    "mix": lambda pick: LOADS[MIX[pick(len(MIX))]](pick),
}
"""For each load, a function that makes the commands of one operation. `pick(n)` is a random number below n."""
MIX = ["get"] * 7 + ["setex", "limit", "hset"] * 2 + ["hgetall", "sadd", "zadd", "zrange", "lua"]
"""Of the commands, 35% read sessions, 10% write them, 20% limit rates, 30% use collections, and 5% run Lua."""
DEFAULT_LOADS = ("get", "set", "incr", "hset", "sadd", "zadd", "mix")
UNPIPELINED = ("get", "set")
"""The loads that are also measured without pipelines."""
READS = ("get", "hgetall", "zrange")


@dataclass
class Cluster:
    """The servers of one kind, and clients of the first, which replicates to the others."""

    name: str
    servers: list[Node] | list[RedisProcess]
    clients: list[RespClient]

    def send(self, commands: Sequence[bytes], depth: int, clients: int = CLIENTS) -> list[bytes]:
        """Send `depth` commands on each connection, read all replies, and repeat. Return the replies."""
        replies, remaining = [], iter(commands)
        while parts := [(it, part) for it in self.clients[:clients] if (part := [*islice(remaining, depth)])]:
            for client, part in parts:
                client.sock.sendall(b"".join(part))
            replies += [client.answer() for client, part in parts for _ in part]
        assert not (errors := [it for it in replies if it.startswith(b"-")]), f"{self.name}: {errors[0]!r}"
        return replies

    def settle(self) -> None:
        """Wait until all servers have stored every write."""
        if others := len(self.servers) - 1:
            last = self.clients[0].ask(("SET", "last", 1), ("WAIT", others, int(START_S * 1000)))
            assert last[1] == b":%d\r\n" % others, last
        wait_for_empty_journals(self.servers)

    def cpu_us(self) -> float:
        """Return the CPU time of the last server and its child processes."""
        return sum(map(cpu_s, with_children(self.servers[-1].pid))) * 1e6


def with_children(pid: int) -> list[int]:
    pids = [pid]
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the process has just ended
            if int(path.read_text().rpartition(")")[2].split()[1]) == pid:
                pids.append(int(path.parent.name))
    return pids


def start(stack: ExitStack, kind: ServerKind, home: Path, count: int) -> Cluster:
    ports, servers = free_ports(count), []
    home.mkdir()
    for number, port in enumerate(ports):
        if isinstance(kind, Peernode):
            seed = ("--seed", servers[0].address) if servers else ()
            server = Node(home, f"n{number}")
            stack.callback(kind.stop, server)
            server.start("--redis", str(port), *seed, prefix=kind.prefix)
            wait_until(lambda it=server: count_alive(it) == len(servers) + 1, START_S, "the cluster")
        else:
            server = RedisProcess(home / f"n{number}", port, ports[0] if servers else None)
            stack.callback(server.stop)
            wait_until(server.is_ready, START_S, "Redis")
        servers.append(server)
    clients = [stack.enter_context(RespClient(ports[0], START_S)) for _ in range(CLIENTS)]
    return Cluster(kind.name, servers, clients)


def commands_of(load: str, count: int, rng: Random) -> list[bytes]:
    operations = (LOADS[load](rng.randrange) for _ in range(count))
    return [*map(encode, islice(chain.from_iterable(operations), count))]


def warm_up(clusters: Sequence[Cluster], count: int, rng: Random) -> None:
    """Create the keys, and check that all servers give the same replies."""
    commands = [encode(("SCRIPT", "LOAD", LIMITER))]
    for load in LOADS:
        commands += commands_of(load, count // 10 if load in ("lua", "mix", *READS) else count, rng)
    first, *others = (it.send(commands, depth=400, clients=1) for it in clusters)
    assert all(it == first for it in others), "the servers' replies differ"


def measure(
    servers: Sequence[ServerKind], home: Path, loads: Sequence[str], nodes: int, rounds: int, commands: int
) -> Table:
    """Measure the server that the clients use if `nodes` is 1, and otherwise one that receives its writes."""
    table, rng = Table("One node" if nodes == 1 else "A receiving node", "us"), Random(1)
    cases = [(it, DEPTH) for it in loads if nodes == 1 or it not in READS]
    cases += [(it, 1) for it in loads if nodes == 1 and it in UNPIPELINED]
    with ExitStack() as stack:
        clusters = [start(stack, kind, home / f"{nodes}-{at}", nodes) for at, kind in enumerate(servers)]
        warm_up(clusters, commands // 4, rng)
        for load, depth in cases:
            row = table.row(f"{load}, {depth} at once")
            batch = commands_of(load, commands * (4 if load in UNPIPELINED and depth > 1 else 1), rng)
            for cluster in interleaved(clusters, rounds, [row]):
                cluster.settle()
                before_us = cluster.cpu_us()
                cluster.send(batch, depth)
                if nodes > 1 and isinstance(cluster.servers[0], Node):
                    Event().wait(HEADER_CHECK_S)
                cluster.settle()
                row.add("us", cluster.name, (cluster.cpu_us() - before_us) / len(batch))
    return table


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.application_mix", description=__doc__)
    parser.add_argument("--against", type=Path, metavar="DIR", help="another checkout to measure")
    parser.add_argument("--only", nargs="+", choices=LOADS, default=DEFAULT_LOADS, help="the loads")
    parser.add_argument(
        "--nodes", nargs="+", type=int, default=(1, 2), help="above 1, a receiver is measured"
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--commands", type=int, default=3200, help="the commands of a round")
    options = parser.parse_args()
    with TemporaryDirectory() as directory:
        home = Path(directory)
        servers = kinds(options.against and options.against.absolute())
        for nodes in options.nodes:
            table = measure(servers, home, options.only, nodes, options.rounds, options.commands)
            print(table.markdown([kind.name for kind in servers]))
            print(f"CPU time per command. Load average: {os.getloadavg()[0]:.1f}.\n", flush=True)


if __name__ == "__main__":
    main()
