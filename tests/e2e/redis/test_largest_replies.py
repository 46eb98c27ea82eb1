"""Under a memory limit of 1 GiB, the largest reply to each command is served or refused.

The node must keep sending to the other member meanwhile, so that it is not suspected.
"""

from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

from peernode.frontends.redis.commands.table import COMMANDS
from peernode.limits import REPLY_BYTES_MAX

from ..harness.daemons import Daemon, daemons_in
from ..harness.ordering import paused
from ..harness.patched_daemon import ONE_GIB, patched
from .resp import RespClient, encode
from .servers import free_port
from .silence import RECORDS_SILENCE, assert_never_silent

pytestmark = pytest.mark.fresh_interpreter

LARGE = b"x" * 250_000
REPEATS = 5000
"""A number of copies of `LARGE` that exceeds 1 GiB."""
MANY = 100_000
"""About as many short arguments as fit into one request."""
KEYS = ("string", "hash", "set", "zset")
DATA = [
    ("SET", "string", LARGE),
    ("HSET", "hash", "f", LARGE),
    ("SADD", "set", LARGE),
    ("ZADD", "zset", 1, LARGE),
    ("SADD", "wide", *range(5000)),
]
TOO_LARGE = b"larger than 32 MiB"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, Daemon]]:
    """The Redis port and daemon of a node that is limited to 1 GiB of memory and has one peer."""
    with daemons_in(tmp_path_factory.mktemp("nodes")) as daemons:
        port = free_port()
        a = daemons("a").start("--redis", f"127.0.0.1:{port}", prefix=patched(ONE_GIB + RECORDS_SILENCE))
        daemons("b").start("--seed", a.address)
        daemons.await_links()
        yield port, a


@pytest.fixture
def client(nodes) -> Iterator[RespClient]:
    """A connection to the node. Teardown checks that the node still responds and kept sending to its peer."""
    port, node = nodes
    with RespClient(port, 60) as connection:
        connection.ask(*DATA)
        yield connection
    with RespClient(port, 60) as connection:
        assert connection("PING") == b"+PONG\r\n"
    assert_never_silent(node)


def amplifying(key: str) -> Iterator[tuple[object, ...]]:
    """The argument lists by which a command can be made to repeat a large value."""
    yield from ((key,) * REPEATS, (REPEATS, *(key,) * REPEATS), (key, *("f",) * REPEATS))
    for options in ((), ("WITHVALUES",), ("WITHSCORES",)):
        yield from ((key, count, *options) for count in (-100_000, -(2**63) + 1, 2**63 - 1))
        yield (key, 0, -1, *options)


@pytest.mark.long
@pytest.mark.parametrize("key", KEYS)
def test_no_command_repeats_a_value_without_bound(client: RespClient, key: str) -> None:
    """No read command exceeds the reply limit when given repeated keys, repeated fields or extreme counts."""
    names = {it.name for it in COMMANDS.values() if not it.writes and (it.keys[0] or it.key_count_at)}
    for arguments in amplifying(key):
        tail = encode(arguments).partition(b"\r\n")[2]
        for name in sorted(it for it in names if COMMANDS[it.encode()].matches_arity(len(arguments) + 1)):
            client.sock.sendall(
                b"*%d\r\n$%d\r\n%b\r\n%b" % (len(arguments) + 1, len(name), name.encode(), tail)
            )
            assert len(client.answer()) <= REPLY_BYTES_MAX, (name, arguments[:3])


def test_a_large_reply_is_served_and_a_larger_one_is_refused(client: RespClient) -> None:
    """One reply size limit applies to commands, transactions and scripts. The transaction is rolled back."""
    assert len(client("MGET", *["string"] * 130)) > 130 * len(LARGE)
    assert len(client("HRANDFIELD", "hash", -1000)) == len(b"*1000\r\n") + 1000 * len(b"$1\r\nf\r\n")
    assert TOO_LARGE in client("SRANDMEMBER", "set", -100_000)
    assert TOO_LARGE in client("EVAL", "return redis.call('srandmember', 'set', -100000)", 0)
    reply = client.ask(("MULTI",), ("SET", "written", 1), *[("GET", "string")] * REPEATS, ("EXEC",))[-1]
    assert reply.startswith(b"-EXECABORT") and TOO_LARGE in reply
    assert client("EXISTS", "written") == b":0\r\n"


