"""Measures the resident memory of nodes with a memory target: a writer, a receiver, and a node that joins later."""

import argparse
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from pathlib import Path
from random import Random
from threading import Thread
from typing import NamedTuple

import msgpack

from peernode.client import PeernodeError
from peernode.sandbox.launcher import free_port

from ..e2e.redis.resp import RespClient
from ..waiting import wait_until
from .join import has_synced, peak_mib
from .protocols import key_of
from .servers import ROOT, Node, Peernode, cpu_s, resident_mib

WAIT_S = 900.0
PIPELINE = 100
REDIS_COMMANDS: dict[str, Callable[[bytes, bytes], tuple[tuple, tuple]]] = {
    "set": lambda key, value: (("SET", key, value), ("GET", key)),
    "ttl": lambda key, value: (("SET", key, value, "EX", 3600), ("GET", key)),
    "hashes": lambda key, value: (("HSET", key, "a", value[:50], "b", value[50:]), ("HGETALL", key)),
    "counters": lambda key, _: (("INCR", key), ("GET", key)),
}
"""For each workload of the Redis port, the commands that write and read one key."""
KEYSPACES = {"sharded": {"shards": 24, "replicas": 2}, "coordinated": {"policy": "coordinated"}}
WORKLOADS = ("batches", "watched", *KEYSPACES, *REDIS_COMMANDS)


class Workload(NamedTuple):
    """Writes and reads `keys`, through the Redis port or else through the socket."""

    name: str
    keys: list[bytes]
    value: bytes
    redis_port: int

    @property
    def keyspace(self) -> str:
        return self.name if self.name in KEYSPACES else "default"

    def write(self, node: Node) -> None:
        if self.name in REDIS_COMMANDS:
            self._send_to_redis(0)
        elif self.name in KEYSPACES:
            self._send(node, "kv.put", value=self.value)
        else:
            with node.connect(WAIT_S) as client:
                client.put_many((key, self.value) for key in self.keys)

    def read(self, node: Node) -> None:
        if self.name in REDIS_COMMANDS:
            self._send_to_redis(1)
        else:
            self._send(node, "kv.get")

    def _pipelines(self) -> Iterator[list[bytes]]:
        return (self.keys[start : start + PIPELINE] for start in range(0, len(self.keys), PIPELINE))

    def _send_to_redis(self, command: int) -> None:
        with RespClient(self.redis_port, WAIT_S) as client:
            for keys in self._pipelines():
                replies = client.ask(*(REDIS_COMMANDS[self.name](it, self.value)[command] for it in keys))
                assert not any(it.startswith((b"-", b"$-1", b"*0")) for it in replies), replies

    def _send(self, node: Node, method: str, **params: object) -> None:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(node.path))
            responses = msgpack.Unpacker(sock.makefile("rb", buffering=0))
            for keys in self._pipelines():
                requests = ([0, 1, method, [{"key": it, "keyspace": self.keyspace, **params}]] for it in keys)
                sock.sendall(b"".join(map(msgpack.packb, requests)))
                for _, _, error, _ in islice(responses, len(keys)):
                    assert error is None, error


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.memory", description=__doc__)
    parser.add_argument("--memory", default="96MiB", help="the target of all nodes, or `default`")
    parser.add_argument("--keys", type=int, default=250_000, help="number of keys")
    parser.add_argument("--value-bytes", type=int, default=100, help="size of each value")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=["batches"], help="the workloads")
    parser.add_argument("--tree", type=Path, default=ROOT, help="measure this checkout instead")
    parser.add_argument("--dir", type=Path, help="where to put the data directories")
    options = parser.parse_args()
    target = () if options.memory == "default" else ("--memory", options.memory)
    keys = [key_of(it) for it in range(options.keys)]
    Random(0).shuffle(keys)
    print("| Workload | Node | Resident, MiB | Peak so far, MiB | CPU so far, s |\n|---|---|--:|--:|--:|")
    for name in options.only:
        workload = Workload(name, keys, Random(0).randbytes(options.value_bytes), free_port([]))
        with tempfile.TemporaryDirectory(prefix="pn-", dir=options.dir) as home:
            for step, node in run(Peernode("", options.tree.resolve(), target), Path(home), workload):
                figures = resident_mib(node.pid), peak_mib(node), cpu_s(node.pid)
                print(f"| {name} | {step} | {' | '.join(f'{it:.1f}' for it in figures)} |", flush=True)


def run(kind: Peernode, home: Path, workload: Workload) -> Iterator[tuple[str, Node]]:
    """Run a workload, and yield each node that is to be measured, with a description of its state."""
    writer, receiver, joiner = nodes = [Node(home, it) for it in ("writer", "receiver", "joiner")]
    port = ("--redis", f"127.0.0.1:{workload.redis_port}") if workload.name in REDIS_COMMANDS else ()
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(kind.stop, node)
        writer.start(*kind.options, *port, prefix=kind.prefix)
        receiver.start(*kind.options, "--seed", writer.address, prefix=kind.prefix)
        if workload.name in KEYSPACES:
            with writer.connect(WAIT_S) as client:
                client.create_keyspace(workload.name, **KEYSPACES[workload.name])
        yield "empty", writer
        with watching(writer) if workload.name == "watched" else ExitStack():
            workload.write(writer)
            wait_until(lambda: content(receiver) == content(writer), WAIT_S, "the receiver")
            yield "has written", writer
        yield "has received", receiver
        workload.read(writer)
        yield "has read", writer
        kind.stop(receiver)
        joiner.launch(*kind.options, "--seed", writer.address, prefix=kind.prefix)
        wait_until(lambda: has_synced(joiner), WAIT_S, "the first sync")
        yield "has joined", joiner
        yield "has served the joiner", writer
        receiver.start(*kind.options, prefix=kind.prefix)
        writer.kill()
        writer.start(*kind.options, *port, prefix=kind.prefix)
        workload.read(writer)
        yield "has restarted and read", writer


def content(node: Node) -> tuple[str, int]:
    with node.connect(WAIT_S) as client:
        status = client.status()
    return status["digest"], status["shard_keys"]


@contextmanager
def watching(node: Node) -> Iterator[None]:
    """Watch all keys of a node during the block."""

    def follow() -> None:
        with suppress(PeernodeError):  # the node is stopped in the end
            for change in changes:
                if change.key == b"end":
                    return

    with node.connect(WAIT_S) as client, node.connect(WAIT_S) as other:
        changes = client.watch()
        (thread := Thread(target=follow, daemon=True)).start()
        yield
        other.put("end", "")
        thread.join()


if __name__ == "__main__":
    main()
