"""Node-local lock state: since when this node has known each lease, and which fencing tokens it has issued.

A holder counts its lease from before it sent the request that wrote the lock's version. Any moment at which a node
has seen that version is later, so the node can safely count the lease from such a moment. It uses the earliest one,
when the version reaches the local replica. If the version was not observed then, the lease is counted from the first
request that reads it.

The time is measured on the monotonic clock. If that clock stops during a suspend, or is set back by restoring a
snapshot, the node only waits longer. Before a takeover, the node waits for `CLOCK_RATE_RATIO_MAX` times the lease,
because time services can make its clock run that much faster than the holder's.
"""

from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from hashlib import blake2b
from itertools import islice

import trio

from peernode.protocol.commit.lock_record import decode_lock
from peernode.protocol.commit.lock_waiters import WaiterAnnounced
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import DroppedRow, Entry, RowBlock
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import LOCKS_KEYSPACE, SYSTEM_KEYSPACE
from peernode.protocol.keyspaces.index import LEAF_ROW_PREFIX
from peernode.protocol.limits import CLOCK_RATE_RATIO_MAX

from ...api.api import Api, FeatureState
from .lease_file import LeaseFile, LockObservation
from .limits import LOCKS_WATCHED_MAX
from .queue import QUEUES

CURRENT_KEYSPACE = -1
"""A placeholder keyspace id for the keyspace that the name `locks` currently resolves to."""

SCAN_PAGE_ROWS = 500
"""How many stored locks are observed in one pass of the event loop, which takes a few milliseconds."""
SAVE_PAUSE_S = 0.1
SAVE_PAUSE_PER_LOCK_S = 0.0002
"""What each held lock adds to the pause between two saves, so that saving takes about 0.5% of a core."""

LockFullKey = tuple[int, bytes]
"""(keyspace id, lock name). After a network partition, one lock can have leases in several keyspaces."""

LEASES = FeatureState(lambda _: LockTracker())


class LockTracker:
    """Tracks when this node first saw each lease, and the last fencing token that it issued per lock and user.

    All times are readings of the monotonic clock.
    """

    def __init__(self) -> None:
        self.observations: OrderedDict[bytes, LockObservation] = OrderedDict()
        """The latest version of each held lock, by the digest of its full key."""
        self._fences: OrderedDict[tuple[bytes, str], int] = OrderedDict()

    def remaining_s(self, full_key: LockFullKey, timestamp: int, ttl_s: float, now_s: float) -> float:
        """Return the seconds until a lock may be taken over, if its version stays at `timestamp`."""
        return ttl_s * CLOCK_RATE_RATIO_MAX - self.age_s(full_key, timestamp, now_s)

    def age_s(self, full_key: LockFullKey, timestamp: int, now_s: float) -> float:
        """Return how long this node has known a version of a held lock. For a new version, start counting now."""
        digest = digest_of(full_key)
        observation = self.observations.get(digest)
        if observation is None or observation.timestamp != timestamp:
            observation = LockObservation(timestamp, now_s)
        put_lru(self.observations, digest, observation)
        return now_s - observation.since_s

    def observe(self, full_key: LockFullKey, timestamp: int, value: bytes | None, now_s: float) -> None:
        """Start timing a stored version of a lock, or stop if the lock is free.

        If the table is full, a new lock is not added. Only a request evicts another lock, for which a client may be
        waiting.
        """
        lease, digest = decode_lock(value), digest_of(full_key)
        if lease is None or not lease.holder:
            self.observations.pop(digest, None)
        elif digest in self.observations or len(self.observations) < LOCKS_WATCHED_MAX:
            self.age_s(full_key, timestamp, now_s)

    def record_fence(self, name: bytes, user: str, fence: int) -> None:
        put_lru(self._fences, (name, user), fence)

    def last_fence(self, name: bytes, user: str) -> int | None:
        """Return the last fencing token that this node issued to `user` for a lock, if it is remembered."""
        return self._fences.get((name, user))


