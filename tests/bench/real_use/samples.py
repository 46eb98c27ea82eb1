"""The files and database rows that the scenarios transfer. The content of files is the same in every run."""

import json
import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

from .rig import Change

LINE = b"2026-01-02T00:00:00.000Z 10.0.0.1 GET /shop/basket/17 status=200 bytes=512 ms=3\n"


def sample(kind: str, size: int, cache: Path) -> bytes:
    """Return `json` records, `text` lines of a log, or `random` bytes. Scenarios share them through `cache`."""
    path, chance = cache / f"{kind}-{size}", Random(1)
    if kind == "random":
        return chance.randbytes(size)
    if not path.exists():
        words = ["".join(chance.choices("etaoinshrdlucmfw", k=chance.randint(3, 9))) for _ in range(3000)]
        data, pieces = bytearray(), (records if kind == "json" else log_lines)(chance, words)
        while len(data) < size:
            data += next(pieces).encode()
        save(path, bytes(data[:size]))
    return path.read_bytes()


def records(chance: Random, words: list[str]) -> Iterator[str]:
    pick, number = chance.choice, chance.randrange
    for first in count(step=100):
        page = [
            {
                "id": first + offset,
                "sku": f"{number(10**9):09}",
                "name": f"{pick(words)} {pick(words)}",
                "price": number(10**4) / 100,
                "stock": number(500),
                "tags": [pick(words[:40])],
            }
            for offset in range(100)
        ]
        yield json.dumps(page, indent=1)


def log_lines(chance: Random, words: list[str]) -> Iterator[str]:
    number = chance.randrange
    for at in count():
        yield (
            f"2026-01-01T{at // 36000:02}:{at // 600 % 60:02}:{at // 10 % 60:02}.{number(1000):03}Z "
            f"10.0.{number(4)}.{number(250)} GET /shop/{chance.choice(words)}/{number(10**5)} "
            f"status=200 bytes={number(10**5)} ms={number(400)}\n"
        )


def save(path: Path, data: bytes) -> None:
    """Replace a file at once. The temporary file is outside its directory, where no program would transfer it."""
    temporary = path.parent.with_name(os.urandom(8).hex())
    temporary.write_bytes(data)
    temporary.replace(path)


def has(path: Path, data: bytes) -> bool:
    try:
        return path.stat().st_size == len(data) and path.read_bytes() == data
    except FileNotFoundError:
        return False


def create_orders(path: Path, rows: int = 0) -> Path:
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE orders (id text PRIMARY KEY, item text, amount int)")
    add_orders(path, (new_order() for _ in range(rows)))
    return path


def new_order() -> tuple[str, str, int]:
    """Return a row of about 100 bytes."""
    return os.urandom(16).hex(), os.urandom(30).hex(), 2


def add_orders(path: Path, orders: Iterable[tuple[str, str, int]]) -> None:
    with closing(sqlite3.connect(path, timeout=60)) as database, database:
        database.executemany("INSERT INTO orders (id, item, amount) VALUES (?, ?, ?)", orders)


def query(path: Path, statement: str) -> list[tuple]:
    """Return the rows of a query, or none while the database or its table does not exist."""
    try:
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=60)) as database:
            return database.execute(statement).fetchall()
    except sqlite3.OperationalError:
        return []


def orders_in(path: Path) -> set[tuple]:
    return set(query(path, "SELECT id, item, amount FROM orders"))


def row_change(source: Path, copies: list[Path]) -> Change:
    """Return the insertion of a row that must reach all copies."""
    order = new_order()
    return Change(
        partial(add_orders, source, [order]), lambda: all(order in orders_in(copy) for copy in copies)
    )
