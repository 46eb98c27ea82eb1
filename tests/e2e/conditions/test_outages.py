"""What conditional requests do while members restart, crash or are cut off."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event

import pytest

from peernode import PeernodeError

from ...waiting import wait_until
from ..harness.patched_daemon import patched
from .conftest import Nodes

OK = b"+OK\r\n"
SLOW_START = patched("""
from peernode.protocol.recovery import write_gate
write_gate.LAST_REPORTS_S = 2.0
""")


@contextmanager
def counting_on(nodes, names):
    """Send INCR to these members without a pause, and yield the list of all replies."""
    replies, done = [], Event()

    def count(name):
        with nodes.redis(name) as redis:
            while not done.is_set():
                replies.append(redis("INCR", "orders"))

    with ThreadPoolExecutor() as pool:
        counters = [pool.submit(count, name) for name in names]
        try:
            nodes.wait_until(lambda: replies)
            yield replies
        finally:
            done.set()
    assert [counter.result() for counter in counters] == [None] * len(names)


@pytest.mark.parametrize("size", [2, 3])
def test_rolling_restart_causes_no_error(size):
    """The clients of the other members get every number once."""
    replies = []
    with Nodes(size) as nodes:
        for name in nodes.roles():
            with counting_on(nodes, [other for other in nodes.names if other != name]) as counted:
                nodes.restart(name)
            replies += counted
    assert sorted(replies) == sorted(b":%d\r\n" % (number + 1) for number in range(len(replies)))


def test_backup_takes_over_after_a_crash(three):
    """Only requests in flight can fail, and no number repeats."""
    decider, *others = three.roles()
    with counting_on(three, others) as replies:
        three.kill(decider)
        before = len(replies)
        three.wait_until(lambda: len(replies) > before + 50)
    numbers = [reply for reply in replies if reply.startswith(b":")]
    assert len(set(numbers)) == len(numbers) >= len(replies) - len(others)
    assert all(b"may or may not" in reply for reply in replies if reply not in numbers)


def test_member_that_is_cut_off_refuses_only_conditions(three):
    """The error and `health` name the decider. Plain commands, and scripts without a condition, keep working."""
    decider, backup, lone = three.roles()
    node = three.client(lone)
    three.partition([lone], [decider, backup])
    three.wait_until(lambda: node.status()["state"] == "isolated")
    with pytest.raises(PeernodeError, match=f"cannot be reached: {decider}") as refusal:
        node.put("k", "v", if_absent=True)
    assert (refusal.value.code, node.get("k")) == ("unavailable", None)
    assert "--conditions available" in refusal.value.hint and f"forget {decider}" in refusal.value.hint
    assert any("refuses conditional requests" in reason for reason in node.call("node.health")["reasons"])
    assert node.call("kv.put", key="k", value="v", if_absent=True, decide="available")["decided"] == "local"
    with three.redis(lone) as redis:
        replies = redis.ask(
            *(["SETNX", "a", 1], ["SET", "a", 2], ["INCR", "a"], ["GET", "a"]),
            ["EVAL", "return redis.call('GET', KEYS[1])", 1, "a"],
            ["EVAL", "redis.call('SET', KEYS[1], 3) return redis.pcall('GET', KEYS[1])", 1, "a"],
            *(["MULTI"], ["SET", "b", 1], ["EXPIRE", "b", 60], ["EXEC"], ["GET", "a"]),
        )
    assert [reply.split()[0] for reply in replies] == (
        b"-CLUSTERDOWN +OK -CLUSTERDOWN $1 $1 -CLUSTERDOWN +OK +QUEUED +QUEUED *2 $1".split()
    )
    assert replies[-1] == b"$1\r\n2\r\n"
    with three.redis(backup) as redis:
        assert redis("SET", "a", 1, "NX") == OK


def test_weaker_modes_and_the_release_of_a_lost_decider():
    """A mode applies to its keyspace alone. `forget` lets the survivor of a pair decide."""
    with Nodes(2, conditions=["redis=available", "cache=local"]) as nodes:
        decider, other = nodes.roles()
        node = nodes.client(other)
        assert node.status()["conditions"]["keyspace_modes"] == {"redis": "available", "cache": "local"}
        assert node.call("kv.put", key="k", value="v", if_absent=True, keyspace="cache")["decided"] == "local"
        nodes.kill(decider)
        nodes.wait_until(lambda: node.status()["links"] == 0)
        with nodes.redis(other) as redis:
            assert redis("SET", "k", 1, "NX") == OK
        with pytest.raises(PeernodeError, match=decider):
            node.put("k", "v", if_absent=True)
        node.call("cluster.forget", name=decider)
        assert (
            nodes.wait_until(lambda: node.call("kv.put", key="k", value="v", if_absent=True))["decided"]
            == "cluster"
        )


def test_select_does_not_escape_a_stricter_mode():
    """A script is refused, and a transaction takes the strictest mode of its databases."""
    with Nodes(2, conditions=["redis=local"]) as nodes:
        decider, other = nodes.roles()
        nodes.kill(decider)
        nodes.wait_until(lambda: nodes.client(other).status()["links"] == 0)
        with nodes.redis(other) as redis:
            assert b"stricter" in redis("EVAL", "redis.call('SELECT', 1) return redis.call('INCR', 'n')", 0)
            assert redis.ask(["MULTI"], ["SELECT", 1], ["INCR", "n"], ["EXEC"])[-1].startswith(
                b"-CLUSTERDOWN"
            )
            assert redis("INCR", "n") == b":1\r\n"


def test_only_a_confirmed_decision_publishes(three):
    """A decider that has just been cut off still runs a script, but its subscribers never hear of that."""
    decider, *others = three.roles()
    script = "return redis.call('PUBLISH', 'winners', ARGV[1]) + redis.call('INCR', 'n')"
    with three.redis(decider) as subscriber, three.redis(decider) as redis:
        subscriber("SUBSCRIBE", "winners")
        assert redis("EVAL", script, 0, "confirmed").startswith(b":")
        three.partition([decider], others)
        assert redis("EVAL", script, 0, "unconfirmed").startswith(b"-")
        redis("PUBLISH", "winners", "plain")
        assert [subscriber.answer().split()[-1] for _ in range(2)] == [b"confirmed", b"plain"]


HASH_LOCK = """
if redis.call('EXISTS', KEYS[1]) == 1 then return 0 end
return redis.call('HSET', KEYS[1], ARGV[1], 1)
"""


def test_unconfirmed_writes_do_not_apply_late(three):
    """A lock with a field for each owner gets no second holder when the old decider returns, and a counter stays."""
    decider, backup, arbiter = three.roles()
    with three.redis(decider) as old, three.redis(backup) as new:
        assert old("INCRBY", "stock", 5) == b":5\r\n"
        three.partition([decider], [backup, arbiter])
        late = old.ask(["EVAL", HASH_LOCK, 1, "lock", "first"], ["GETDEL", "stock"])
        assert [reply[:1] for reply in late] == [b"-", b"-"]
        three.wait_until(lambda: three.client(backup).status()["conditions"]["decider"] == backup)
        assert new.ask(["EVAL", HASH_LOCK, 1, "lock", "second"], ["DECR", "stock"]) == [b":1\r\n", b":4\r\n"]
        three.heal()
        three.wait_converged()
        for redis in (old, new):
            assert redis.ask(["HKEYS", "lock"], ["GET", "stock"]) == [
                b"*1\r\n$6\r\nsecond\r\n",
                b"$1\r\n4\r\n",
            ]


def accepts_clients(daemon):
    with suppress(PeernodeError), daemon.connect():
        return True


def test_condition_sees_an_earlier_write_that_waits_for_the_start(daemons):
    """A member that has just started queues plain writes, here until it gives up on the clock of a stopped member."""
    members = {daemon.name: daemon for daemon in daemons.start("abcd")}
    with members["a"].connect() as node:
        wait_until(lambda: node.status()["conditions"]["backup"], what="a decider and its backup")
        roles = node.status()["conditions"]
    restarted, killed = (
        it for name, it in members.items() if name not in (roles["decider"], roles["backup"])
    )
    killed.kill()
    assert restarted.terminate() == 0
    restarted.launch(prefix=SLOW_START)
    wait_until(lambda: accepts_clients(restarted))
    with restarted.connect() as node:
        write = {"key": "k", "value": "1"}
        plain, conditional = node.call_many([("kv.put", write), ("kv.put", write | {"if_absent": True})])
    assert "version" in plain
    assert isinstance(conditional, PeernodeError) and conditional.code == "exists"
