"""The shop on two nodes. A flag is changed before and during a network partition, which then heals."""

import sys
import time
from urllib.request import urlopen

import peernode
from stage import PATIENCE_S, command, nodes, program, until

WORKERS = 3


def all_show(colour: str, *ports: str) -> bool:
    """Return whether every worker serves a page of this colour. The kernel chooses the worker of each request."""
    for port in ports:
        seen = set[str]()
        while len(seen) < WORKERS:
            with urlopen(f"http://127.0.0.1:{port}", timeout=PATIENCE_S) as answer:
                shown, worker = answer.read().decode().split(" page of worker ")
            if shown != colour:
                return False
            seen.add(worker)
    return True


def switch(name: str, value: str) -> float:
    """Set the flag on one node, and return the time just before the write."""
    with peernode.connect_sync(node=name) as node:
        began_s = time.monotonic()
        node.put("flags/dark-mode", value)
    return began_s


def since(began_s: float) -> str:
    return f"{(time.monotonic() - began_s) * 1000:.0f} ms"


shop = (sys.executable, "shop.py")
with nodes(2), program(*shop, PEERNODE_NODE="n1") as first, program(*shop, PEERNODE_NODE="n2") as second:
    one, two = first.line(), second.line()
    until(lambda: all_show("light", one, two), "all pages are light at first")
    print(f"Beside n1 and n2 runs a shop each, with {WORKERS} workers. All pages are light.")

    began_s = switch("n1", "on")
    until(lambda: all_show("dark", one, two), "each worker sees the switch")
    print(f"dark-mode is switched on at n1: all {2 * WORKERS} workers show it after {since(began_s)}.")

    command("cluster", "partition", "n1", "n2")
    began_s = switch("n2", "off")
    until(lambda: all_show("light", two), "who is cut off can be switched")
    print("The network between n1 and n2 fails, and dark-mode is switched off at n2:")
    print(f"  the workers there show it after {since(began_s)};")
    until(lambda: all_show("dark", one), "the other side goes on with what it knows")
    print("  those at n1 go on with what n1 knows.")

    command("cluster", "heal")
    began_s = time.monotonic()
    until(lambda: all_show("light", one, two), "both sides agree again")
    print(f"The network is back: all {2 * WORKERS} workers agree after {since(began_s)}.")
