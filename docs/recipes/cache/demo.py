"""Three nodes read one user of a database many times, before and after the user is renamed."""

import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from stage import check, nodes, until
from users import Users

REQUESTS = 1000
NAMES = ("n1", "n2", "n3")
queries: list[int] = []


class CountedUsers(Users):
    def ask_database(self, user: int) -> str:
        queries.append(user)
        return super().ask_database(user)


def request_all(users: list[Users]) -> set[str]:
    """Send the requests from 8 threads on each node, and return the names that they got."""
    with ThreadPoolExecutor(8 * len(users)) as threads:
        return set(threads.map(lambda node: node.name(42), users * REQUESTS))


with nodes(3) as home:
    file = str(home / "users.db")
    with closing(sqlite3.connect(file)) as database, database:
        database.execute("CREATE TABLE user (id INTEGER PRIMARY KEY, name)")
        database.execute("INSERT INTO user VALUES (42, 'Ada')")
    users: list[Users] = [CountedUsers(file, name) for name in NAMES]

    check(request_all(users) == {"Ada"}, "every request gets the name")
    check(len(queries) == len(users), f"one query per node (got {len(queries)} in total)")
    print(f"{REQUESTS} requests on each of {len(users)} nodes: {len(queries)} database queries.")

    users[0].rename(42, "Ada Lovelace")
    began_s = time.monotonic()
    until(lambda: {node.name(42) for node in users} == {"Ada Lovelace"}, "all nodes have the new name")
    took_s = time.monotonic() - began_s
    print(f"The user is renamed on n1: all nodes have the new name after {took_s * 1000:.0f} ms.")

    check(request_all(users) == {"Ada Lovelace"}, "every request gets the new name")
    check(len(queries) == 2 * len(users), "one more query per node")
    print(f"{REQUESTS} more requests on each node: {len(queries) - len(users)} database queries.")
