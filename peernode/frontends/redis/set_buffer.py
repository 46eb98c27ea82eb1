"""Collects the unconditional SETs of one poll iteration, so that the core handles them as one `WriteKeys`.

The reply to such a command does not depend on the stored data, so its write can wait until another command could
observe it. A command joins the batch only if the core is certain to accept it. Any other command is left to its
handler, which gives it its own error.
"""

from collections.abc import Callable

from ...limits import WRITE_BATCH_BYTES, WRITE_BATCH_KEYS
from .database import RedisDatabase


class SetBuffer:
    """Consecutive writes of strings to one database, by any clients.

    `submit` must be called before any other command runs, and before the poll iteration ends. Only a GET by a client
    without a write in this iteration may run first, because no client has been told of the buffered writes.
    """

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self._database: RedisDatabase | None = None
        """The database of the buffered writes, or None if there are none."""
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._expiries_ms: list[int] = []
        self._value_bytes = 0
        self._observers: dict[bytes, Callable[[], None]] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def add(
        self, database: RedisDatabase, keys: list[bytes], values: list[bytes], expires_ms: int = 0
    ) -> None:
        """Add writes that pass `check_storable`. Raises `CommandError` if the database accepts no writes now."""
        if (
            database is not self._database
            or len(self._keys) >= WRITE_BATCH_KEYS
            or self._value_bytes >= WRITE_BATCH_BYTES
        ):
            self.submit()
            database.prepare_write()
            self._database = database
        self._keys += keys
        self._values += values
        self._expiries_ms += [expires_ms] * len(keys)
        self._value_bytes += sum(map(len, values))

    def add_observed(
        self, database: RedisDatabase, key: bytes, value: bytes, expires_ms: int, observer: Callable[[], None]
    ) -> None:
        """Add a write like `add`, and call `observer` when it is staged and is still the key's newest entry."""
        if key in self._observers:
            self.submit()
        self.add(database, [key], [value], expires_ms)
        self._observers[key] = observer

    def submit(self) -> None:
        """Pass the collected writes, if any, to the core."""
        if self._database is not None:
            self._database.write_prepared(self._keys, self._values, self._expiries_ms)
            for observer in self._observers.values():
                observer()
            self._clear()
