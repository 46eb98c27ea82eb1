"""redis-py, ioredis, node-redis 4 and Socket.IO on the Redis Cluster port, while the masters change."""

import os
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from peernode.frontends.redis.resp.encoder import OK, number

from ...harness.daemons import Daemons
from ..packages.installed import INSTALL_S_MAX, installed
from ..resp import RespClient
from .members import Member, await_masters, await_members, await_placement, create, restart, start_with_ports

HERE = Path(__file__).parent
KEY_COUNT = 100

pytestmark = pytest.mark.timeout(2 * INSTALL_S_MAX + 180)


class Program:
    """A process with one cluster client, which knows only the address of `seed` at first."""

    def __init__(self, stack: ExitStack, library: str, seed: Member) -> None:
        self.library, environment = (
            library,
            {**os.environ, "NODE_PATH": str(installed("node") / "node_modules")},
        )
        command = ["node", HERE / "operations.cjs", library]
        if library == "redis-py":
            command = [installed("python") / "bin/python", HERE / "redis_py_operations.py"]
        self._process = stack.enter_context(
            Popen([*command, str(seed.cluster_port)], stdin=PIPE, stdout=PIPE, env=environment, bufsize=0)
        )
        stack.callback(self._process.kill)

    def __call__(self, operation: str) -> int:
        assert self._process.stdin and self._process.stdout
        self._process.stdin.write(f"{operation}\n".encode())
        line = self._process.stdout.readline()
        assert line, f"{self.library} failed at: {operation}"
        return int(line)


def check(programs: list[Program], member: Member) -> None:
    """Have each program scan, count and flush keys that it has not written, so that no MOVED has updated its map."""
    with RespClient(member.port) as plain:
        for program in programs:
            assert plain("MSET", *(it for index in range(KEY_COUNT) for it in (f"key:{index}", 1))) == OK
            results = [program("scan"), program("count"), program("flush"), plain("DBSIZE")]
            assert results == [KEY_COUNT, KEY_COUNT, 0, number(0)], program.library


@pytest.mark.long
def test_clients_see_all_keys_as_masters_change(daemons: Daemons) -> None:
    """Scans, counts and flushes are exact after a rebalance and a rolling restart, with a stale map or a new one."""
    members = [start_with_ports(daemons, name) for name in "ab"]
    create(daemons, "redis", replicas=2)
    await_masters(*members)
    with ExitStack() as stack:
        programs = [Program(stack, library, members[0]) for library in ("redis-py", "ioredis", "redis-4")]

        def check_before_and_after_writes() -> None:
            check(programs, members[0])
            assert all(it("fill") for it in programs)
            check(programs, members[0])

        assert all(it("fill") for it in programs)
        members.append(start_with_ports(daemons, "c", "--tag", "weight=2"))
        await_members(daemons)
        with members[0].daemon.connect() as admin:
            admin.call("keyspace.rebalance", name="redis")
        await_masters(*members)
        await_placement(daemons, "redis")
        check_before_and_after_writes()
        for member in reversed(members):
            others = [it for it in members if it is not member]
            member.daemon.terminate()
            await_masters(*others)
            assert [it(f"refresh {others[0].cluster_port}") for it in programs] == [2] * len(programs)
            restart(daemons, member)
            await_masters(*members)
        check_before_and_after_writes()


@pytest.mark.long
def test_socket_io_finds_all_sockets(daemons: Daemons) -> None:
    """`fetchSockets()` returns the sockets of both servers, with either adapter and each client."""
    members = [start_with_ports(daemons, name) for name in "ab"]
    create(daemons, "redis")
    await_masters(*members)
    for library in ("ioredis", "redis-4", "redis"):
        with ExitStack() as stack:
            program = Program(stack, library, members[0])
            assert [program(f"sockets {it}") for it in ("createAdapter", "createShardedAdapter")] == [4, 4]
