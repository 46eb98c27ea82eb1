"""Redis values that a released daemon has stored are read completely by today's code, and can still be changed."""

import shlex

import pytest

from ..e2e.redis.resp import RespClient, split_array
from ..e2e.redis.servers import free_port
from ..waiting import wait_until
from . import SCHEMA_4, SCHEMA_5
from .released import release_cases, released, released_code

pytestmark = pytest.mark.slow

YEAR_2100 = "4102444800"
MANY = [f"m{number:03}" for number in range(300)]

HASHES_AND_COUNTERS = (
    "SET text hello",
    "HSET user name anna admin yes visits 1 empty ''",
    "HDEL user admin",
    "HINCRBY user visits 2",
    f"EXPIREAT user {YEAR_2100}",
    f"HSET wide {' '.join(f'{field} {field}' for field in MANY)}",
    "HSET recreated old 1",
    "DEL recreated",
    "HSET recreated new 1",
    "HSET deleted field 1",
    "DEL deleted",
    "INCRBY visits 40",
    "DECR visits",
    f"EXPIREAT visits {YEAR_2100}",
    "INCRBY reset 40",
    "SET reset 1",
    "INCR reset",
    "INCRBY dropped 40",
    "DEL dropped",
)
HASHES_AND_COUNTERS_READ = {
    "GET text": "hello",
    "HGETALL user": {"name": "anna", "visits": "3", "empty": ""},
    "TYPE user": "hash",
    "EXPIRETIME user": YEAR_2100,
    "HGETALL wide": {field: field for field in MANY},
    "HGETALL recreated": {"new": "1"},
    "EXISTS deleted dropped": "0",
    "MGET visits reset": ["39", "2"],
    "EXPIRETIME visits": YEAR_2100,
}
HASHES_AND_COUNTERS_CHANGED = {
    "HINCRBY user visits 1": "4",
    "HDEL user empty": "1",
    "HGETALL user": {"name": "anna", "visits": "4"},
    "EXPIRETIME user": YEAR_2100,
    "INCR visits": "40",
    "INCR dropped": "1",
}

COLLECTIONS = (
    f"SADD tags removed {' '.join(MANY)}",
    "SREM tags removed",
    "ZADD scores 1.5 anna -inf bob 3 carol 9 removed",
    "ZREM scores removed",
    "ZINCRBY scores 1 anna",
    f"EXPIREAT scores {YEAR_2100}",
    "HSET session token t user anna expired x",
    f"HEXPIREAT session {YEAR_2100} FIELDS 1 token",
    "HPEXPIRE session 1 FIELDS 1 expired",
)
COLLECTIONS_READ = {
    "SMEMBERS tags": set(MANY),
    "TYPE tags": "set",
    "ZRANGE scores 0 -1 WITHSCORES": ["bob", "-inf", "anna", "2.5", "carol", "3"],
    "TYPE scores": "zset",
    "EXPIRETIME scores": YEAR_2100,
    "HGETALL session": {"token": "t", "user": "anna"},
    "HEXPIRETIME session FIELDS 2 token user": [YEAR_2100, "-1"],
}
COLLECTIONS_CHANGED = {
    "SADD tags new m000": "1",
    "SREM tags m001": "1",
    "SMEMBERS tags": {*MANY, "new"} - {"m001"},
    "ZADD scores 2 dave": "1",
    "ZREM scores bob": "1",
    "ZRANGE scores 0 -1": ["dave", "anna", "carol"],
    "HSET session cart 1": "1",
    "HEXPIRETIME session FIELDS 2 token cart": [YEAR_2100, "-1"],
}

SCRIPTS = {
    SCHEMA_4: (HASHES_AND_COUNTERS, HASHES_AND_COUNTERS_READ, HASHES_AND_COUNTERS_CHANGED),
    SCHEMA_5: (
        HASHES_AND_COUNTERS + COLLECTIONS,
        HASHES_AND_COUNTERS_READ | COLLECTIONS_READ,
        HASHES_AND_COUNTERS_CHANGED | COLLECTIONS_CHANGED,
    ),
}
"""For each release: the writes, the expected replies to reads, and the expected replies to further changes."""


