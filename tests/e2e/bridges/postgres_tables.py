"""Tables that `sql sync` keeps equal in PostgreSQL."""

import json
from contextlib import closing, contextmanager

from peernode.bridges.sql_sync.operator_commands import backend_for

from .running import wait_for_value

ITEM = "CREATE TABLE item (id text PRIMARY KEY, n int, note text)"
FILLED = f"{ITEM}; INSERT INTO item VALUES ('a', 0, ''), ('b', 0, ''), ('c', 0, '')"
NUMBERS = "SELECT id, n FROM item ORDER BY id"


def start(bridges, address, tables="item"):
    return bridges.start("n1", "sql", "sync", address, "--table", tables)


def wait_for_rows(database, sql, expected):
    wait_for_value(lambda: database(sql), expected)


def numbers(**rows):
    return sorted(rows.items())


def held(database):
    return {
        json.loads(key)[1]: reason for key, reason in database("SELECT key, held FROM _pn_rows") if reason
    }


@contextmanager
def watching(address, *names):
    """Open the bridge's backend for a database and install triggers. Yield the backend and the first table."""
    with closing(backend_for(address)[1]()) as backend:
        with backend.transaction(writes=True):
            backend.create_internal_tables()
            tables = [backend.describe(it, names) for it in names]
            backend.install_triggers(tables)
        yield backend, tables[0]