SLOW = {
    "union": ("SUNION", *["wide"] * MANY),
    "intersection": ("SINTERCARD", MANY, *["wide"] * MANY),
    "difference": ("SDIFF", "wide", *["none"] * MANY),
    "sorted union": ("ZUNION", MANY, "wide", *["none"] * (MANY - 1)),
    "repeated sorted union": ("ZUNION", MANY, *["wide"] * MANY),
    "ZADD options": ("ZADD", "z", *["NX"] * MANY, 1, "a"),
    "ZRANGE options": ("ZRANGE", "zset", 0, 0, *["WITHSCORES"] * MANY),
    "ZUNION options": ("ZUNION", 1, "zset", *["WITHSCORES"] * MANY),
    "COMMAND INFO": ("COMMAND", "INFO", *["client"] * MANY),
    "many patterns": ("CONFIG", "GET", *(f"*{number}?" for number in range(MANY))),
    "many channels": ("UNSUBSCRIBE", *range(MANY)),
    "long pattern": ("KEYS", "[^a]" * 60_000),
    "slow pattern": ("SSCAN", "set", 0, "MATCH", "*" + "?" * 2000 + "y*"),
    "long score": ("ZADD", "z", "1" * 250_000 + "x", "a"),
    "large float": ("INCRBYFLOAT", "float", "1e4900"),
    "long float": ("INCRBYFLOAT", "float", "0." + "1" * 5000),
    "long setting": ("CONFIG", "SET", "tracking-table-max-keys", "1" * 5000),
}


@pytest.mark.long
@pytest.mark.parametrize("how", SLOW)
def test_no_arguments_make_a_command_slow(client: RespClient, how: str) -> None:
    """Pathological arguments neither hang nor crash the daemon. Any reply is acceptable."""
    assert client(*SLOW[how])


def test_slow_pipeline_yields_to_other_clients(client: RespClient, nodes) -> None:
    """Two slow pipelines, which each fit into one read, both see the other's first write before they are over."""
    port, node = nodes
    slow = b"SDIFF wide wide wide\r\n" * 300
    with RespClient(port, 60) as other:
        other("DEL", "one", "two")
        with paused(node.pid):
            client.sock.sendall(b"SET one 1\r\n" + slow + b"GET two\r\n")
            other.sock.sendall(b"SET two 1\r\n" + slow + b"GET one\r\n")
        for connection in (client, other):
            assert [connection.answer() for _ in range(302)][-1] == b"$1\r\n1\r\n"


def test_clients_that_do_not_read_cannot_use_up_the_memory(client: RespClient, nodes) -> None:
    """Unread replies are limited in total, when many clients together request more than 1 GiB."""
    with ExitStack() as stack:
        for _ in range(50):
            idle = stack.enter_context(RespClient(nodes[0], 60))
            idle.sock.sendall(encode(("MGET", *["string"] * 120)) * 3)
            idle.sock.recv(1)
        assert b"replies unread" in client("MGET", *["string"] * 120)
        assert LARGE in client("GET", "string")


def test_a_transaction_cannot_use_up_the_memory(client: RespClient) -> None:
    """Queued commands and watched keys count against one memory limit per transaction."""
    refused = b"-ERR a transaction can have at most 64 MiB"
    assert client.ask(*(("WATCH", b"%d%b" % (number, LARGE)) for number in range(300)))[-1].startswith(
        refused
    )
    *_, last, reply = client.ask(("UNWATCH",), ("MULTI",), *[("ECHO", LARGE)] * 300, ("EXEC",))
    assert last.startswith(refused) and reply.startswith(b"-EXECABORT")


def test_one_message_for_many_patterns_cannot_use_up_the_memory(client: RespClient, nodes) -> None:
    """A subscriber that would receive 5,000 copies of one large message is disconnected."""
    patterns = [f"[c{number}]" for number in range(REPEATS)]
    with RespClient(nodes[0], 60) as subscriber:
        for first in range(0, REPEATS, 500):
            subscriber.sock.sendall(encode(("PSUBSCRIBE", *patterns[first : first + 500])))
            assert all(b"psubscribe" in subscriber.answer() for _ in range(500))
        assert client("PUBLISH", "c", LARGE) == b":%d\r\n" % REPEATS
        with suppress(ConnectionResetError):
            while subscriber.sock.recv(1 << 20):
                pass
