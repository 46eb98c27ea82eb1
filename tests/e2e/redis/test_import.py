"""Tests of `kv import redis://...`, from a real Redis server to the Redis port of a real daemon."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from redis import Redis

from peernode.protocol.collections.layout import HEADER_MAGIC
from peernode.protocol.limits import VALUE_BYTES_MAX

from ..harness.daemons import Daemons, daemons_in, environment
from .servers import free_port, real_redis

BINARY = bytes(range(256))
HOUR_S = 3600
PASSWORD = "s3cr/et@word"


class Move(NamedTuple):
    """The ports of a Redis server and of a daemon. Each test has a database of its own."""

    daemons: Daemons
    old_port: int
    new_port: int

    def databases(self, number: int) -> tuple[Redis, Redis]:
        return tuple(Redis("127.0.0.1", port, number, protocol=2) for port in (self.old_port, self.new_port))

    def run(self, number: int, *options: str, user: str = "") -> subprocess.CompletedProcess[str]:
        url = f"redis://{user}127.0.0.1:{self.old_port}/{number}"
        return self.daemons.command("kv", "import", url, *options)


@pytest.fixture(scope="module")
def move(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Move]:
    home = tmp_path_factory.mktemp("move")
    with daemons_in(home) as daemons, real_redis(home) as old_port:
        daemons("a").start("--redis", f"127.0.0.1:{(new_port := free_port())}")
        yield Move(daemons, old_port, new_port)


def test_redis_clients_find_every_type_with_its_ttl(move: Move) -> None:
    """Binary strings and collections of several parts arrive in the same database, and keep their TTLs."""
    old, new = move.databases(0)
    names = [b"%d\xff" % number for number in range(1500)]
    old.mset({BINARY: BINARY, "empty": "", "visits": 41, "largest": bytes(VALUE_BYTES_MAX)})
    old.hset("hash", mapping=dict.fromkeys(names, BINARY))
    old.hset("wide", mapping=dict.fromkeys(names[:30], bytes(200_000)))
    old.sadd("set", b"", *names)
    old.zadd("zset", {"low": "-inf", "tenth": 0.1, "huge": 1e300, **dict.fromkeys(names, 2)})
    for key in (BINARY, "hash", "set"):
        old.expire(key, HOUR_S)
    done = move.run(0)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert "for the keyspace redis\n" in done.stderr and "imported 8 keys" in done.stderr
    for key in old.keys("*"):
        assert (new.type(key), new.ttl(key)) == (old.type(key), pytest.approx(old.ttl(key), rel=0.02))
    assert new.mget(BINARY, "empty", "largest") == [BINARY, b"", bytes(VALUE_BYTES_MAX)]
    assert all(new.hgetall(key) == old.hgetall(key) for key in ("hash", "wide"))
    assert new.smembers("set") == old.smembers("set")
    assert new.zrange("zset", 0, -1, withscores=True) == old.zrange("zset", 0, -1, withscores=True)
    assert new.incr("visits") == 42


def test_a_repeated_import_leaves_nothing_stale_in_a_key(move: Move) -> None:
    """Members, TTLs and types that have changed in Redis are replaced."""
    old, new = move.databases(1)
    old.sadd("set", "kept", "removed")
    old.expire("set", HOUR_S)
    old.hset("was-hash", "field", "value")
    old.set("was-string", "value", ex=HOUR_S)
    assert move.run(1).returncode == 0
    old.srem("set", "removed")
    old.persist("set")
    old.delete("was-hash", "was-string")
    old.set("was-hash", "value")
    old.zadd("was-string", {"member": 1})
    assert move.run(1).returncode == 0
    assert (new.smembers("set"), new.ttl("set"), new.ttl("was-string")) == ({b"kept"}, -1, -1)
    assert (new.get("was-hash"), new.zrange("was-string", 0, -1)) == (b"value", [b"member"])


def test_keys_that_cannot_be_taken_are_named(move: Move) -> None:
    """Each of them is a failure unless it is excluded, and the other keys and members are imported."""
    old, new = move.databases(2)
    old.rpush("bad-list", "job")
    old.xadd("bad-stream", {"field": "value"})
    old.mset({"bad-size": bytes(VALUE_BYTES_MAX + 1), "bad-start": HEADER_MAGIC, "bad" * 400: 1, "good": 1})
    old.hset("bad-member", mapping={"large": bytes(VALUE_BYTES_MAX), "small": 1})
    done = move.run(2, "--json")
    named = {skipped["path"].encode() for skipped in json.loads(done.stdout)["skipped"]}
    assert (done.returncode, named) == (1, set(old.keys("bad*")))
    assert (new.keys(), new.hkeys("bad-member")) == ([b"bad-member", b"good"], [b"small"])
    assert "failed bad-list: the type list is not supported" in move.run(2).stderr
    assert move.run(2, "--exclude", "bad*").returncode == 0


def test_fields_keep_their_ttls(move: Move) -> None:
    """The source is the daemon's own port, because Redis has such TTLs only since 7.4."""
    _, source = move.databases(3)
    source.hset("hash", mapping={"brief": 1, "lasting": 2})
    source.hexpire("hash", HOUR_S, "brief")
    assert move._replace(old_port=move.new_port).run(3, "--keyspace", "redis/4").returncode == 0
    assert move.databases(4)[1].httl("hash", "brief", "lasting") == [pytest.approx(HOUR_S, rel=0.02), -1]


def test_a_dry_run_shows_progress_and_writes_nothing(move: Move) -> None:
    """Without a terminal, progress is printed in lines."""
    old, new = move.databases(5)
    old.mset(dict.fromkeys(map(str, range(10_001)), ""))
    assert "read 10000 of about 10001 keys" in move.run(5, "--dry-run").stderr
    assert new.dbsize() == 0


def test_the_password_is_never_shown(move: Move, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It comes from a file, the environment or the URL, for a user who may only read."""
    old, new = move.databases(6)
    old.hset("hash", "field", "value")
    old.execute_command("ACL SETUSER reader on ~* +@read +select", f">{PASSWORD}")
    (file := tmp_path / "password").write_text(PASSWORD + "\r\n")
    runs = [
        (0, move.run(6, "--redis-password-file", str(file), user="reader@")),
        (0, move.run(6, user=f"reader:{PASSWORD}@")),
        (1, move.run(6, user=f"reader:{PASSWORD}-wrong@")),
        (2, move.run(6, "--redis-password-file", PASSWORD, user="reader@")),
        (2, move.run(-1, user=f"reader:{PASSWORD}@")),
        (1, move._replace(old_port=free_port()).run(6, user=f":{PASSWORD}@")),
    ]
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    runs.append((0, move.run(6, user="reader@")))
    for code, done in runs:
        assert done.returncode == code and "s3cr" not in done.stdout + done.stderr, done.stderr
        assert "Traceback" not in done.stderr
    assert "--redis-password-file" in runs[2][1].stderr and new.hget("hash", "field") == b"value"


def test_a_missing_extra_is_named(move: Move) -> None:
    """Without redis-py, the command says what to install."""
    program = "import sys; sys.modules['redis'] = None; from peernode.__main__ import main; main()"
    command = [sys.executable, "-c", program, "kv", "import", f"redis://127.0.0.1:{move.old_port}"]
    done = subprocess.run(command, env=environment(move.daemons.home), capture_output=True, text=True)
    assert (done.returncode, "pip install redis" in done.stderr) == (1, True)
