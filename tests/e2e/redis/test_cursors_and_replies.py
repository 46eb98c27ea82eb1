"""SCAN cursors outlive other scans and restarts, and CLIENT REPLY drops the same answers as in Redis."""

from itertools import product

from ..harness.patched_daemon import patched
from .resp import RespClient, encode, split_array
from .servers import free_port

KEYS = [b"k%02d" % number for number in range(30)]
REMEMBER_TWO = "from peernode.frontends.redis import scan_cursors as cursors; cursors.CACHED_CURSORS_MAX = 2"


def scan(redis, cursor, count=10):
    following, keys = split_array(redis("SCAN", cursor, "COUNT", count))
    return int(following.split()[1]), [key.split()[1] for key in split_array(keys)]


def test_a_scan_continues_after_its_cursor_is_forgotten(daemons):
    """Other scans, a restart, and overwriting or deleting the cursor's key neither repeat nor skip a key."""
    port = free_port()
    options = ("--redis", f"127.0.0.1:{port}")
    node = daemons("a").start(*options, prefix=patched(REMEMBER_TWO))
    with RespClient(port) as redis:
        redis.ask(*(("SET", key, "v") for key in KEYS))
        cursor, first = scan(redis, 0)
        redis("DEL", first[-1])
        for count in range(1, 6):
            scan(redis, 0, count)
        cursor, second = scan(redis, cursor)
        redis("SET", second[-1], "other")
    node.terminate()
    node.start(*options)
    with RespClient(port) as redis:
        for count in range(1, 9):
            scan(redis, 0, count)
        assert (first + second, scan(redis, cursor)) == (KEYS[:20], (0, KEYS[20:]))
        assert scan(redis, cursor ^ 1)[1][0] == KEYS[0], "a cursor that does not fit its row starts again"


def test_impossible_cursors_are_refused(redis):
    """A cursor that no scan returns, such as one that a client has rounded or negated, is an error."""
    redis.ask(("HSET", "H", "a", 1), ("SADD", "S", "a"), ("ZADD", "Z", 1, "a"))
    for command in (["SCAN"], ["HSCAN", "H"], ["SSCAN", "S"], ["ZSCAN", "Z"], ["HSCAN", "missing"]):
        for cursor in (1 << 53, 1 << 64, -7, "1e21", "9" * 5000):
            assert redis(*command, cursor) == b"-ERR invalid cursor\r\n", (command, cursor)


def test_cluster_commands_are_refused_as_in_redis(redis, real):
    """The commands with which clients probe for a cluster get the error of a Redis without cluster support."""
    requests = (["READONLY"], ["READWRITE"], ["ASKING"], ["CLUSTER", "SLOTS"])
    with RespClient(real) as theirs:
        assert redis.ask(*requests) == theirs.ask(*requests)


def replies(port, commands):
    ending = ("RESET", "CLIENT REPLY ON", "QUIT")
    with RespClient(port) as redis:
        redis.sock.sendall(b"".join(encode(it.split()) for it in (*commands, "ECHO a", "ECHO b", *ending)))
        return redis.sock.makefile("rb").read()


def test_client_reply_drops_what_redis_drops(port, real):
    """After CLIENT REPLY OFF or SKIP, a node suppresses the same replies as Redis."""
    modes = ["CLIENT REPLY OFF", "CLIENT REPLY SKIP"]
    commands = [*modes, "CLIENT REPLY ON", "RESET", "UNSUBSCRIBE", "SUBSCRIBE", "GET"]
    for sequence in product(modes, commands, ["PING", "RESET"]):
        assert replies(port, sequence) == replies(real, sequence), sequence