class LeaseObserver:
    """Reports every lock in the local replica to the lease tracker, and saves its observations for the next run."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._tracker = LEASES.get(api)
        self._queues = QUEUES.get(api)
        self._file = LeaseFile(api.runtime.data_dir.path, api.node.identity)
        self._tracker.observations.update(self._file.load(api.now()))
        self._keyspaces: dict[int, int] = {}
        """Maps the id of each keyspace named `locks` to the id that the tracker uses for it.

        The tracker uses `CURRENT_KEYSPACE` for the current one, and the real ids for superseded ones.
        """
        self._has_changed = trio.Event()

    def on_durable(self, stages: Iterable[Stage]) -> None:
        """Observe the locks among newly committed rows. This sees every row, so it must be cheap for the others."""
        keyspaces = self._keyspaces
        for stage in stages:
            for row in stage.rows:
                if isinstance(row, Entry):
                    if row.keyspace in keyspaces:
                        self._observe(row.keyspace, row.key, row.hlc, row.value)
                    elif row.keyspace == SYSTEM_KEYSPACE and not row.key.startswith(LEAF_ROW_PREFIX):
                        self._has_changed.set()  # the row may define the keyspace `locks`
                elif isinstance(row, DroppedRow) and row.keyspace in keyspaces:
                    self._observe(row.keyspace, row.key, 0, None)
                elif isinstance(row, RowBlock) and row.keyspace in keyspaces:
                    for entry in row.entries():
                        self._observe(entry.keyspace, entry.key, entry.hlc, entry.value)

    async def run(self) -> None:
        """Scan each new keyspace named `locks`, and save the observations after each change and at shutdown."""
        observations = self._tracker.observations
        try:
            while True:
                self._has_changed = trio.Event()
                if (keyspaces := self._find_keyspaces()) != self._keyspaces:
                    self._keyspaces = keyspaces
                    for keyspace in keyspaces:
                        await self._scan(keyspace)
                if keyspaces:
                    save = partial(self._file.save, self._file.encode(observations, self._api.now()))
                    await self._api.runtime.environment.run_blocking(save)
                    await trio.sleep(SAVE_PAUSE_S + SAVE_PAUSE_PER_LOCK_S * len(observations))
                await self._has_changed.wait()
        finally:
            if observations:
                self._file.save(self._file.encode(observations, self._api.now()))

    def _find_keyspaces(self) -> dict[int, int]:
        keyspaces = {keyspace: keyspace for keyspace in self._api.node.other_ids_named(LOCKS_KEYSPACE)}
        current = self._api.store.queries.resolve_locally(LOCKS_KEYSPACE)
        if not isinstance(current, RequestError) and current.voters:
            keyspaces[current.id] = CURRENT_KEYSPACE
        return keyspaces

    async def _scan(self, keyspace: int) -> None:
        scan, after = self._api.store.reader.scan_present, None
        while page := list(islice(scan(keyspace, b"", after, 0, []), SCAN_PAGE_ROWS)):
            for entry in page:
                self._observe(keyspace, entry.key, entry.hlc, entry.value)
            after = page[-1].key
            await trio.lowlevel.checkpoint()

    def _observe(self, keyspace: int, name: bytes, timestamp: int, value: bytes | None) -> None:
        self._tracker.observe((self._keyspaces[keyspace], name), timestamp, value, self._api.now().mono_s)
        self._has_changed.set()
        self._queues.review(name)


def start(api: Api) -> None:
    observer = LeaseObserver(api)
    api.runtime.disk.on_durable.append(observer.on_durable)
    api.runtime.start_task(observer.run)
    api.runtime.subscribe(WaiterAnnounced, QUEUES.get(api).on_announced)


def digest_of(full_key: LockFullKey) -> bytes:
    """Return a short identifier of a lock, so that long names take no space in memory or in the file."""
    return blake2b(b"%x/%b" % full_key, digest_size=16).digest()


def put_lru[K, T](cache: OrderedDict[K, T], key: K, value: T) -> None:
    """Insert an item into an LRU map as the newest, and evict the oldest if the map is over its limit."""
    cache[key] = value
    cache.move_to_end(key)
    if len(cache) > LOCKS_WATCHED_MAX:
        cache.popitem(last=False)
