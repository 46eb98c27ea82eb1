"""A 64-bit and a 32-bit ARM node under emulation, in one cluster with a native node."""

import os
import socket
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import permutations

import pytest

from ..e2e.harness.daemons import Daemon, daemons_in, environment
from ..e2e.redis.differential import replies_match
from ..e2e.redis.lua_cases import CASES, evaluated
from ..e2e.redis.resp import RespClient
from ..e2e.redis.servers import free_port
from ..e2e.redis.transcript import ask, recorded
from ..integration.daemon.integer_script import INTEGERS_SCRIPT
from ..waiting import wait_until
from .downloads import run
from .emulation import PLATFORMS, compile_bytecode, emulated_python, unpack

EMULATED_S = 600
"""The deadline for anything that includes the start of an emulated Python."""
YEAR_2050_S = 2_524_608_000
each_arm = pytest.mark.parametrize("name", PLATFORMS)


class Node(Daemon):
    """A daemon with a Redis port, whose commands run on its own Python."""

    def __init__(self, home, name, python):
        super().__init__(home, name)
        self.python, self.port = python, free_port()

    def launch_with_redis(self, *options):
        replaces_python = ("sh", "-c", 'shift; exec "$0" "$@"', str(self.python))
        self.launch("--redis", f"127.0.0.1:{self.port}", "--network", "wan", *options, prefix=replaces_python)

    def await_ready(self):
        self.ready = wait_until(self._ready_line, EMULATED_S, f"{self.name} to be ready")
        return self

    def redis(self, *request):
        with RespClient(self.port) as connection:
            return connection(*request)

    def await_reply(self, expected, *request):
        wait_until(lambda: self.redis(*request) == expected, what=f"{request} on {self.name}")

    @contextmanager
    def running(self, *arguments):
        """Run a command during the block. `--node` would not do, because qemu falsifies /proc/self/stat."""
        command = [self.python, "-P", "-m", "peernode", "--socket", self.directory / "sock", *arguments]
        with subprocess.Popen(command, env=environment(self.home)) as process:
            try:
                yield process
            finally:
                process.kill()


@pytest.fixture(scope="module")
def pythons(downloads, work_directory, wheel):
    """Return the Python of each node by its name. The emulated ones have the wheel installed."""
    unpack(wheel, product := work_directory / "arm-product")
    compile_bytecode(product)
    emulated = {
        it: emulated_python(downloads, it, work_directory / f"python-{it}", product) for it in PLATFORMS
    }
    return {"native": sys.executable, **emulated}


@pytest.fixture(scope="module")
def nodes(pythons, work_directory):
    (home := work_directory / "arm").mkdir()
    with daemons_in(home) as daemons:
        native, *emulated = daemons.all = [Node(home, name, python) for name, python in pythons.items()]
        native.launch_with_redis()
        native.await_ready()
        for node in emulated:
            node.launch_with_redis("--seed", native.address)
        for node in emulated:
            node.await_ready()
        daemons.await_links()
        yield {node.name: node for node in daemons.all}


def bulk(value):
    return b"$%d\r\n%b\r\n" % (len(value), value)


@pytest.mark.parametrize(("name", "machine", "bits"), [("arm64", "aarch64", 64), ("armhf", "armv7l", 32)])
def test_node_runs_on_arm(nodes, name, machine, bits) -> None:
    """The emulated nodes have the processor and the word size that these tests are about."""
    server = nodes[name].redis("INFO", "server").decode()
    assert (machine in server, f"arch_bits:{bits}" in server) == (True, True)


def test_writes_reach_every_node(nodes) -> None:
    """Values, counters beyond 32 bits and expiry times after 2038 replicate in each direction."""
    values = {name: os.urandom(100_000) + bytes(100_000) for name in nodes}
    for name, node in nodes.items():
        assert node.redis("SET", name, values[name], "EXAT", YEAR_2050_S) == b"+OK\r\n"
        assert node.redis("INCRBY", "sum", 2**40 + 1).startswith(b":")
    for writer, reader in permutations(nodes, 2):
        nodes[reader].await_reply(bulk(values[writer]), "GET", writer)
        nodes[reader].await_reply(bulk(b"%d" % (3 * (2**40 + 1))), "GET", "sum")
        assert abs(int(nodes[reader].redis("EXPIRETIME", writer)[1:]) - YEAR_2050_S) < EMULATED_S


@each_arm
def test_node_outlives_redis_clients(nodes, name) -> None:
    """A client that closes its side gets its reply, although qemu truncates the TCP_INFO that the node then reads."""
    with RespClient(nodes[name].port) as leaving:
        leaving.sock.sendall(b"PING\r\n")
        leaving.sock.shutdown(socket.SHUT_WR)
        assert leaving.answer() == b"+PONG\r\n"
        with pytest.raises(EOFError):
            leaving.answer()
    assert nodes[name].redis("PING") == b"+PONG\r\n"


