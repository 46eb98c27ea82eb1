"""Creates and replicates databases that are large enough for base images."""

from ...waiting import wait_until
from .keep import rows, statuses, write
from .running import NODES, TIMEOUT_S

ROW_BYTES = 4000


def insert(count):
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})"
    return f"{numbers} INSERT INTO t (n, pad) SELECT 0, randomblob({ROW_BYTES}) FROM n"


def create(bridges, count):
    """Create a database with `count` rows of one page each on n1. Return the paths on all nodes."""
    paths = [bridges.directory / node / "app.db" for node in NODES]
    write(paths[0], f"CREATE TABLE t (id integer PRIMARY KEY, n, pad); {insert(count)}")
    return paths


def start(bridges, path, *changes):
    return bridges.start(path.parent.name, "sql", "keep", path, "--ttl", "1m", changes=changes)


def wait_for_equal(bridges, one, other):
    name = other.parent.name
    wait_until(
        lambda: statuses(bridges, name, TIMEOUT_S).get(name, {}).get("equal"), TIMEOUT_S, f"equal {other}"
    )
    is_equal = rows(one, "SELECT * FROM t") == rows(other, "SELECT * FROM t")
    assert is_equal
    assert rows(other, "PRAGMA integrity_check") == [("ok",)]
