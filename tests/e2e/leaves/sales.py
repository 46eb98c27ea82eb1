"""Records sales in the database of a till."""

from pathlib import Path

from ..bridges.keep import rows
from .fleets import Fleet, query

SCHEMA = "CREATE TABLE sale (id INTEGER PRIMARY KEY, receipt)"
SALE = "INSERT INTO sale (receipt) VALUES (randomblob(40))"
COUNT = "SELECT count(*) FROM sale"


def sell(fleet: Fleet, till: Path, copy: Path, count: int) -> None:
    for _ in range(count):
        query(till, SALE)
        fleet.wait_for(lambda: rows(copy, COUNT) == query(till, COUNT))
