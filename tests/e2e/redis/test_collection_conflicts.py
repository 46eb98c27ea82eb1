"""Commands on one collection that two nodes accept during a partition, and what clients see once it has healed."""

from itertools import product

import pytest

from ...waiting import wait_until
from .partitioned_pairs import cluster, on_both, pair, partitioned, run, sync
from .resp import RespClient, split_array

__all__ = ["cluster", "pair"]

FAR_S = 4_000_000_000


def time_of(node: RespClient) -> list[int]:
    return [int(part.split()[1]) for part in split_array(node("TIME"))]


def test_a_new_deadline_for_a_field_undoes_no_other_write(cluster, pair):
    """Changing a hash field's TTL does not undo a concurrent delete or update.

    For example, one node logs a user out or changes a token, while the other node extends the old token.
    """
    a, b = pair
    changes = {
        "DEL {}": [],
        "HDEL {} token": ["anna"],
        "HSET {} token new": ["anna", "new"],
        "TYPE {}": ["anna", "old"],
    }
    refreshes = {f"HEXPIREAT {{}} {FAR_S} FIELDS 1 token": FAR_S, "HPERSIST {} FIELDS 1 token": -1}
    cases = {
        (change + refresh).replace(" ", "").replace("{}", ""): (change, refresh)
        for change in changes
        for refresh in refreshes
    }
    for key in cases:
        run(a, f"HSET {key} user anna token old", f"HEXPIRE {key} 3600 FIELDS 1 token")
    with partitioned(cluster, pair):
        run(a, *(change.format(key) for key, (change, _) in cases.items()))
        run(b, *(refresh.format(key) for key, (_, refresh) in cases.items()))
    for key, (change, refresh) in cases.items():
        assert on_both(pair, f"HVALS {key}") == changes[change], key
        if "old" in changes[change]:
            assert a("HEXPIRETIME", key, "FIELDS", 1, "token") == b"*1\r\n:%d\r\n" % refreshes[refresh]


def test_a_hash_that_is_created_with_a_field_deadline_is_reported(cluster, pair):
    """Creating a hash with a field TTL publishes `hset` on the other node.

    That node receives only the row with the refreshed TTL, in one commit with the hash's header.
    """
    a, b = pair
    with RespClient(cluster[1][1]) as listener:
        listener.ask(("CONFIG", "SET", "notify-keyspace-events", "KA"), ("SUBSCRIBE", "__keyspace@0__:timed"))
        run(a, "MULTI", "HSET timed f 1", "HEXPIRE timed 3600 FIELDS 1 f", "EXEC")
        sync(pair)
        run(a, "DEL timed")
        assert split_array(listener.answer())[2] == b"$4\r\nhset\r\n"
    run(b, "CONFIG SET notify-keyspace-events g")


@pytest.mark.parametrize(
    ("command", "reply", "left"),
    [
        ("FLUSHDB", b"+OK", []),
        ("SETNX {} text", b":0", ["late"]),
        ("APPEND {} text", b"-WRONGTYPE", ["late"]),
    ],
)
def test_commands_see_a_set_whose_header_is_not_repaired_yet(cluster, pair, command, reply, left):
    """Commands see a set member that survived a concurrent DEL, even before the set's header is repaired.

    The key is listed again only a second or two after the member arrives.
    """
    a, b = pair
    key = command.split()[0]
    run(a, f"SADD {key} early")
    with partitioned(cluster, pair):
        run(a, f"DEL {key}")
        deleted_at = time_of(a)
        wait_until(lambda: time_of(b) > deleted_at)
        run(b, f"SADD {key} late")
    assert a(*command.format(key).split()).startswith(reply)
    sync(pair)
    assert on_both(pair, f"SMEMBERS {key}") == left


def test_a_field_that_is_expired_at_once_deletes_no_other_field(cluster, pair):
    """Emptying a hash with a zero field TTL does not delete a field added concurrently on another node."""
    a, b = pair
    run(a, "HSET leases short 1")
    with partitioned(cluster, pair):
        run(b, "HSET leases lasting 1")
        run(a, "HPEXPIRE leases 0 FIELDS 1 short")
    assert on_both(pair, "HKEYS leases") == ["lasting"]


def test_watch_sees_the_expiry_of_a_field(pair):
    """As in Redis, the expiry of a field in a watched hash aborts the transaction once the node notices it."""
    a, _ = pair
    a.ask(
        ("HSET", "watched", "short", 1, "lasting", 1),
        ("HPEXPIRE", "watched", 500, "FIELDS", 1, "short"),
        ("WATCH", "watched"),
    )
    run(a, "HSET witness later 1", "HPEXPIRE witness 600 FIELDS 1 later")
    wait_until(lambda: a("KEYS", "witness") == b"*0\r\n")
    assert a.ask(("MULTI",), ("EXEC",))[1] == b"*-1\r\n"


