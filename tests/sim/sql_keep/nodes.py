"""A model of daemons with one last-write-wins keyspace, whose rows and blob chunks move only on command."""

from contextlib import contextmanager
from typing import NamedTuple

from peernode.admin.claims.leaf import ANY_MEMBER
from peernode.client import Item, PeernodeError
from peernode.client.blobs import BlobState, chunk_of, reference_of, split_value

KEYSPACE = "till"


class Killed(BaseException):
    """The bridge has died at this point."""


class Row(NamedTuple):
    """The latest write of a key. A tombstone has no value."""

    timestamp: tuple[int, str]
    value: bytes | None

    @property
    def version(self):
        return "{:x}-{}".format(*self.timestamp)


class Node:
    """One member, with the methods of `Client`, `Blobs` and `Upload` that the roles call.

    `fault` is called before and after each write, and may raise.
    """

    def __init__(self, name, cluster, clock=0):
        self.name, self._cluster, self.clock = name, cluster, clock
        self.rows, self.chunks_held, self.run = {}, {}, 0
        self._is_online, self.writes, self.questions = True, 0, 0
        self.timeout_s = 5.0
        self.fault = lambda has_written: None
        self._upload = []

    @property
    def is_online(self):
        return self._is_online

    @is_online.setter
    def is_online(self, is_online):
        self._is_online = is_online
        self._cluster.update_links()

    # Replication

    def reaches(self, other):
        return self.is_online and other.is_online

    def lacks(self, key, row):
        return key not in self.rows or self.rows[key].timestamp < row.timestamp

    def rows_missing_from(self, other):
        return [key for key, row in other.rows.items() if self.lacks(key, row)]

    def missing_from(self, other):
        """Return the keys and the chunks that this node could get from `other`. Superseded rows are skipped."""
        chunks = [it for it in self._needed() if it in other.chunks_held and it not in self.chunks_held]
        return self.rows_missing_from(other) + chunks

    def receive(self, other, what):
        if isinstance(what, bytes):
            self._cluster.observer.before_row(self, what, other.rows[what])
            self._store(what, other.rows[what])
        elif what in other.chunks_held:
            self.chunks_held[what] = other.chunks_held[what]
        self._cluster.observer.after_arrival(self, what)

    def disk(self):
        return dict(self.rows), dict(self.chunks_held)

    def boot(self, disk=({}, {})):
        """Start from a result of `disk`, or without any data."""
        self.rows, self.chunks_held = map(dict, disk)
        self.run += 1

    def _store(self, key, row):
        replaced, self.rows[key] = self.rows.get(key), row
        self.clock = max(self.clock, row.timestamp[0])
        if self._chunks_of(row) or (replaced and self._chunks_of(replaced)):
            needed = self._needed()
            self.chunks_held = {chunk: data for chunk, data in self.chunks_held.items() if chunk in needed}

    def _write(self, key, row):
        self._store(key, row)

    def _needed(self):
        return dict.fromkeys(chunk for row in self.rows.values() for chunk in self._chunks_of(row))

    def _chunks_of(self, row):
        ref = split_value(row.value)[0] if row.value else None
        return self._cluster.chunk_lists[ref] if ref else []

    def _has_blob(self, key):
        return not self.missing(self._chunks_of(self.rows[key]))

    def _peers(self):
        return [it for it in self._cluster.nodes if it is not self and not isinstance(it, Leaf)]

    # Client

    def get_many(self, keys, keyspace):
        rows = ((key, self.rows.get(key)) for key in keys)
        return [
            Item(key, row.value, row.version) if row and row.value is not None else None for key, row in rows
        ]

    def scan(self, prefix=b"", *, keyspace, damaged):
        keys = sorted(it for it in self.rows if it.startswith(prefix)) if keyspace == KEYSPACE else []
        return filter(None, self.get_many(keys, keyspace))

    def put(self, key, value, keyspace):
        self.fault(False)
        self.writes += 1
        self._write(key, Row((self.clock + 1, self.name), value))
        self.fault(True)

    def call_many(self, requests):
        return [self.put(params["key"], None, KEYSPACE) for _, params in requests]

    def call(self, method, **params):
        self.questions += 1
        if method == "sync.wait":
            return self.catch_up()
        if method == "bridge.senders":
            return {"items": self._cluster.reports}
        assert method == "sync.keys"
        key = params["prefix"]
        if (row := self.rows.get(key)) is None or row.value is None:
            return {"items": [], "deleted": row and row.version}
        return {"items": [{"key": key, "state": "syncing", "holders": self.holders(key)}]}

    def catch_up(self):
        """Get the rows of the reachable members, and return the response to `sync.wait`."""
        for peer in filter(self.reaches, self._peers()):
            for key in self.rows_missing_from(peer):
                self.receive(peer, key)
        return self.standing()

    def standing(self):
        peers = self._peers()
        is_behind = any(map(self.rows_missing_from, filter(self.reaches, peers)))
        return {
            "unreachable": [it.name for it in peers if not self.reaches(it)],
            "missing": [{"state": "behind", "reason": f"{self.name} is behind"}] * is_behind,
        }

    def holders(self, key):
        row, peers = self.rows[key], filter(self.reaches, self._peers())
        return [it.name for it in peers if not it.lacks(key, row) and it.confirms_blob(row)]

    def confirms_blob(self, row):
        return not self.missing(self._chunks_of(row))

    def keyspace(self, name):
        return {"policy": "lww", "defined": True}

    def members(self):
        return [it | {"self": False, "roles": []} for it in self._peer_states()]

    def is_cut_off(self):
        return not any(map(self.reaches, self._peers()))

    def status(self):
        state = "isolated" if self.is_cut_off() else "alive"
        return {
            "name": self.name,
            "cluster_id": "c",
            "state": state,
            "completeness": "current",
            "run": self.run,
        }

    def sync_status(self):
        lags = (len(self.rows_missing_from(it)) * self.reaches(it) for it in self._peers())
        return {"peers": [it | {"behind": lag} for it, lag in zip(self._peer_states(), lags, strict=True)]}

    def _peer_states(self):
        return [{"name": it.name, "state": "alive" if self.reaches(it) else "dead"} for it in self._peers()]

    # Blobs and Upload

    def state(self, ref, wait_s=0):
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


