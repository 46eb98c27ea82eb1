"""Tests of PUBLISH and SUBSCRIBE, compared with Redis and across several nodes."""

from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons
from .pubsub_steps import Step, play
from .resp import RespClient, encode
from .servers import free_port, real_redis

SUBSCRIBED: list[Step] = [
    (0, ("SUBSCRIBE", "a", "b", "a"), 3),
    (0, ("PSUBSCRIBE", "a*", "[b"), 2),
    (0, ("PING",), 1),
    (0, ("PING", "x"), 1),
    (0, ("GET", "a"), 1),
    (1, ("PUBSUB", "NUMSUB", "a", "b", "c"), 1),
    (1, ("PUBSUB", "NUMSUB"), 1),
    (1, ("PUBSUB", "NUMPAT"), 1),
    (1, ("PUBSUB", "CHANNELS", "a*"), 1),
    (1, ("PUBSUB", "CHANNELS", "a", "b"), 1),
    (1, ("PUBSUB", "NOSUCH"), 1),
    (1, ("PUBLISH", "a", "first"), 1),
    (0, (), 2),
    (1, ("PUBLISH", b"a\xff\n%41", "second"), 1),
    (0, (), 1),
    (1, ("PUBLISH", "nobody", "x"), 1),
    (1, ("PUBLISH", "a"), 1),
    (0, ("UNSUBSCRIBE", "a", "nothing"), 2),
    (0, ("PUNSUBSCRIBE", "nothing"), 1),
    (0, ("UNSUBSCRIBE",), 1),
    (0, ("UNSUBSCRIBE",), 1),
    (0, ("PUNSUBSCRIBE", "a*"), 1),
    (0, ("PUNSUBSCRIBE",), 1),
    (0, ("GET", "a"), 1),
    (0, ("SSUBSCRIBE", "s"), 1),
    (1, ("SPUBLISH", "s", "to a shard"), 1),
    (0, (), 1),
    (1, ("PUBLISH", "s", "to no subscriber"), 1),
    (1, ("PUBSUB", "SHARDNUMSUB", "s"), 1),
    (1, ("PUBSUB", "SHARDCHANNELS"), 1),
    (0, ("SUNSUBSCRIBE",), 1),
    (0, ("SUNSUBSCRIBE",), 1),
    (0, ("SUBSCRIBE", "again"), 1),
    (0, ("RESET",), 1),
    (1, ("PUBSUB", "CHANNELS"), 1),
    (0, ("SUBSCRIBE",), 1),
]


@pytest.mark.parametrize("protocol", [2, 3])
def test_pubsub_replies_match_redis(daemons: Daemons, tmp_path: Path, protocol: int) -> None:
    """Every publish/subscribe reply and message has the same bytes as in Redis."""
    port = free_port()
    daemons("n1").start("--redis", f"127.0.0.1:{port}")
    with real_redis(tmp_path) as theirs:
        assert play(port, protocol, SUBSCRIBED) == play(theirs, protocol, SUBSCRIBED)


@pytest.mark.fast
def test_subscribers_on_all_nodes_receive_messages_and_are_counted(daemons: Daemons) -> None:
    """A message reaches the clients of other nodes in order, and those of a dead node are not counted any more."""
    ports = free_port(), free_port()
    first = daemons("n1").start("--redis", f"127.0.0.1:{ports[0]}")
    second = daemons("n2").start("--redis", f"127.0.0.1:{ports[1]}", "--seed", first.address)
    with RespClient(ports[0]) as publisher, RespClient(ports[1]) as subscriber:
        subscriber("SUBSCRIBE", "news")
        subscriber("PSUBSCRIBE", "ne*")
        wait_until(lambda: publisher("PUBLISH", "news", "0") == b":2\r\n", what="both to be counted")
        publisher.ask(*(("PUBLISH", "news", f"{number}") for number in range(1, 100)))
        expected = [number for number in range(1, 100) for _ in range(2)]
        received: list[int] = []
        while len(received) < len(expected):
            received += [number] if (number := int(subscriber.answer().split(b"\r\n")[-2])) else []
        assert received == expected
        second.kill()
        none = b"*2\r\n$4\r\nnews\r\n:0\r\n"
        wait_until(lambda: publisher("PUBSUB", "NUMSUB", "news") == none, what="the subscriber count to be 0")


def test_a_fast_publisher_loses_nothing(daemons: Daemons) -> None:
    """A subscriber on another node receives every message of a large pipeline, while a second never reads."""
    ports = free_port(), free_port()
    first = daemons("n1").start("--redis", f"127.0.0.1:{ports[0]}")
    daemons("n2").start("--redis", f"127.0.0.1:{ports[1]}", "--seed", first.address)
    message = "x" * 100_000
    with (
        RespClient(ports[0]) as publisher,
        RespClient(ports[1]) as subscriber,
        RespClient(ports[1]) as sleeper,
    ):
        sleeper("SUBSCRIBE", "news")
        subscriber("SUBSCRIBE", "news")
        wait_until(lambda: publisher("PUBLISH", "news", "first") == b":2\r\n", what="both to be counted")
        publisher.sock.sendall(b"".join(encode(("PUBLISH", "news", message)) for _ in range(400)))
        received = 0
        while received < 400:
            received += len(subscriber.answer()) > len(message)