def test_a_field_deadline_in_the_past_is_reported_as_a_removal(cluster, pair):
    """A field expiry in the past publishes `hdel`, and also `del` for the last field, as in Redis 7.4."""
    a, _ = pair
    with RespClient(cluster[1][0]) as listener:
        listener.ask(("CONFIG", "SET", "notify-keyspace-events", "KA"), ("SUBSCRIBE", "__keyspace@0__:past"))
        for command in (
            "HSET past f 1 g 1",
            "HEXPIRE past 0 FIELDS 1 f",
            "HEXPIRE past 0 FIELDS 1 g",
            "SET past 1",
        ):
            run(a, command)
        events = [split_array(listener.answer())[2].split()[1] for _ in range(5)]
    run(a, "CONFIG SET notify-keyspace-events g")
    assert events == [b"hset", b"hdel", b"hdel", b"del", b"set"]


def test_storing_an_empty_result_is_reported_as_a_delete(cluster, pair):
    """Storing an empty result publishes `del` instead of `zunionstore` or `sdiffstore`, as in Redis."""
    a, _ = pair
    with RespClient(cluster[1][0]) as listener:
        listener.ask(
            ("CONFIG", "SET", "notify-keyspace-events", "KA"), ("SUBSCRIBE", "__keyspace@0__:result")
        )
        for command in (
            "SADD result 1",
            "ZUNIONSTORE result 1 none",
            "SADD result 1",
            "SDIFFSTORE result none",
        ):
            run(a, command)
        events = [split_array(listener.answer())[2].split()[1] for _ in range(4)]
    run(a, "CONFIG SET notify-keyspace-events g")
    assert events == [b"sadd", b"del", b"sadd", b"del"]


def test_a_stale_ttl_does_not_reach_a_later_login(cluster, pair):
    """A TTL change for an old hash does not apply to a new hash created concurrently under the same key.

    For example, one node ends a login session and starts another, while the other node extends the old session.
    """
    a, b = pair
    logouts = {
        "del": ["DEL {}", "HSET {} new 1"],
        "hdel": ["HDEL {} old", "HSET {} new 1"],
        "rename": ["HSET {}:next new 1", "RENAME {}:next {}"],
        "expiry": ["PEXPIRE {} 1", "HSET {} new 1"],
    }
    refreshes = {"expire": f"EXPIREAT {{}} {FAR_S + 1}", "persist": "PERSIST {}"}
    cases = {
        f"{logout}:{refresh}:{own}": (logout, refresh, own)
        for logout, refresh, own in product(logouts, refreshes, (-1, FAR_S))
    }
    for key, (_, refresh, _) in cases.items():
        run(a, f"HSET {key} old 1", f"EXPIRE {key} 3600" if refresh == "persist" else f"TYPE {key}")
    with partitioned(cluster, pair):
        for key, (logout, _, own) in cases.items():
            end, start = (it.replace("{}", key) for it in logouts[logout])
            run(a, end)
            wait_until(lambda key=key, logout=logout: logout == "rename" or a("EXISTS", key) == b":0\r\n")
            run(a, start, f"EXPIREAT {key} {own}" if own > 0 else f"TYPE {key}")
        logged_in_at = time_of(a)
        wait_until(lambda: time_of(b) > logged_in_at)
        run(b, *(refreshes[refresh].format(key) for key, (_, refresh, _) in cases.items()))
    for node in pair:
        deadlines = {key: int(node("EXPIRETIME", key)[1:]) for key in cases}
        assert deadlines == {key: own for key, (_, _, own) in cases.items()}
    assert all(on_both(pair, f"HKEYS {key}") == ["new"] for key in cases)


def test_a_new_hash_keeps_its_ttl_after_an_unseen_delete(cluster, pair):
    """A field and a key TTL that are written after a concurrent, unseen DEL both survive it."""
    a, b = pair
    run(a, "HSET relogin old 1")
    with partitioned(cluster, pair):
        run(a, "DEL relogin")
        deleted_at = time_of(a)
        wait_until(lambda: time_of(b) > deleted_at)
        run(b, "HSET relogin new 1", f"EXPIREAT relogin {FAR_S}")
    assert on_both(pair, "HKEYS relogin") == ["new"]
    assert [node("EXPIRETIME", "relogin") for node in pair] == [b":%d\r\n" % FAR_S] * 2


def test_a_moved_member_survives_an_earlier_removal_from_the_target(cluster, pair):
    """SMOVE wins against an earlier, unseen removal of the member from the target set.

    The moving node still sees the member in the target. Unless it rewrites the member, neither set keeps it.
    """
    a, b = pair
    run(a, "SADD pending job other", "SADD running job other")
    with partitioned(cluster, pair):
        run(a, "SREM running job")
        seconds, microseconds = time_of(a)
        wait_until(lambda: time_of(b) > [seconds + 1, microseconds])
        run(b, "SMOVE pending running job")
    assert sorted(on_both(pair, "SMEMBERS running")) == ["job", "other"]
