"""Every Redis command declares its needs, and touches nothing beyond them."""

from collections.abc import Iterator, Mapping

import pytest

from peernode.frontends.redis.access.needs import NEEDS
from peernode.frontends.redis.cluster.commands import CLUSTER_COMMANDS
from peernode.frontends.redis.cluster.shard_commands import FORWARDED_COMMANDS
from peernode.frontends.redis.commands.table import COMMANDS
from peernode.frontends.redis.resp.encoder import OK
from peernode.frontends.redis.session import Command

from ...e2e.access.users import add_user
from ...e2e.harness.daemons import Daemons, daemons_in
from ...e2e.harness.patched_daemon import patched
from ...e2e.redis.cluster.members import Member, create
from ...e2e.redis.resp import RespClient
from ...e2e.redis.servers import free_port
from .recording import RECORDING, recorded

pytestmark = pytest.mark.slow

ALL_GRANTS = ("admin --all-keyspaces", "write --topics ''", "admin --status", "write --scripts")
KEYS = {name: f"{{tag}}{name}" for name in "ABCN"}
"""The placeholders for keys in `ARGUMENTS`. All are in one hash slot, and all but N exist."""
SCRIPT = "return(redis.call('get',ARGV[1]))"

ARGUMENTS = {
    "mget del unlink exists touch watch sunion sinter sdiff sunionstore sinterstore sdiffstore": "A B C",
    "mset msetnx": "N 1 B 2",
    "rename renamenx": "A N",
    "copy": "A N; A B DB 3 REPLACE DB 2",
    "move": "A 2",
    "smove": "A B 1",
    "getex": "A EX 9999",
    "expire pexpire expireat pexpireat": "A 9999999999",
    "setex psetex": "A 9999999 1",
    "hexpire hpexpire hexpireat hpexpireat": "A 9999999999 FIELDS 1 1",
    "hpersist httl hpttl hexpiretime hpexpiretime": "A FIELDS 1 1",
    "sintercard zunion zinter zdiff zintercard": "2 A B",
    "zunionstore zinterstore zdiffstore": "A 2 B C",
    "zrangestore": "A B 0 -1",
    "zmpop": "2 N A MIN",
    "zrangebylex zrevrangebylex zlexcount zremrangebylex": "A - +",
    "keys": "{tag}A*; *",
    "scan": "0; 0 MATCH x* MATCH {tag}*; 0 TYPE match",
    "set": "A 2; lock:a token NX PX 9999999",
    "get pttl peernode|fence": "A; lock:a",
    "eval eval_ro": f"{SCRIPT} 1 A B; {SCRIPT} 1 lock:a lock:a",
    "script|load": SCRIPT,
    "wait": "0 0",
    "config|set": "slowlog-max-len 1",
    "command|getkeys": "get A",
    "client|setinfo": "lib-name x",
    "client|kill": "ID 999999",
    "client|reply client|no-evict client|no-touch client|tracking": "ON",
}
"""Arguments to try, separated by semicolons. Other commands get the key A if they take one, and then ones."""
FAILING = {
    "auth", "exec", "discard", "evalsha", "evalsha_ro", "fcall", "fcall_ro", "function|load", "script|kill",
    "object|freq", "client|caching", "cluster|replicas", "cluster|slaves",
}  # fmt: skip
"""The commands that fail with those arguments on a new connection."""

UNDECLARED = """
from peernode.frontends.redis.access.needs import NEEDS
del NEEDS['dbsize']
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Member, str]]:
    """A recording daemon on which database 0 is sharded, and the password of a user with every grant."""
    with daemons_in(tmp_path_factory.mktemp("needs")) as daemons:
        port, cluster_port = free_port(), free_port()
        ports = "--redis", str(port), "--redis-cluster", str(cluster_port)
        daemon = daemons("a").start(*ports, "--redis-locks", "lock:*", "--tag", "ports=yes", prefix=RECORDING)
        create(daemons, "redis")
        with daemon.connect() as owner:
            yield Member(daemon, port, cluster_port), add_user(owner, "all", *ALL_GRANTS)


def runnable(table: Mapping[bytes, Command]) -> dict[str, Command]:
    commands = (it for parent in table.values() for it in (parent, *parent.subcommands.values()))
    return {it.name: it for it in commands if it.run or not it.subcommands}


def requests_of(command: Command) -> list[list[str]]:
    name, key = command.name.split("|"), ["A"] * bool(command.keys[0])
    default = " ".join(key + ["1"] * (abs(command.arity) - len(name + key)))
    samples = next((it for names, it in ARGUMENTS.items() if command.name in names.split()), default)
    return [name + [KEYS.get(word, word) for word in it.split()] for it in samples.split(";")]


def setup_of(command: Command) -> list[list[str]]:
    """Return the requests that give the keys the type that a command works on."""
    module = command.run.__module__.rpartition(".")[2]
    writes = {"hashes": "HSET 1 1", "field_expiry": "HSET 1 1", "sets": "SADD 1"}
    name, *values = ("ZADD 1 1" if module.startswith("zset") else writes.get(module, "SET 1")).split()
    return [["DEL", *KEYS.values()], *([name, KEYS[it], *values] for it in "ABC")]


def test_every_command_declares_its_needs() -> None:
    """It has key arguments or a row in the table, which has no other rows."""
    commands = runnable(FORWARDED_COMMANDS) | runnable(CLUSTER_COMMANDS)
    keyless = {
        it.name for it in commands.values() if not (it.keys[0] or it.key_count_at or it.unsupported_error)
    }
    assert keyless <= NEEDS.keys() <= commands.keys()


@pytest.mark.long
@pytest.mark.parametrize("is_cluster", [False, True])
def test_commands_touch_only_what_they_need(node: tuple[Member, str], is_cluster: bool) -> None:
    """Each command runs on a recording store: unsharded on the ordinary port, and sharded on the cluster port."""
    member, password = node
    port, table = (member.cluster_port, CLUSTER_COMMANDS) if is_cluster else (member.port, COMMANDS)
    commands, succeeded, uncovered = runnable(table), set(), {}
    for command in commands.values():
        has_keys = command.keys[0] or command.key_count_at
        for request in requests_of(command):
            with RespClient(port) as client:
                assert client.ask(("AUTH", password), ("SELECT", int(not is_cluster))) == [OK, OK]
                client.ask(*setup_of(command) if has_keys else ())
                with recorded(member.daemon) as record:
                    reply = client(*request)
            if record.uncovered:
                uncovered[" ".join(request)] = record.uncovered
            if not reply.startswith(b"-"):
                succeeded.add(command.name)
                assert record.touched or not has_keys or "lock:a" in request, request
    assert not uncovered
    supported = {it.name for it in commands.values() if not it.unsupported_error}
    assert supported - succeeded - FAILING == ({"select", "move"} if is_cluster else set())


def test_command_without_needs_is_refused(daemons: Daemons) -> None:
    """No grant allows it, whether it is sent directly, by a script or in a transaction."""
    daemon = daemons("a").start("--redis", str(port := free_port()), prefix=patched(UNDECLARED))
    with daemon.connect() as owner, RespClient(port) as client:
        assert client.ask(["DBSIZE"], ("AUTH", add_user(owner, "all", *ALL_GRANTS))) == [b":0\r\n", OK]
        replies = client.ask(["DBSIZE"], ("EVAL", "return redis.call('dbsize')", 0), ["MULTI"], ["DBSIZE"])
        assert [it[:7] for it in replies] == [b"-NOPERM", b"-NOPERM", OK, b"-NOPERM"]
