"""A SQLite application, unaware of peernode, that commits ten times a second.

    python ledger.py FILE [LAST_COMMITS]

It logs its start in `FILE.starts`, and each commit in `FILE.told`. After SIGTERM, it makes LAST_COMMITS more commits
before it exits, by default two. With `inf`, it never exits.
"""

import math
import os
import signal
import sqlite3
import sys
import threading
from pathlib import Path

SCHEMA = "CREATE TABLE entry (name text); INSERT INTO entry VALUES ('first');"


def main(file: str, last_commits: str = "2") -> None:
    remaining = math.inf

    def finish(*_: object) -> None:
        nonlocal remaining
        remaining = min(remaining, float(last_commits))

    signal.signal(signal.SIGTERM, finish)
    database = sqlite3.connect(file, isolation_level=None, timeout=10)
    append(f"{file}.starts", os.getpid())
    while remaining > 0 and not threading.Event().wait(0.1):
        name = os.urandom(6).hex()
        database.execute("INSERT INTO entry VALUES (?)", (name,))
        append(f"{file}.told", name)
        remaining -= 1


def append(log: str, line: object) -> None:
    with Path(log).open("a") as file:
        file.write(f"{line}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
