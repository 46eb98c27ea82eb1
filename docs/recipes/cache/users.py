"""Thread-safe access to the users in a database, through the local node's cache."""

import sqlite3
import threading
from contextlib import closing, suppress

import peernode


class Users:
    def __init__(self, file: str, node_name: str | None = None) -> None:
        self.file = file
        self.node = peernode.connect_sync(node=node_name, lazy=True, timeout_s=2)
        self.asking = [threading.Lock() for _ in range(64)]

    def name(self, user: int) -> str:
        try:
            return self.cached_name(user)
        except peernode.PeernodeError:  # The daemon is down, so bypass the cache.
            return self.ask_database(user)

    def cached_name(self, user: int) -> str:
        cached = self.node.cache_get(f"user/{user}")
        if cached is None:
            with self.asking[user % 64]:  # After a miss, one thread queries the database and the others wait.
                cached = self.node.cache_get(f"user/{user}")
                if cached is None:
                    return self.fetch(user)
        return cached.value.decode()

    def fetch(self, user: int) -> str:
        heard = self.node.cache_stats()["invalidations"]
        name = self.ask_database(user)
        self.node.cache_put(f"user/{user}", name, ttl=60)
        if self.node.cache_stats()["invalidations"] != heard:  # The name may have changed since the query.
            self.node.cache_delete(f"user/{user}")
        return name

    def rename(self, user: int, name: str) -> None:
        with closing(sqlite3.connect(self.file)) as database, database:
            database.execute("UPDATE user SET name = ? WHERE id = ?", [name, user])
        with suppress(
            peernode.PeernodeError
        ):  # Without the daemon, the old name stays cached until its TTL ends.
            self.node.cache_invalidate(f"user/{user}")  # After the commit, so that readers load the new name.

    def ask_database(self, user: int) -> str:
        with closing(sqlite3.connect(self.file)) as database:
            (name,) = database.execute("SELECT name FROM user WHERE id = ?", [user]).fetchone()
            return str(name)