@each_arm
def test_redis_commands(nodes, name) -> None:
    """The replies match those recorded from Redis on x86-64."""
    with RespClient(nodes[name].port, EMULATED_S) as redis:
        assert redis("FLUSHALL") == b"+OK\r\n"
        for request, expected in recorded():
            if request[0].lower() != "wait":  # that server had no replicas
                assert replies_match(request, reply := ask(redis, request), expected), (
                    request,
                    reply,
                    expected,
                )


@each_arm
def test_lua(nodes, name) -> None:
    """Scripts get the same numbers and library results as on x86-64."""
    with RespClient(nodes[name].port, EMULATED_S) as redis:
        expected = nodes["native"].redis("EVAL", INTEGERS_SCRIPT, 0)
        assert b"1798281600000" in expected
        assert redis("EVAL", INTEGERS_SCRIPT, 0).split() == expected.split()
        assert {terms: evaluated(redis, terms) for terms in CASES} == CASES


PROBE = """
import os, sys
from peernode.cli.output import iso_time
from peernode.runtime.data_dir import _inode_identity
from peernode.system import clock_sync, disk_usage, memory
from peernode.text.point_in_time import format_time
print(_inode_identity(os.open(sys.argv[1], os.O_RDONLY)), disk_usage.disk_usage(sys.argv[1]).total)
print(memory.machine_bytes(), clock_sync.is_synchronized(), iso_time(2**42), format_time(2**42))
"""


@each_arm
def test_system_calls_and_times(pythons, work_directory, name) -> None:
    """Inode generations, sizes, the state of the clock and times after 2038 read the same as natively."""
    native, emulated = (
        run(pythons[it], "-P", "-c", PROBE, work_directory, env=os.environ | {"TZ": "UTC"})
        for it in ("native", name)
    )
    assert emulated == native


def test_files(nodes, tmp_path) -> None:
    """Small and large files reach every node, also one whose time is after 2038."""
    contents = {f"{name}.{size}": os.urandom(size) for name in nodes for size in (100, 2 << 20)}
    for file, content in contents.items():
        (directory := tmp_path / file.partition(".")[0]).mkdir(exist_ok=True)
        (directory / file).write_bytes(content)
    os.utime(tmp_path / "native/native.100", (YEAR_2050_S, YEAR_2050_S))
    with ExitStack() as stack:
        bridges = [
            stack.enter_context(node.running("files", tmp_path / name)) for name, node in nodes.items()
        ]

        def has_all(name):
            assert [bridge.poll() for bridge in bridges] == [None] * len(bridges)
            return {file.name for file in (tmp_path / name).glob("[!.]*")} == contents.keys()

        wait_until(lambda: all(map(has_all, nodes)), EMULATED_S, "all files")
    for name in nodes:
        assert [file for file, it in contents.items() if (tmp_path / name / file).read_bytes() != it] == []
    assert (tmp_path / "native/native.100").stat().st_mtime == YEAR_2050_S


def test_sql_keep_on_32_bits(nodes, tmp_path) -> None:
    """A 32-bit sender follows the locks and the WAL of a database that a 64-bit program writes."""

    def copied():
        assert (sender.poll(), receiver.poll()) == (None, None)
        uri = f"file:{tmp_path}/copy.db?mode=ro"
        with suppress(sqlite3.OperationalError), closing(sqlite3.connect(uri, uri=True)) as copy:
            return copy.execute("SELECT sum(number) FROM numbers").fetchone()[0]

    with (
        closing(sqlite3.connect(tmp_path / "app.db", isolation_level=None, timeout=EMULATED_S)) as app,
        ExitStack() as stack,
    ):
        app.executescript("PRAGMA journal_mode=WAL; CREATE TABLE numbers(number)")
        sender, receiver = (
            stack.enter_context(nodes[name].running("sql", "keep", tmp_path / file, "--keyspace", "db", role))
            for name, file, role in [
                ("armhf", "app.db", "--send-only"),
                ("native", "copy.db", "--receive-only"),
            ]
        )
        for count in (1, 2):
            app.execute("INSERT INTO numbers VALUES (?)", (2**60,))
            wait_until(lambda count=count: copied() == count * 2**60, EMULATED_S, "the row in the copy")


@each_arm
def test_restart(nodes, name) -> None:
    """A killed node keeps its writes, catches up, and does not take its data directory for a copy."""
    node = nodes[name]
    assert node.redis("SET", f"before-{name}", "kept") == b"+OK\r\n"
    node.kill()
    assert nodes["native"].redis("SET", f"during-{name}", "missed") == b"+OK\r\n"
    node.launch_with_redis()
    node.await_ready()
    assert node.redis("GET", f"before-{name}") == bulk(b"kept")
    node.await_reply(bulk(b"missed"), "GET", f"during-{name}")
    assert [it for it in ("Traceback", "is a copy") if it in node.log.read_text()] == []
