"""Tests of the Redis frontend on a node whose disk is full."""

from ..harness.daemons import Daemons
from ..harness.full_disk import small_disk
from .resp import RespClient
from .servers import free_port

VALUE = b"x" * 60_000


def test_full_disk_rejects_writes_and_serves_stored_data(daemons: Daemons) -> None:
    """On a full disk, a write and the read pipelined after it both fail. Earlier data remains readable."""
    a, port = daemons("a"), free_port()
    with small_disk(a.directory):
        try:
            a.start("--redis", str(port))
            with RespClient(port) as redis:
                accepted = 0
                while (replies := redis.ask(("SET", f"k{accepted}", VALUE), ("STRLEN", f"k{accepted}")))[
                    0
                ] == b"+OK\r\n":
                    accepted += 1
                assert [it[:8] for it in replies] == [b"-MISCONF", b"-MISCONF"]
                assert redis.ask(("EXISTS", f"k{accepted}"), ("STRLEN", f"k{accepted - 1}")) == [
                    b":0\r\n",
                    b":60000\r\n",
                ]
        finally:
            a.kill()


def test_batches_on_a_full_disk_report_what_was_stored(daemons: Daemons) -> None:
    """Exactly the acknowledged SETs of a pipeline are stored, and FLUSHDB succeeds only if it deleted all keys."""
    a, port = daemons("a"), free_port()
    with small_disk(a.directory):
        try:
            a.start("--redis", str(port))
            with RespClient(port) as redis:
                replies: list[bytes] = []
                while set(replies) <= {b"+OK\r\n"}:
                    keys = [b"%0900d" % (len(replies) + at) for at in range(50)]
                    replies += redis.ask(*(("SET", key, "v") for key in keys))
                exists = redis.ask(*(("EXISTS", key) for key in keys))
                for reply, count in zip(replies[-len(keys) :], exists, strict=True):
                    assert (reply[:8], count) in ((b"+OK\r\n", b":1\r\n"), (b"-MISCONF", b":0\r\n"))
                assert redis("FLUSHDB").startswith(b"-MISCONF") or redis("KEYS", "*") == b"*0\r\n"
        finally:
            a.kill()
