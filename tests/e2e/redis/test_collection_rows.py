"""Two-node scenarios in which a collection must neither lose a member nor resurrect a removed one."""

import pytest

from ...waiting import wait_until
from .partitioned_pairs import cluster, on_both, pair, partitioned, run, sync

__all__ = ["cluster", "pair"]


def test_interleaved_adds_all_survive(pair):
    """When two connected nodes each add 400 members to one set, all 800 survive."""
    for number in range(400):
        for node, name in zip(pair, "ab", strict=True):
            node.sock.sendall(f"SADD both {name}{number}\r\n".encode())
        assert [node.answer() for node in pair] == [b":1\r\n"] * 2
    sync(pair)
    assert len(on_both(pair, "SMEMBERS both")) == 800


@pytest.mark.parametrize(
    "ending", ["DEL {0}", "PEXPIRE {0} 1", "RENAME {0} elsewhere", "SET {0} text,DEL {0}"]
)
def test_fields_of_a_removed_hash_are_not_resurrected(pair, ending):
    """A hash recreated on another node has none of the fields of the removed hash, nor its TTL."""
    a, b = pair
    key = ending.replace(" ", "").replace(",", "")
    run(a, f"HSET {key} user anna admin yes")
    sync(pair)
    run(a, *ending.format(key).split(","))
    sync(pair)
    wait_until(lambda: b("EXISTS", key) == b":0\r\n")
    run(b, f"HSET {key} cart 1")
    sync(pair)
    assert on_both(pair, f"HKEYS {key}") == ["cart"]
    assert [node("TTL", key) for node in pair] == [b":-1\r\n"] * 2


@pytest.mark.parametrize("command", ["SUNIONSTORE {0} {0}2", "RENAME {0}2 {0}", "COPY {0}2 {0} REPLACE"])
def test_members_of_a_replaced_set_do_not_return(pair, command):
    """Replacing a set immediately after another node wrote it leaves none of the old members."""
    a, b = pair
    key = command.split()[0]
    run(a, f"SADD {key} old")
    sync(pair)
    run(b, f"SADD {key}2 new", command.format(key))
    sync(pair)
    assert on_both(pair, f"SMEMBERS {key}") == ["new"]


def test_removed_members_do_not_use_up_a_size_limit(pair):
    """A sorted set with one member accepts any number of successive large members."""
    for number in range(300):
        run(pair[0], f"ZADD jobs {number} {number:01000}", f"ZREM jobs {number - 1:01000}")
    sync(pair)
    assert on_both(pair, "ZRANGE jobs 0 -1") == [f"{299:01000}"]


def test_the_expiry_of_a_field_deletes_no_other_field(cluster, pair):
    """When the only field that a node has of a hash expires, a field added concurrently elsewhere survives."""
    a, b = pair
    run(a, "HSET tokens short 1")
    with partitioned(cluster, pair):
        run(b, "HSET tokens lasting 1")
        run(a, "HPEXPIRE tokens 20 FIELDS 1 short")
        wait_until(lambda: a("EXISTS", "tokens") == b":0\r\n")
    assert on_both(pair, "HKEYS tokens") == ["lasting"]
