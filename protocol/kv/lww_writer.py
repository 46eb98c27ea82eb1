"""The last step of a set or a delete in an `lww` keyspace, after the request has been validated."""

from collections.abc import Sequence

from ..core.rows import Entry
from ..core.turn import Turn
from ..limits import LOOKUP_KEYS_MAX
from ..replica.replica import Replica
from ..types import FullKey
from .counters.reset import CounterReset


class LwwWriter:
    """Stages sets and deletes in `lww` keyspaces. A write over a counter is left to `CounterReset`."""

    def __init__(self, replica: Replica, counter_reset: CounterReset) -> None:
        self._replica, self._counter_reset = replica, counter_reset
        self.refresh = counter_reset.refresh

    def put(self, turn: Turn, full_key: FullKey, value: bytes | None, expires_ms: int) -> Entry:
        """Stage a write of a key, or a delete if `value` is None, and return its entry."""
        current = self._replica.newest(full_key)
        if current is not None and current.expires_ms and current.is_counter:
            return self._counter_reset.overwrite(turn, current, value, expires_ms)
        if current is not None and full_key in self._counter_reset.former_counters:
            self._counter_reset.before_ordinary_write(turn, current)
        return self._replica.put_over(turn, full_key, current, value, expires_ms)

    def put_many(
        self,
        turn: Turn,
        keyspace: int,
        keys: Sequence[bytes],
        values: Sequence[bytes | None],
        expiries_ms: Sequence[int],
    ) -> list[Entry]:
        """Stage several writes with the same result as a `put` for each, and return their entries."""
        replica = self._replica
        if len(keys) > LOOKUP_KEYS_MAX:
            entries: list[Entry] = []
            for start in range(0, len(keys), LOOKUP_KEYS_MAX):
                part = slice(start, start + LOOKUP_KEYS_MAX)
                replica.progress.report()
                entries += self.put_many(turn, keyspace, keys[part], values[part], expiries_ms[part])
            return entries
        currents = [*replica.newest_many(keyspace, keys)]
        former = self._counter_reset.former_counters
        for current in currents:
            if current is not None and (
                (current.expires_ms and current.is_counter) or (former and (keyspace, current.key) in former)
            ):
                writes = zip(keys, values, expiries_ms, strict=True)
                return [self.put(turn, (keyspace, key), value, expiry) for key, value, expiry in writes]
        return replica.put_many(turn, keyspace, keys, values, expiries_ms, currents)
