"""A shop with three nodes reads and changes its prices while the primary is killed."""

import time

import peernode
from shop import price_of, set_price
from stage import check, command, nodes, until

READS = 300

with nodes(3) as home:
    with peernode.connect_sync(node="n1") as n1:
        n1.create_keyspace("prices", "primary")
        set_price(n1, "nails", 250)
        primary = until(lambda: n1.primary("prices")["primary"], "there is a primary")
    names = ["n1", "n2", "n3"]
    sockets = {name: str(home / "dev" / name / "sock") for name in names}
    for name in names:  # A node may return the old price for up to two seconds.
        with peernode.connect_sync(node=name) as node:
            until(lambda node=node: node.get("nails", keyspace="prices"), "the price has come there")

    with peernode.Cluster(sockets.values()) as shop:
        prices = {price_of(shop, "nails") for _ in range(READS)}
        check(prices == {250}, "every node knows the price")
        print(f"One node takes the writes, and all three serve: {READS} customers see {prices.pop()}.")

    command("cluster", "kill", primary)
    print("That one is killed. The price is changed at once, through another one:")
    names.remove(primary)
    with (
        peernode.connect_sync(node=names[0]) as one,
        peernode.connect_sync(node=names[1]) as other,
    ):
        began_s = time.monotonic()
        set_price(one, "nails", 270)  # this one call waits for the failover; the shop does not retry
        took_s = time.monotonic() - began_s
        check(one.primary("prices")["primary"] in names, "another node takes the writes")
        print(f"  270 after {took_s:.1f} s: another node has taken over.")

        newest = other.get("nails", keyspace="prices", max_lag=0)
        check(newest is not None and newest.value == b"270", "who wants no lag misses nothing")
        print(f"  The other one, asked for what is right now, says {newest.value.decode()}.")
