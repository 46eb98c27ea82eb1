"""A model of daemons with one last-write-wins keyspace, whose rows and blob chunks move only on command."""

from contextlib import contextmanager
from typing import NamedTuple

from peernode.client import Item, PeernodeError
from peernode.client.blobs import BlobState, chunk_of, reference_of, split_value

KEYSPACE = "till"


class Killed(BaseException):
    """The bridge has died at this point."""


class Row(NamedTuple):
    """The latest write of a key. A tombstone has no value."""

    timestamp: tuple[int, str]
    value: bytes | None


class Node:
    """One daemon, with the methods of `Client`, `Blobs` and `Upload` that the roles call.

    `fault` is called before and after each write, and may raise.
    """

    def __init__(self, name, cluster, clock=0):
        self.name, self._cluster, self.clock = name, cluster, clock
        self.rows, self.chunks_held = {}, {}
        self.is_online, self.writes, self.questions = True, 0, 0
        self.fault = lambda has_written: None
        self._upload = []

    # Replication

    def missing_from(self, other):
        """Return the keys and the chunks that this node could get from `other`. Superseded rows are skipped."""
        keys = [key for key, row in other.rows.items() if key not in self.rows or self.rows[key][0] < row[0]]
        return keys + [it for it in self._needed() if it in other.chunks_held and it not in self.chunks_held]

    def receive(self, other, what):
        if isinstance(what, bytes):
            self.rows[what] = other.rows[what]
            self.clock = max(self.clock, other.rows[what].timestamp[0])
            self._collect()
        elif what in other.chunks_held:
            self.chunks_held[what] = other.chunks_held[what]

    def _needed(self):
        refs = (split_value(row.value)[0] for row in self.rows.values() if row.value)
        return dict.fromkeys(chunk for ref in refs if ref for chunk in self._cluster.chunk_lists[ref])

    def _collect(self):
        needed = self._needed()
        self.chunks_held = {chunk: data for chunk, data in self.chunks_held.items() if chunk in needed}

    def _peers(self):
        return [it for it in self._cluster.nodes if it is not self]

    # Client

    def get_many(self, keys, keyspace):
        rows = ((key, self.rows.get(key)) for key in keys)
        return [Item(key, row.value, "") if row and row.value is not None else None for key, row in rows]

    def scan(self, prefix=b"", *, keyspace, damaged):
        return filter(None, self.get_many(sorted(it for it in self.rows if it.startswith(prefix)), keyspace))

    def put(self, key, value, keyspace):
        self.fault(False)
        self.clock, self.writes = self.clock + 1, self.writes + 1
        self.rows[key] = Row((self.clock, self.name), value)
        self._collect()
        self.fault(True)

    def call_many(self, requests):
        return [self.put(params["key"], None, KEYSPACE) for _, params in requests]

    def call(self, method, prefix, limit, keyspace):
        assert method == "sync.keys"
        self.questions += 1
        row = self.rows[prefix]
        holders = [
            it.name
            for it in self._peers()
            if self.is_online and it.is_online and prefix in it.rows and it.rows[prefix][0] >= row[0]
            if it.confirms_blob(split_value(row.value)[0])
        ]
        return {"items": [{"key": prefix, "state": "syncing", "holders": holders}]}

    def confirms_blob(self, ref):
        return self.state(ref).is_complete

    def members(self):
        states = ("alive" if self.is_online and it.is_online else "dead" for it in self._peers())
        return [{"self": False, "roles": [], "state": it} for it in states]

    def status(self):
        return {"completeness": "current"}

    def sync_status(self):
        return {"peers": [{"state": "alive", "behind": bool(self.missing_from(it))} for it in self._peers()]}

    # Blobs and Upload

    def state(self, ref):
        return BlobState(ref.size, 0, all(it in self.chunks_held for it in self.chunks(ref)), "")

    def chunks(self, ref):
        return self._cluster.chunk_lists[ref]

    def read(self, ref, chunks):
        for chunk in chunks:
            if chunk not in self.chunks_held:
                raise PeernodeError("no member has the chunk", code="unavailable")
            yield self.chunks_held[chunk]

    @contextmanager
    def upload(self, size):
        self._upload = []
        yield self

    def missing(self, chunks):
        return [it for it in chunks if it not in self.chunks_held]

    def add(self, data):
        self.fault(False)
        self.chunks_held[chunk_of(data)] = data
        self.add_known(chunk_of(data))

    def add_known(self, chunk):
        self._upload.append(chunk)

    def finish(self, progress=None):
        ref = reference_of(self._upload)
        self._cluster.chunk_lists[ref] = self._upload
        return ref


class Cluster:
    """The nodes, and the chunk list of every blob, which the model does not transfer."""

    def __init__(self):
        self.nodes, self.chunk_lists = [], {}

    def add(self, name, clock=0):
        self.nodes.append(Node(name, self, clock))
        return self.nodes[-1]