def decode(reply: bytes):
    """Convert a RESP2 reply to a string or a list of strings."""
    if reply.startswith(b"*"):
        return [decode(part) for part in split_array(reply)]
    header, _, body = reply.decode().partition("\r\n")
    return body.removesuffix("\r\n") if body else header[1:]


def ask(redis: RespClient, command: str):
    """Run a command. The result is a dict or a set where Redis promises no order."""
    reply = decode(redis(*shlex.split(command)))
    if isinstance(reply, list) and command.startswith("HGETALL"):
        return dict(zip(reply[::2], reply[1::2], strict=True))
    return set(reply) if command.startswith("SMEMBERS") else reply


def replies(redis: RespClient, commands):
    return {command: ask(redis, command) for command in commands}


def write(redis: RespClient, commands) -> None:
    for command in commands:
        reply = redis(*shlex.split(command))
        assert not reply.startswith(b"-"), f"{command}: {reply!r}"


def start(daemon, *options: str) -> RespClient:
    port = free_port()
    daemon.start("--redis", f"127.0.0.1:{port}", *options)
    return RespClient(port)


@pytest.mark.parametrize("commit", [pytest.param(SCHEMA_4, marks=pytest.mark.long), SCHEMA_5])
def test_stored_values_survive_the_upgrade(daemons, tmp_path_factory, commit):
    """Members, scores, counts and expiry times are kept, also when the first write converts a value to rows."""
    writes, reads, changes = SCRIPTS[commit]
    daemon = daemons("a")
    with released(released_code(commit, tmp_path_factory)), start(daemon) as redis:
        write(redis, writes)
        wait_until(lambda: reads == replies(redis, reads), what="the released daemon to show its values")
        keys = sorted(ask(redis, "KEYS *"))
    assert daemon.terminate() == 0

    with start(daemon) as redis:
        assert reads == replies(redis, reads)
        assert (keys, str(len(keys))) == (sorted(ask(redis, "KEYS *")), ask(redis, "DBSIZE"))
        assert not uses_rows(daemon)
        assert changes == replies(redis, changes)
        assert uses_rows(daemon)
        changed = replies(redis, reads)
    assert daemon.terminate() == 0

    with start(daemon) as redis:
        assert changed == replies(redis, reads)


def uses_rows(daemon) -> bool:
    with daemon.connect() as node:
        return node.status()["collection_rows"]


@pytest.mark.long
def test_packed_values_survive_the_upgrade_of_a_cluster(daemons, tmp_path_factory):
    """A node converts them while the other is still down and recorded as old. That one then reads the changes."""
    writes, reads, changes = SCRIPTS[SCHEMA_5]
    a, b = daemons("a"), daemons("b")
    with (
        released(released_code(SCHEMA_5, tmp_path_factory)),
        start(a) as first,
        start(b, "--seed", a.address) as second,
    ):
        write(first, writes)
        wait_until(lambda: reads == replies(second, reads), what="the values to replicate")
    b.kill()
    assert a.terminate() == 0

    with start(a) as first:
        assert reads == replies(first, reads)
        assert changes == replies(first, changes)
        changed = replies(first, reads)
        with start(b, "--seed", a.address) as second:
            wait_until(lambda: changed == replies(second, reads), what="the changes to replicate")


@pytest.mark.long
@pytest.mark.parametrize("commit", release_cases(since=SCHEMA_4))
def test_values_in_a_released_backup_are_restored(daemons, tmp_path_factory, tmp_path, commit):
    """Collections, whether packed or in rows, and counters can be read and changed in a new cluster."""
    writes, reads, changes = SCRIPTS.get(commit, SCRIPTS[SCHEMA_5])
    old, backup = daemons("a"), str(tmp_path / "backup.jsonl")
    with released(released_code(commit, tmp_path_factory)), start(old) as redis:
        write(redis, writes)
        wait_until(lambda: reads == replies(redis, reads), what="the released daemon to show its values")
        assert (done := daemons.command("backup", backup)).returncode == 0, done
    assert old.terminate() == 0

    with start(daemons("a", "other")) as redis:
        assert (done := daemons.command("--cluster", "other", "restore", backup)).returncode == 0, done
        assert reads == replies(redis, reads)
        assert changes == replies(redis, changes)
