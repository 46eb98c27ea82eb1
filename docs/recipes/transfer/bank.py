"""Moves money between accounts in two keyspaces, atomically and exactly once."""

import peernode


def transfer(node: peernode.Client, order: str, amount: int) -> None:
    """Move money from account 1 to account 2.

    `order` identifies this transfer. If its outcome is unknown, for example because the node crashed, retry it with
    the same `order` on any node. A transfer that was already committed is not applied again.
    """

    def move(t: peernode.Transaction) -> None:
        if t.get(f"order/{order}") is None:
            t.put("account/1", str(int(t.get("account/1") or 0) - amount))
            savings = int(t.get("account/2", keyspace="savings") or 0)
            t.put("account/2", str(savings + amount), keyspace="savings")
            t.put(f"order/{order}", str(amount))

    node.transact("giro", move)  # Starts over if another transaction has changed an account.


def balances(node: peernode.Client) -> tuple[int, int]:
    """Return a consistent snapshot of both balances."""

    def read(t: peernode.Transaction) -> tuple[int, int]:
        return int(t.get("account/1") or 0), int(t.get("account/2", keyspace="savings") or 0)

    return node.transact("giro", read)
