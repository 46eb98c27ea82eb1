"""The replicas of a `manual` keyspace, with replication under the simulator's control.

Each key is a multi-value register: a write supersedes the writes named by its context, and all other writes remain
as siblings. The writes of a deleted key can be purged, and a sync can break after any row.
"""

from functools import partial
from itertools import count
from typing import NamedTuple
from unittest.mock import patch

from peernode.bridges.cluster_clock import ClusterClock
from peernode.client import Conflict, NotFound
from peernode.version import VERSION


class Write(NamedTuple):
    """One write to the keyspace. `supersedes` holds the numbers of all the writes that its context covered."""

    number: int
    key: bytes
    value: bytes | None
    supersedes: frozenset
    at_ms: int

    @property
    def version(self):
        return f"{self.at_ms:x}0000-a-0-{self.number:x}"


class Replica:
    """One daemon's copy of the keyspace, with the methods of `peernode.Client` that a bridge calls.

    `changed` collects the keys that a watch would report. `after_write` is called when a batch has been stored.
    """

    def __init__(self, numbers, now_s):
        self._numbers, self._now_s = numbers, now_s
        self.writes = {}
        self._own = []
        self.purged = {}
        """The writes that this replica has purged, or whose removal it has received."""
        self._beyond_heads = set()
        """The numbers of the writes that a broken sync has brought. Earlier ones of their origins may be missing."""
        self.timeout_s = 5.0
        self.is_half_synced = False
        self.is_cut_off = False
        """Whether the last sync broke."""
        self.changed = set()
        self.after_write = lambda: None

    def keyspace(self, _):
        return {"deletes_kept": {"count": 0, "age_ms": 0}, "half_synced": self.is_half_synced}

    def info(self):
        return {"version": VERSION}

    def status(self):
        return {"completeness": "current"}

    def sync_status(self):
        return {"peers": [{"name": "hub", "state": "dead"}] if self.is_cut_off else []}

    def call(self, method, keyspace, items=()):
        assert method == "kv.mput"
        versions = [self._write(it["key"], it["value"], numbers_in(it["context"])).version for it in items]
        self.after_write()
        return {"versions": versions}

    def call_many(self, requests):
        methods = {"kv.get": self._get, "kv.delete": self._delete}
        return [methods[method](**params) for method, params in requests]

    def pull(self, other):
        """Receive the other replica's own writes. As with gossip, they may overtake writes that they supersede."""
        for write in other._own:
            if write.number not in self.writes and write.number not in self.purged:
                self._receive(write)

    def sync(self, other, select=None, *, has_tombstones=False):
        """Receive the other replica's current writes, and remove those that it has purged.

        `select` breaks the session. It gets a list of (key, function) for the rows, and returns those that arrive.
        Unless the sender `has_tombstones`, only the manifest at the end removes anything.
        """
        current = [it for key in sorted(other.keys()) for it in other._siblings(key)]
        missing = [it for it in current if it.number not in self.writes]
        rows = [(it.key, partial(self._receive, it)) for it in missing]
        purged = [it for it in other.purged.values() if it.number not in self.purged]
        removals = [
            (key, partial(self._remove, [it for it in purged if it.key == key]))
            for key in sorted({it.key for it in purged})
        ]
        arrived = select(rows + removals * has_tombstones) if select else rows + removals
        for _, deliver in arrived:
            deliver()
        self.is_half_synced = bool(select and (arrived or self.is_half_synced))
        self.is_cut_off = bool(select)
        self._beyond_heads = self._beyond_heads | {it.number for it in missing} if select else set()
        self.purged |= {} if select else other.purged

    def purge(self):
        """Remove all writes of the keys that have no value."""
        dead = {key for key in self.keys() if not self._live(key)}
        self._remove([it for it in self.writes.values() if it.key in dead])

    def keys(self):
        return {write.key for write in self.writes.values()}

    def _get(self, key, keyspace, sibling=None):
        live = self._live(key)
        if sibling is not None:
            return NotFound("", details=self._fate_of(key, numbers_in(sibling)))
        if len(live) < 2:
            return {"value": live[0].value, "version": live[0].version} if live else NotFound("")
        values = {it.value: it.version for it in live}  # the daemon reports equal siblings as a single value
        context = " ".join(it.version for it in live)
        siblings = [{"value": value, "version": version} for value, version in values.items()]
        return Conflict("", details={"siblings": siblings, "context": context})

    def _fate_of(self, key, numbers):
        successors = [it for it in self._siblings(key) if numbers <= it.supersedes]
        is_received = bool(successors) or numbers <= self.writes.keys() | self.purged.keys()
        is_explained = any(it.number not in self._beyond_heads for it in successors)
        may_be_removed = bool(successors or self.purged)
        return {
            "received": is_received
            and len(numbers) == 1,  # the daemon denies it for the context of a conflict
            "unexplained": is_received and may_be_removed and not is_explained,
        }

    def _delete(self, key, keyspace, if_version, decide=None):
        assert [it.version for it in self._live(key)] == [if_version]
        self._write(key, None, {it.number for it in self._siblings(key)})

    def _write(self, key, value, context):
        seen = [self.writes[it] for it in context if it in self.writes]
        supersedes = frozenset(number for it in seen for number in (it.number, *it.supersedes))
        write = Write(next(self._numbers), key, value, supersedes, self._now_s() * 1000)
        self._own.append(write)
        self._receive(write)
        return write

    def _receive(self, write):
        self.writes[write.number] = write
        self.changed.add(write.key)

    def _remove(self, writes):
        for write in writes:
            self.purged[write.number] = write
            if self.writes.pop(write.number, None):
                self.changed.add(write.key)

    def _siblings(self, key):
        writes = [write for write in self.writes.values() if write.key == key]
        superseded = {number for write in writes for number in write.supersedes}
        return sorted(write for write in writes if write.number not in superseded)

    def _live(self, key):
        return [it for it in self._siblings(key) if it.value is not None]


def numbers_in(context):
    return {int(version.rpartition("-")[2], 16) for version in context.split()}


def right_clocks(now_s):
    """Return a context in which `now_s` is cluster time, and the time of every machine."""
    return patch.multiple(ClusterClock, now_ms=lambda _: now_s() * 1000, from_local=lambda _, at_ms: at_ms)


def replicas(size, now_s):
    """Return `size` empty replicas of one keyspace. `now_s` returns the time."""
    numbers = count(1)
    return [Replica(numbers, now_s) for _ in range(size)]
