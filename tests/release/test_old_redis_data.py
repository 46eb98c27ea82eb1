"""Redis values that a released daemon has stored are read completely by today's code, and can still be changed."""

from __future__ import annotations

import shlex

import pytest

from ..e2e.membership.invitations import invite
from ..e2e.redis.resp import RespClient, split_array
from ..e2e.redis.servers import free_port
from ..waiting import wait_until
from . import SCHEMA_4, SCHEMA_5
from .released import released, released_code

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


@pytest.mark.long
@pytest.mark.parametrize("commit", SCRIPTS)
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


@pytest.mark.long
def test_values_replicate_between_a_released_daemon_and_todays(daemons, tmp_path_factory):
    """Today's daemon reads what the released one wrote, and the released one reads the changes made to it."""
    writes, reads, changes = SCRIPTS[SCHEMA_5]
    old, new = daemons("old"), daemons("new")
    with released(released_code(SCHEMA_5, tmp_path_factory)):
        old_redis = start(old)
    with old_redis, start(new, "--seed", old.address) as new_redis:
        write(old_redis, writes)
        wait_until(lambda: reads == replies(new_redis, reads), what="today's daemon to show the values")
        assert changes == replies(new_redis, changes)
        changed = replies(new_redis, reads)
        wait_until(
            lambda: changed == replies(old_redis, reads), what="the released daemon to show the changes"
        )


def uses_rows(daemon) -> bool:
    with daemon.connect() as node:
        return node.status()["collection_rows"]


@pytest.mark.long
def test_rows_are_used_only_after_the_last_upgrade(daemons, tmp_path_factory):
    """Collections are stored as single packed values while any member is old, even if that member is down."""
    old, new = daemons("old"), daemons("new")
    with released(released_code(SCHEMA_5, tmp_path_factory)):
        old_redis = start(old)
    with old_redis, start(new, "--seed", old.address) as new_redis:
        daemons.await_links()
        write(new_redis, ["SADD tags mixed"])
        wait_until(
            lambda: ask(old_redis, "SMEMBERS tags") == {"mixed"}, what="the released daemon to read it"
        )
        old.kill()
        wait_until(lambda: new.state_of("old") == "dead", what="the released daemon to be missed")
        write(new_redis, ["SADD tags down"])
        assert not uses_rows(new)

        with start(old, "--seed", new.address) as upgraded_redis:
            daemons.await_links()
            wait_until(lambda: new.state_of("old") == "alive", what="the upgraded daemon to be back")
            write(new_redis, ["SADD tags upgraded"])
            assert uses_rows(new)
            members = {"mixed", "down", "upgraded"}
            wait_until(lambda: ask(upgraded_redis, "SMEMBERS tags") == members, what="the rows to arrive")
            assert uses_rows(old)


@pytest.mark.long
def test_only_a_cluster_without_collections_admits_a_released_daemon(daemons, tmp_path_factory):
    """After the first collection has been stored, both sides say why the released daemon cannot join."""
    code, new = released_code(SCHEMA_5, tmp_path_factory), daemons("new")
    with start(new) as redis:
        write(redis, ["SET text hello", "INCR visits", "HGETALL missing", "SREM missing member"])
        with released(code):
            early = daemons("early")
            with start(early, "--seed", new.address) as early_redis:
                wait_until(
                    lambda: ask(early_redis, "GET text") == "hello", what="the released daemon to join"
                )
        assert early.terminate() == 0
        wait_until(lambda: new.state_of("early") == "left", what="the released daemon to leave")

        write(redis, ["SADD tags first"])
        with released(code):
            early.launch("--seed", new.address)

        reason = "which a node of version 5 cannot read; upgrade that node"
        wait_until(lambda: reason in early.log.read_text(), what="the released daemon to log the reason")
        wait_until(lambda: reason in new.log.read_text(), what="today's daemon to log the reason")
        assert new.state_of("early") == "left"
        with new.connect() as node:
            wait_until(lambda: node.status()["refused"]["unsupported_version"] >= 6, what="further dials")
        assert "dial.refused" in early.log.read_text(), "only a failed handshake makes it back off"
        assert new.log.read_text().count("peer.refused") < 5


def test_a_released_daemon_is_refused_before_it_spends_its_ticket(daemons, tmp_path_factory):
    """A daemon too old to join exits with the remedy. Its single-use ticket still works after an upgrade."""
    code, new, late = released_code(SCHEMA_5, tmp_path_factory), daemons("new"), daemons("late")
    with start(new) as redis, new.connect() as node:
        write(redis, ["SADD tags first"])
        ticket = invite(new)
        with released(code):
            late.launch("--ticket", ticket)

        assert late.wait() != 0
        assert "upgrade that node to peernode 0.3 or later, and join again" in late.log.read_text()
        assert (len(node.members()), "joiner.granted" in new.log.read_text()) == (1, False)
        late.start("--ticket", ticket)
        wait_until(lambda: new.state_of("late") == "alive", what="the upgraded daemon to join")


def test_a_released_daemon_accepts_the_ticket_request_of_today(daemons, tmp_path_factory):
    """A released node admits a current one, although the join request has a field unknown to the release."""
    with released(released_code(SCHEMA_5, tmp_path_factory)):
        old = daemons("old").start()
    daemons("new").start("--ticket", invite(old))
    wait_until(lambda: old.state_of("new") == "alive", what="today's daemon to join")
