"""What a member with a full disk applies, frees and acknowledges."""

from contextlib import suppress

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from ..harness.full_disk import enlarge
from ..harness.shard_deadlines import TOLERATES_STALLS
from ..redis.resp import RespClient
from ..redis.servers import free_port
from ..storage.small_disks import exhaust, fill_with_keys, start

__all__ = ["start"]

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]


def error_code(node: Client, key: str, keyspace: str) -> str | None:
    try:
        node.put(key, "second", keyspace=keyspace)
    except PeernodeError as error:
        return error.code
    return None


def test_a_full_member_keeps_a_key_whose_new_name_it_cannot_store(start) -> None:
    """A rename and a transaction arrive whole or not at all, while a later delete still frees space."""
    _, b = (
        start("a", "--redis", f"127.0.0.1:{(port := free_port())}"),
        start("b", "--redis", f"127.0.0.1:{(full_port := free_port())}", is_small=True),
    )
    with RespClient(port) as redis, RespClient(full_port) as full:
        redis.ask(
            ("MSET", "old", "v", "draft", "v", "moved", "v", "plain", "v"),
            ("SADD", "set", "m"),
            ("WAIT", 1, 20_000),
        )
        exhaust(b)

        assert redis("RENAME", "old", "new") == b"+OK\r\n"
        redis.ask(("RENAME", "draft", "final"))
        assert redis("SET", "final", "overwritten") == b"+OK\r\n"
        redis.ask(("MULTI",), ("DEL", "moved"), ("SET", "target", "v"), ("EXEC",))
        assert redis("SMOVE", "set", "other", "m") == b":1\r\n"
        redis.ask(("SET", "unseen", "v"), ("SET", "brief", "v", "PX", 20))
        wait_until(lambda: redis("EXISTS", "brief") == b":0\r\n")  # so that the delete has a later timestamp
        assert redis("DEL", "plain", "unseen") == b":2\r\n"
        wait_until(lambda: full("EXISTS", "plain") == b":0\r\n", timeout_s=60)
        assert full("EXISTS", "old", "draft", "moved", "set") == b":4\r\n"

        enlarge(b.directory)
        wait_until(lambda: full("EXISTS", "new", "target", "other") == b":3\r\n")
        wait_until(lambda: full("EXISTS", "old", "moved", "set") == b":0\r\n")


def test_deleting_frees_the_values_of_an_earlier_run(start) -> None:
    """The keys of a `manual` keyspace that filled the disk before a restart give their space back."""
    a = start("a", is_small=True)
    with a.connect() as node:
        node.create_keyspace("data", policy="manual")
        keys = fill_with_keys(node, 100_000, "data")
    assert a.terminate() == 0

    with a.start(prefix=TOLERATES_STALLS).connect() as node:
        for key in keys:
            assert node.delete(key, keyspace="data")
        for number in range(len(keys) // 2):
            node.put(f"new{number}", bytes(100_000), keyspace="data")


def test_a_restarted_full_member_accepts_no_second_first_write(start) -> None:
    """It has room again, but has not yet fetched the first write."""
    a, b = start("a"), start("b", is_small=True)
    with a.connect() as on_a:
        on_a.create_keyspace("once", policy="fww")
        on_a.put("k", "v", keyspace="implicit", acks=1)
        exhaust(b)
        on_a.put_many((f"missed{number}", bytes(200_000)) for number in range(150))
        on_a.put("owner", "first", keyspace="once")
    b.kill()

    with b.start(prefix=TOLERATES_STALLS).connect() as on_b:

        def deletes() -> bool:
            with suppress(PeernodeError):
                return on_b.delete("k", keyspace="implicit")
            return False

        def is_refused_for_good() -> bool:
            code = error_code(on_b, "owner", "once")
            assert code is not None
            return code == "exists"

        wait_until(lambda: on_b.status()["links"] == 1)
        wait_until(deletes)
        enlarge(b.directory, 256)
        wait_until(is_refused_for_good, timeout_s=60)
