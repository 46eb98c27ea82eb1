"""The GC task that deletes the keys of locks that have been free or expired for the minimum tombstone age.

The first live voter deletes them by compare-and-swap. Like a contender, it takes a lease for expired only after it
has seen the same version for twice the length of the lease, on its own monotonic clock.

A key is deleted only if its fencing token is also as old as the minimum tombstone age. When a lock is granted for an
absent key, a token that lags its commit by that age or more is raised to the time of the commit. A new token
therefore exceeds the tokens of all deleted keys, whatever the clocks show.
"""

from collections.abc import Callable
from itertools import islice

import msgspec

from ..clock import timestamp_ms
from ..config import Config
from ..core.rows import Entry
from ..core.turn import Turn
from ..gc.voted_tombstones import VotedTombstones
from ..keyspaces.definitions import LOCKS_KEYSPACE, KeyspaceDefinition
from ..limits import LAPSED_LOCKS_MAX
from ..membership.cluster_view import ClusterView
from ..replica.replica import Replica
from ..replica.store import Store
from .lock_record import decode_lock
from .request_types import Continuation, KeyCheck, KeyWrite, TxnTask


class IdleLockSweeper:
    """Scans the keyspace `locks`. `transact` runs a transaction."""

    interval_ages = 0.1

    def __init__(
        self,
        config: Config,
        replica: Replica,
        store: Store,
        cluster: ClusterView,
        voted: VotedTombstones,
        transact: Callable[[Turn, TxnTask], None],
    ) -> None:
        self._config = config
        self._replica = replica
        self._store = store
        self._cluster = cluster
        self._voted, self._transact = voted, transact
        self._after: bytes | None = None
        self._is_deleting = False
        self._lapsed_since_s: dict[tuple[bytes, int], float] = {}
        """When each (name, version) of a lock that seems to have expired was first seen."""
        self._seen_in_pass: set[tuple[bytes, int]] = set()

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        if self._is_deleting:
            return False
        locks, rows = self._replica.keyspaces.resolve(LOCKS_KEYSPACE), []
        if isinstance(locks, KeyspaceDefinition) and self._is_in_charge(locks.id):
            rows = list(islice(self._store.scan_present(locks.id, b"", self._after, cutoff_ms, []), rows_max))
        if idle := [row for row in rows if self._is_idle(row, cutoff_ms, turn.now.mono_s)]:
            checks = tuple(KeyCheck((entry.keyspace, entry.key), "version", entry.hlc) for entry in idle)
            deletes = tuple(KeyWrite(check.full_key, None) for check in checks)
            self._is_deleting = True
            done = Continuation(lambda *_: setattr(self, "_is_deleting", False))
            self._transact(turn, TxnTask(done, checks, deletes, self._config.txn_s))
        self._after = rows[-1].key if len(rows) == rows_max else None
        if self._after is None:
            self._lapsed_since_s = {version: self._lapsed_since_s[version] for version in self._seen_in_pass}
            self._seen_in_pass = set()
        return self._after is None

    def _is_in_charge(self, keyspace: int) -> bool:
        if not self._voted.applies_to(keyspace) or self._replica.keyspaces.has_primary(keyspace):
            return False
        able = (node for node in self._voted.full_voters(keyspace) if not self._cluster.is_gone(node))
        return next(able, None) == self._replica.origin[0]

    def _is_idle(self, entry: Entry, cutoff_ms: int, now_s: float) -> bool:
        lock = decode_lock(entry.value)
        if lock is None or not lock.fence or msgspec.json.encode(lock) != entry.value:
            return False  # a client has written something else
        if max(timestamp_ms(entry.hlc) + lock.ttl_ms, lock.fence) >= cutoff_ms:
            return False
        if not lock.holder:
            return True
        version = entry.key, entry.hlc
        if version not in self._lapsed_since_s and len(self._lapsed_since_s) >= LAPSED_LOCKS_MAX:
            return False
        self._seen_in_pass.add(version)
        return now_s > self._lapsed_since_s.setdefault(version, now_s) + 2 * lock.ttl_ms / 1000
