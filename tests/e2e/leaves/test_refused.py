"""A write whose grant is removed before its upload stays readable in `local/refused`, whatever its size."""

from collections.abc import Iterator
from contextlib import contextmanager

from peernode.client.blobs import Blobs

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import REFUSED, add_leaf, start_leaf, ungrant, values_of
from ..harness.ordering import await_in_sync
from ..redis.resp import RespClient
from ..redis.servers import free_port
from .blob_traffic import content, put_blob, read_blob


@contextmanager
def losing_grant(daemons: Daemons, keyspace: str, *options: str) -> Iterator[Daemon]:
    """Yield a leaf that is cut off. After the block, it connects again and finds its grant removed."""
    hub = daemons("hub").start()
    await_in_sync(leaf := add_leaf(daemons, hub, "shop", f"write {keyspace}", options=options))
    hub.terminate()
    yield leaf
    leaf.terminate()
    ungrant(hub.start(listen=hub.address), "shop", f"write {keyspace}")
    start_leaf(leaf)
    wait_until(lambda: values_of(leaf, REFUSED), what="the refusal")


def test_a_refused_value_keeps_its_blob(daemons: Daemons) -> None:
    """Chunks belong to one keyspace, so they have to follow the value."""
    with losing_grant(daemons, "scans") as leaf, leaf.connect() as site:
        ref = put_blob(site, "scans", "a", content(1))
    with leaf.connect() as site:
        wait_until(lambda: Blobs(site, "local/refused").state(ref).is_complete)
        assert read_blob(site, "local/refused", "scans/a") == content(1)


def test_a_refused_collection_that_is_too_large_for_a_value_keeps_its_members(daemons: Daemons) -> None:
    """Each one gets a key of its own."""
    port, fields = free_port(), {b"a": b"1" * 200_000, b"b": b"2" * 200_000}
    with losing_grant(daemons, "redis", "--redis", f"127.0.0.1:{port}") as leaf, RespClient(port) as till:
        for name, value in fields.items():
            assert till("HSET", "sales", name, value) == b":1\r\n"
    with leaf.connect() as site:
        kept = {it.key: it.value for it in site.scan("redis/sales/", keyspace="local/refused")}
    assert kept == {b"redis/sales/" + name: value for name, value in fields.items()}
