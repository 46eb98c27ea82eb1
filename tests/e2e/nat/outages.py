"""Cuts a site off for a while."""

from collections.abc import Iterator
from contextlib import contextmanager

from ..harness.network_namespaces import Host


def drop(host: Host, table: str, match: str = "") -> None:
    """Make a machine drop the incoming packets that match, until the firewall table is deleted."""
    chain = f"add chain inet {table} in {{ type filter hook prerouting priority -300; }}"
    host.run(f"nft 'add table inet {table}; {chain}; add rule inet {table} in {match} drop'")


@contextmanager
def outage(host: Host) -> Iterator[None]:
    drop(host, "outage")
    yield
    host.run("nft delete table inet outage")