class Leaf(Node):
    """A daemon outside the membership, which exchanges rows with one `member` at a time.

    It uploads its own rows in order. A row that names a blob waits for it, and then holds up only later deletes.
    """

    def __init__(self, name, cluster, clock=0):
        super().__init__(name, cluster, clock)
        self.member, self.outbox, self.is_compared = None, [], False

    # Replication

    def connect(self, member):
        """Begin a new link, or end the link if `member` is None."""
        self.member, self.is_compared = member, False

    def exchange(self, is_upload, select):
        """Transfer a part of what is missing in one direction, and return whether anything was missing."""
        if is_upload:
            missing = self.outbox + [it for key in self.outbox for it in self._unsent_chunks(key)]
            picked = select(missing)
            count = sum(isinstance(it, bytes) for it in picked)
            self._upload_rows(count, has_blobs=count < len(picked))
        else:
            for what in select(missing := self.missing_from(self.member)):
                self.receive(self.member, what)
            self.is_compared |= not self.rows_missing_from(self.member)
        return bool(missing)

    def _upload_rows(self, count, *, has_blobs):
        is_parked = False
        for key in self.outbox[:count]:
            chunks = self._unsent_chunks(key)
            if (chunks and not has_blobs) or (is_parked and self.rows[key].value is None):
                is_parked = True
                continue
            self.outbox.remove(key)
            if self.member.lacks(key, self.rows[key]):
                self.member.chunks_held |= {it: self.chunks_held[it] for it in chunks}
                self.member.receive(self, key)

    def _unsent_chunks(self, key):
        return self.member.missing(self._chunks_of(self.rows[key]))

    def _store(self, key, row):
        self.outbox = [it for it in self.outbox if it != key]
        super()._store(key, row)

    def _write(self, key, row):
        super()._write(key, row)
        self.outbox.append(key)

    def disk(self):
        return *super().disk(), [*self.outbox]

    def boot(self, disk=({}, {}, ())):
        super().boot(disk[:2])
        self.outbox = [*disk[2]]
        self.connect(self.member)

    # Client

    def catch_up(self):
        """The member's answer follows the rows that it has committed."""
        if self.member is None:
            return {"unreachable": [ANY_MEMBER], "missing": [], "is_answered": False}
        self.exchange(False, lambda missing: [it for it in missing if isinstance(it, bytes)])
        return self.member.standing() | {"is_answered": True}

    def holders(self, key):
        name = self.member.name if self.member else ANY_MEMBER
        return [] if key in self.outbox or not self._has_blob(key) else [name]

    def members(self):
        return []

    def is_cut_off(self):
        return self.member is None

    def status(self):
        leaf = {"member": self.member and self.member.name, "waiting_rows": len(self.outbox)}
        completeness = "behind" if self.member and not self.is_compared else "current"
        return super().status() | {"leaf": leaf, "completeness": completeness}

    def sync_status(self):
        answer = self.catch_up() if self.is_compared else None
        is_compared = answer is not None and not (answer["unreachable"] or answer["missing"])
        state = "alive" if self.member else "dead"
        peer = {"name": "member", "state": state, "behind": 0, "ahead": len(self.outbox)}
        return {"peers": [peer | {"compared": is_compared}]}


class Cluster:
    """The nodes, and the chunk list of every blob, which the model does not transfer.

    Leaves connect to the `hubs`. `observer` is told before and after a node stores a row or a chunk of another.
    """

    def __init__(self, observer):
        self.nodes, self.hubs, self.chunk_lists, self.observer = [], [], {}, observer
        self.reports = []
        """The response to `bridge.senders`, which a test sets. A sender's reporting is not simulated."""

    def add(self, name, clock=0, *, is_leaf=False):
        self.nodes.append((Leaf if is_leaf else Node)(name, self, clock))
        self.update_links()
        return self.nodes[-1]

    def update_links(self):
        """Move each leaf whose link has ended to a hub that it reaches."""
        for leaf in (it for it in self.nodes if isinstance(it, Leaf)):
            hubs = [it for it in self.hubs if it.is_online and leaf.is_online]
            if leaf.member not in hubs:
                leaf.connect(next(iter(hubs), None))

    def deliver(self, source, target, select):
        """Transfer the rows and chunks that `select` picks from the missing ones. Return whether there were any.

        A leaf's member stands in for the leaf towards all other nodes.
        """
        for leaf, other in ((source, target), (target, source)):
            if isinstance(leaf, Leaf) and leaf.member is other:
                return leaf.exchange(leaf is source, select)
        source, target = (it.member if isinstance(it, Leaf) else it for it in (source, target))
        if not (source and target and source.reaches(target)):
            return False
        for what in select(missing := target.missing_from(source)):
            target.receive(source, what)
        return bool(missing)
