"""The blocking client: each thing that a daemon can do is a method of `Client`.

with peernode.connect_sync() as node:
    node.put("greeting", b"hello", ttl=30)
    node.get("greeting").value
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from . import bulk, methods
from .answers import (
    Cached,
    CacheStats,
    Committed,
    Conflicts,
    Item,
    NearStats,
    Place,
    Reply,
    TransactionStatus,
    Undecided,
)
from .bulk import Pairs
from .changes import Changes
from .cluster import ClusterCalls, KeyspaceCalls
from .errors import NotFound, PeernodeError
from .events import Events
from .heard import HeardChanges, HeardEvents, HeardKeys
from .keeper import kept
from .lock import Lease, extend, lease_time_s, retry_s
from .methods import TIMEOUT_S, Bytes, Durability, Level, Request
from .notices import Notices
from .patience import PATIENCE, Patience
from .transaction import Transaction
from .tunnels import file_of
from .wires import Wires

if TYPE_CHECKING:
    from .near_wires import NearWires


class Client(ClusterCalls, KeyspaceCalls):
    """A connection to a daemon, made by `connect_sync`. Threads may share it: their calls take turns.

    Keys, values and event data are bytes; a string stands for its UTF-8. Durations are seconds. Without `keyspace` a
    method uses the keyspace `default`.

    Methods that read or write take a `token` of another node, or of a `Change`, as `after`: they wait until all that
    was seen there is here, too, and raise TimedOut when that takes too long. What they write beats what was seen.

    Every method may raise PeernodeError: `TimedOut` when no answer came within `timeout_s`, `NoDaemon` when the
    daemon is gone. The next call then makes a new connection by itself.

    After a fork both processes may use the client: the child connects anew. What the parent has begun (subscriptions,
    locks, transactions, a walk through keys) remains its own, and raises PeernodeError in the child.
    """

    _near: "NearWires | None" = None

    def __init__(
        self,
        path: Path,
        *,
        timeout_s: float = TIMEOUT_S,
        patience: Patience = PATIENCE,
        near: int | None = None,
        near_old: bool = False,
    ) -> None:
        if near:
            from .near_wires import NearWires  # commands start faster without it

            self._near = NearWires(path, timeout_s, patience, near, near_old)
        self._wires = self._near or Wires(path, timeout_s, patience)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the client. Threads that wait for its answers, or for events of its subscriptions, get `Closed`.

        A subscription on which nobody waits now has a connection of its own, and goes on until it is closed.
        """
        self._wires.close()

    @property
    def path(self) -> Path:
        """The daemon's socket."""
        return file_of(self._wires.path)

    @property
    def timeout_s(self) -> float:
        """How long each call waits for its answer; it may be changed."""
        return self._wires.timeout_s

    @timeout_s.setter
    def timeout_s(self, timeout_s: float) -> None:
        self._wires.timeout_s = timeout_s

    @property
    def near(self) -> NearStats:
        """What was read from this program's own memory: see `near` of `connect_sync`."""
        return self._near.stats() if self._near is not None else NearStats()

    # The store

    def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        ttl: float | None = None,
        keyspace: str | None = None,
        if_version: str | None = None,
        if_absent: bool = False,
        acks: int | None = None,
        durability: Durability | None = None,
        request_id: bytes | None = None,
        while_alive: bool = False,
        silence: float | None = None,
        context: str | None = None,
        after: str | None = None,
    ) -> str:
        """Write `value` under `key`, and return the version of the new entry.

        It returns when the write is on this node's disk.

        ttl: the key expires after so many seconds; None: never.
        if_version: write only if the key still has this version, else raise Conflict.
        if_absent: write only if the key does not exist, else raise Conflict.
        acks: wait until so many other members have it on their disks, too. TimedOut then means that it is written
            here and still on its way to them. If fewer are linked, nothing is written, and PeernodeError is raised.
        durability: with "memory" it returns before the write is on disk, and a crash may lose it.
        request_id: 16 random bytes or more. A second call with the same id within ten minutes returns the same
            version and writes nothing, so a call that timed out can be repeated safely.

        while_alive: the key lives as long as this run of the node, and nobody sees it any more once that is dead.
        silence: with `while_alive`, the key is also hidden where the node was not heard for so many seconds. Of two
            nodes neither ever calls the other one dead for its silence alone.
        context: in a `manual` keyspace, replace only what you have seen: the `context` of a Conflict that `get` has
            raised, or the `version` of an Item. What came meanwhile stays, too.

        Conditions are judged by this node alone, except in a coordinated keyspace.
        """
        how = acks, durability, request_id, while_alive, silence, context, after
        request = methods.put(self.timeout_s, key, value, ttl, keyspace, if_version, if_absent, *how)
        return self._result_of(request)

    def incr(self, key: Bytes, by: int = 1, *, keyspace: str | None = None, after: str | None = None) -> int:
        """Add to the number under `key`, and return what it is now. Nothing is lost, wherever else it is counted."""
        return self._result_of(methods.incr(key, by, keyspace, after))

    def touch(self, key: Bytes, ttl: float, *, keyspace: str | None = None, after: str | None = None) -> bool:
        """Let `key` live for `ttl` seconds from now on, as a session that is used. Returns whether it existed.

        It never brings back what was deleted or written anew meanwhile, on whichever node.
        """
        with suppress(NotFound):
            self._result_of(methods.touch(key, ttl, keyspace, after))
            return True
        return False

    def conflicts(
        self, prefix: Bytes = "", *, keyspace: str | None = None, after: str | None = None
    ) -> Iterator[Undecided]:
        """Yield the keys that begin with `prefix` and have several versions: of one keyspace, or of all."""
        page: Conflicts = {"items": [], "next": b""}
        while page["next"] is not None:
            page = self._result_of(methods.conflicts(prefix, keyspace, page["next"] or None, after))
            yield from page["items"]

    def resolve(
        self,
        key: Bytes,
        value: Bytes | None = None,
        *,
        take: str | None = None,
        keyspace: str | None = None,
        context: str | None = None,
        after: str | None = None,
    ) -> str:
        """Settle a conflict with a new `value`, or `take` one of the versions; returns the version of the result.

        context: only between the versions that you have seen, as for `put`.
        """
        return self._result_of(methods.resolve(key, value, take, keyspace, context, after))

    def put_many(
        self,
        items: Pairs,
        *,
        ttl: float | None = None,
        keyspace: str | None = None,
        acks: int | None = None,
        after: str | None = None,
    ) -> list[str]:
        """Write any number of (key, value) pairs, much faster than one by one; returns their versions, in order.

        The pairs are sent in batches. Each batch is written as a whole or not at all; it is sent again when the
        daemon restarts meanwhile. When this raises, some batches may be written: it is safe to start over.
        """
        written = bulk.put_batches(
            self._wires.for_calls(), bulk.new_items(items, ttl), keyspace=keyspace, acks=acks, after=after
        )
        return [version for _, versions in written for version in versions]

    def get(
        self,
        key: Bytes,
        *,
        keyspace: str | None = None,
        level: Level | None = None,
        after: str | None = None,
        max_lag: float | None = None,
    ) -> Item | None:
        """Return the entry under `key`, or None when there is none.

        level: "quorum" asks a majority of the voters of a coordinated keyspace, and misses nothing that was committed
            before. Else this node's own copy is read.
        max_lag: in a keyspace with a primary: no older than so many seconds. If this node's copy may be older,
            another one is asked.
        """
        if self._near is not None and level is None and after is None and max_lag is None:
            return self._near.get(key, keyspace)
        try:
            return self._result_of(methods.get(key, keyspace, level, after, max_lag))
        except NotFound:
            return None

    def token(self, *, after: str | None = None) -> str:
        """Return a text that names all that was written and read here so far. It is for `after`, on other nodes."""
        return self._result_of(methods.token(after))

    def get_many(
        self, keys: Iterable[Bytes], *, keyspace: str | None = None, after: str | None = None
    ) -> Iterator[Item | None]:
        """Yield the entry of each key, in the order of `keys`; None for a key that does not exist.

        `keys` may be endless: it is read as answers come.
        """
        wire, wanted = self._wires.for_calls(), map(methods.encoded, keys)
        for items in bulk.get_batches(wire, wanted, keyspace=keyspace, after=after):
            for item in items:
                yield item
                wire.check()

    def snapshot(
        self, keys: Iterable[Bytes], *, keyspace: str | None = None, after: str | None = None
    ) -> list[Item | None]:
        """Read several keys of a coordinated keyspace as they were at one moment; None for one that does not exist.

        The voters are asked, so nothing that was committed before is missed.
        """
        return self._result_of(methods.snapshot(keys, keyspace, after))

    def delete(
        self,
        key: Bytes,
        *,
        keyspace: str | None = None,
        if_version: str | None = None,
        after: str | None = None,
    ) -> bool:
        """Delete `key`; returns False when it did not exist. `if_version`: as for `put`."""
        return self._result_of(methods.delete(self.timeout_s, key, keyspace, if_version, after))

    def scan(
        self,
        prefix: Bytes = b"",
        *,
        keyspace: str | None = None,
        page: int | None = None,
        damaged: list[bytes] | None = None,
        after: str | None = None,
    ) -> Iterator[Item]:
        """Yield all entries whose key begins with `prefix`, in the order of their keys.

        They are fetched in pages of `page` entries, each while the caller works on the one before. What is written
        meanwhile may or may not be among them.

        An entry that is damaged on the daemon's disk raises PeernodeError. With a list as `damaged` it is skipped
        instead, and its key appended to the list.
        """
        wire = self._wires.for_calls()
        for found in bulk.pages(
            wire, lambda begin: methods.scan(prefix, begin, keyspace, page, damaged is not None, after)
        ):
            if damaged is not None:
                damaged.extend(found.damaged)
            for item in found.items:
                yield item
                wire.check()

    def watch(
        self,
        prefix: Bytes = b"",
        *,
        keyspace: str | None = None,
        resume: str | None = None,
        changes_only: bool = False,
    ) -> Changes:
        """Watch all keys that begin with `prefix`; iterate over the result.

        First comes what is there, then each change, in the order of this node, with deletes and keys that expire.

        resume: the `token` of a change; this one goes on behind it, also on another node.
        changes_only: without what is there.
        """
        heard = HeardChanges(prefix, keyspace, resume, changes_only)
        return Changes(self._wires.subscribe(heard), heard)

    # Transactions

    def transaction(self, keyspace: str, *, after: str | None = None) -> Transaction:
        """Change several keys of coordinated keyspaces together, or none of them.

        with node.transaction("bank") as t:
            t.put("a", str(int(t.get("a")) - 100))
            t.put("b", str(int(t.get("b")) + 100))

        Leaving the block commits; an exception inside it drops everything. `keyspace` is the one that is meant where
        a call inside names no other.
        """
        return Transaction(self._wires.for_calls(), keyspace, after)

    def commit(self, params: dict[str, Any]) -> Committed:
        """Send a whole transaction in one call; `params` and the result are those of the method `txn.commit`.

        `transaction` is easier to use.
        """
        return self._result_of(methods.commit(params))

    def transactions(self) -> list[TransactionStatus]:
        """Return the transactions whose outcome is not decided yet, as in `peernode txn list --json`."""
        return self._result_of(methods.transactions())

    def transaction_status(self, txid: str) -> TransactionStatus:
        """Return the state of one transaction and what each of its voters has said, as in `peernode txn show --json`.

        Raises NotFound when no member knows it: there was none, or it was forgotten some time after its end.
        """
        return self._result_of(methods.transaction_status(txid))

    # Locks

    @contextmanager
    def lock(self, name: str, *, ttl: float = 10.0, wait: float = float("inf")) -> Iterator[Lease]:
        """Hold the lock `name` for the length of a `with` block; it is renewed in the background.

        When somebody else holds the lock this waits up to `wait` seconds for it, then raises Conflict. `ttl` is how
        many seconds others have to wait for the lock when this program dies.

        When the lock is lost Conflict is raised, but only at the end of the block, as nothing can stop that from
        outside: look now and then whether `left_s` of the lease is still above 0.

        The lease has a `fence`, a number that is higher than that of any holder before. Send it along to whatever the
        lock protects, which must refuse lower numbers than it has seen: a paused program may not notice that its
        lease is over.
        """
        lease = self.acquire(name, ttl=ttl, wait=wait)
        with kept(self._wires.path, self.timeout_s, lease):
            yield lease

    def acquire(self, name: str, *, ttl: float = 10.0, wait: float = 0.0) -> Lease:
        """Take the lock `name` for `ttl` seconds; `renew` it in time to keep it longer. `lock` does that by itself.

        When somebody else holds the lock this waits up to `wait` seconds for it, then raises Conflict.
        """
        until_s = time.monotonic() + wait
        while True:
            asked_s = lease_time_s()
            try:
                return Lease(name, ttl, self._result_of(methods.acquire(name, ttl)), asked_s)
            except PeernodeError as refused:
                time.sleep(retry_s(refused, ttl, until_s))

    def renew(self, lease: Lease) -> None:
        """Keep a lock for another `ttl` seconds from now. Raises Conflict when it was lost."""
        asked_s = lease_time_s()
        self._result_of(methods.renew(lease))
        extend(lease, asked_s)

    def release(self, lease: Lease) -> None:
        """Give a lock back, so that others can take it at once. Raises Conflict when it was lost."""
        self._result_of(methods.release(lease))

    # Events

    def publish(self, topic: str, data: Bytes = b"", *, acks: int | None = None) -> str:
        """Send an event to every subscriber in the cluster, and return its id.

        It returns when one other member has the event, too; with `acks=0`, or when no other is linked, at once.
        """
        return self._result_of(methods.publish(topic, data, acks))

    def subscribe(
        self,
        pattern: str,
        *,
        replay: bool | int = False,
        resume: list[Place] | None = None,
        answers: bool = False,
    ) -> Events:
        """Subscribe to the events of all nodes whose topic matches a glob such as `user.*`; iterate over the result.

        Events of one publishing node come in their order, each once.

        replay: True begins with the oldest event that is still remembered, a number n with the last n.
        resume: the `places` of an earlier subscription; this one begins where that one stopped.
        answers: receive only requests (see `request`), and answer each of them with `Events.reply`.
        """
        heard = HeardEvents(pattern, replay, resume, answers)
        return Events(self._wires.subscribe(heard), heard)

    def request(self, topic: str, data: Bytes = b"", *, want: int | None = None) -> list[Reply]:
        """Publish a request, and return the answers of all programs that answer to its topic, on any node.

        It returns when `want` answers have come, or all, or when `timeout_s` is nearly over.
        """
        return self._result_of(methods.request(self.timeout_s, topic, data, want))

    # The local TTL cache of this daemon

    def cache_put(self, key: Bytes, value: Bytes, *, ttl: float | None = None) -> None:
        """Cache `value` in the memory of this daemon, and of no other, for `ttl` seconds; None: five minutes.

        It is dropped sooner when the cache is full.
        """
        self._result_of(methods.cache_put(key, value, ttl))

    def cache_get(self, key: Bytes) -> Cached | None:
        """Return the cached entry, or None when there is none."""
        try:
            return self._result_of(methods.cache_get(key))
        except NotFound:
            return None

    def cache_delete(self, key: Bytes) -> bool:
        """Drop `key` from this daemon's cache only; returns False when it was not there."""
        return self._result_of(methods.cache_delete(key))

    def cache_invalidate(
        self, key: Bytes | None = None, *, pattern: Bytes | None = None, local: bool = False
    ) -> int:
        """Drop `key`, or all that match the glob `pattern`, from the caches of all nodes; with `local` only here.

        Returns how many entries were dropped here. When the cache holds copies of something in the store, write to
        the store first: whoever reads again after the invalidation then gets the new value.
        """
        return self._result_of(methods.cache_invalidate(key, pattern, local))

    def cache_clear(self) -> int:
        """Drop everything from this daemon's cache; returns how many entries that were."""
        return self._result_of(methods.cache_clear())

    def cache_stats(self) -> CacheStats:
        """Return size, hits, misses and so on, as in `peernode cache stats --json`."""
        return self._result_of(methods.cache_stats())

    def cache_subscribe(self, pattern: Bytes | None = None) -> Notices:
        """Subscribe to invalidations, also those of other nodes: for programs that have a cache of their own.

        `pattern` is a glob for the keys of interest; None: all. Iterate over the result. A notice `cache.invalidated`
        has the `key` or the `pattern` that is stale, and the `origin`, the node where it was asked for. A notice
        `lagged` says that some were `lost`, as they were not read in time: then drop everything.
        """
        heard = HeardKeys(pattern)
        return Notices(self._wires.subscribe(heard), heard)

    # All else

    def call(self, method: str, /, **params: Any) -> Any:
        """Call a method of the daemon's socket, and return its answer as it is; docs/socket.md lists them.

        Parameters that are None are left out.
        """
        return self._result_of(Request(method, params))

    def call_many(self, requests: Iterable[tuple[str, dict[str, Any]]]) -> list[Any]:
        """Send many (method, params) at once; returns the answers in order, errors among them as PeernodeError."""
        return self._wires.for_calls().call_many(requests)
