"""Checks that three nodes, with a coordinated keyspace `bank`, work as one cluster."""

import pytest

from peernode.client import Conflict

from ..e2e.harness.clusters import value
from ..e2e.harness.daemons import Daemon
from ..waiting import DEADLINE_S, wait_until


def reaches_all(node: Daemon) -> bool:
    with node.connect() as client:
        members = client.members()
    return len(members) == 3 and all(member["state"] == "alive" and member["reached"] for member in members)


def digest(node: Daemon) -> str:
    with node.connect() as client:
        return client.status()["digest"]


def check_exchange(one: Daemon, other: Daemon) -> None:
    """Assert that writes, events, transactions and locks work in both directions between two nodes."""
    for here, there in ((one, other), (other, one)):
        with here.connect() as writer, there.connect() as reader, reader.subscribe("news") as news:
            writer.put("shared", here.name)
            wait_until(lambda r=reader, name=here.name: value(r, "shared") == name.encode())
            writer.delete("shared")
            wait_until(lambda r=reader: value(r, "shared") is None)
            writer.publish("news", here.name)
            event = news.hear(DEADLINE_S)
            assert event is not None and (event.data, event.origin) == (here.name.encode(), here.name)

            with writer.transaction("bank") as t:
                t.put("shared", here.name)
            assert [item and item.value for item in reader.snapshot(["shared"], keyspace="bank")] == [
                here.name.encode()
            ]
            lease = writer.acquire("job")
            with pytest.raises(Conflict):
                reader.acquire("job")
            writer.release(lease)
            later = reader.acquire("job")
            assert later.fence > lease.fence
            reader.release(later)
