"""Sells seats at several box offices. The first buyer keeps a seat, and any later buyer is reported."""

from collections.abc import Iterator

import peernode

SEATS = "seats"
"""A keyspace with the policy `fww`."""


def sell(node: peernode.Client, seat: str, customer: str) -> bool:
    """Sell a seat. Returns False if this office's node knows that it is already sold."""
    try:
        node.put(seat, customer, keyspace=SEATS)
    except peernode.Conflict:
        return False
    return True


def sold_twice(node: peernode.Client) -> Iterator[tuple[str, str]]:
    """Yield the seat and the customer of each duplicate sale, and resolve the conflict for the first buyer."""
    for seat in node.conflicts(keyspace=SEATS):
        first, *others = seat["siblings"]
        yield from ((seat["key"].decode(), (other["value"] or b"").decode()) for other in others)
        node.resolve(seat["key"], take=first["version"], keyspace=SEATS)
