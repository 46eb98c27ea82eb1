"""Writes keys and commits transactions on sites."""

from ...waiting import wait_until
from ..harness.nat import Internet


def commit(net: Internet, site: str) -> None:
    with net[site].connect() as client:
        client.put("k", site, keyspace="bank")


def create_bank(net: Internet, *voters: str) -> None:
    with net["a"].connect() as a:
        a.create_keyspace("bank", "coordinated", voters=voters)
    commit(net, "a")


def await_key(net: Internet, name: str, key: str, *, exists: bool = True) -> None:
    with net[name].connect() as client:
        wait_until(lambda: bool(list(client.scan(key))) == exists, what=f"{key} on {name}")
