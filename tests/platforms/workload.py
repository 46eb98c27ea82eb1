"""The programs that keep the machines of test_upgrade.py busy, with the client of the older release.

`workload.py ROLE` repeats one kind of work, and appends the name of each confirmed piece to /var/log/confirmed/ROLE.
`workload.py stored` prints the names of the pieces that this member has.
"""

import json
import signal
import socket
import sqlite3
import sys
import threading
import uuid
from contextlib import closing, suppress
from pathlib import Path

import peernode

CONFIRMED = Path("/var/log/confirmed")
SITE, TILL = "/srv/site/site.db", "/srv/till/till.db"
PAUSE_S = 0.25


def keys(name):
    with peernode.connect_sync() as node:
        node.put(f"keys/{name}", name, acks=1)


def stock(name):
    with peernode.connect_sync() as node:
        node.put(f"stock/{name}", name, keyspace="stock")


def orders(name):
    """Store an order, and count it in the same transaction."""
    with peernode.connect_sync() as node, node.transaction("orders") as transaction:
        transaction.put("count", str(int(transaction.get("count") or 0) + 1))
        transaction.put(f"orders/{name}", name)


def events(name):
    with peernode.connect_sync() as node:
        node.publish("load", name)


def site(name):
    insert(SITE, "INSERT INTO post VALUES (?)", name)


def sales(name):
    insert(TILL, "INSERT INTO sale (receipt, total) VALUES (?, abs(random() % 999))", name)


def insert(file, statement, name):
    with closing(sqlite3.connect(file, timeout=60)) as database, database:
        database.execute(statement, (name,))


def stored():
    with peernode.connect_sync() as node, closing(sqlite3.connect(f"file:{SITE}?mode=ro", uri=True)) as copy:

        def values(prefix, **options):
            return [item.value.decode() for item in node.scan(prefix, **options)]

        return {
            "keys": values("keys/"),
            "stock": values("stock/", keyspace="stock"),
            "orders": values("orders/", keyspace="orders"),
            "count": values("count", keyspace="orders"),
            "site": [name for (name,) in copy.execute("SELECT name FROM post")],
        }


def repeat(work):
    """Work until SIGTERM. A call to the cluster may fail, but an error of SQLite ends the program."""
    is_stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=is_stopping.set).start())
    with (CONFIRMED / work.__name__).open("a") as confirmed:
        while not is_stopping.wait(PAUSE_S):
            name = f"{socket.gethostname()}-{uuid.uuid4().hex[:12]}"
            with suppress(peernode.PeernodeError):
                work(name)
                print(name, file=confirmed, flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "stored":
        print(json.dumps(stored()))
    else:
        repeat({work.__name__: work for work in (keys, stock, orders, events, site, sales)}[sys.argv[1]])
