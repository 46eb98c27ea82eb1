"""A shop's prices, which are read constantly on every node and changed occasionally."""

import peernode


def price_of(node: peernode.Client, article: str) -> int:
    """Return a price that is at most two seconds out of date."""
    item = node.get(article, keyspace="prices", max_lag=2)
    return int(item.value) if item else 0


def set_price(node: peernode.Client, article: str, cents: int) -> None:
    """Set a price through any node. The node forwards the write to the primary, and waits during a failover."""
    node.put(article, str(cents), keyspace="prices")
