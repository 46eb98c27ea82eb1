"""The clients of the keyspaces without voters, and their oracle, which judges only what they were told.

- R1: a key is present if a running member has acknowledged or shown it, and no client has tried to delete it.
- R2: a key is absent if a running member has acknowledged its delete.
- R3: no client is shown a conflict in a key that only one member writes.
"""

from collections import defaultdict

from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Delete, Increment, Put, WriteMembers
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE
from peernode.protocol.kv.conflicts.siblings import version_prefix
from peernode.protocol.outcomes import CountResult, Done, Written
from peernode.protocol.replica.messages import as_heads

from ..cluster.checks import require

PLAIN, MANUAL = "plain", "manual"
MANUAL_KEYS = (b"m-0", b"m-1", b"m-2")
KINDS = b"pppchsm"
"""The first letter of a key says what it holds: a plain value, a counter, a hash, a set, or a value in `MANUAL`."""
COLLECTIONS = {b"h": CollectionKind.HASH, b"s": CollectionKind.SET}


class PlainClients:
    """Writes each key once, and deletes it only through a member that has shown all of that write."""

    def __init__(self, swarm):
        self._swarm = swarm
        self.keys = []
        self.holders, self.deleters = defaultdict(set), defaultdict(set)
        """For each key, the members that have acknowledged or shown it, and those that acknowledged its delete."""
        self.doomed = set()
        """The keys that a client has tried to delete."""
        self._manual_writes = 0

    def get(self, host, key):
        return host.node.queries.root_store.get(keyspace_of(key), key, self._swarm.instant(host))

    def write(self, host, count):
        keys = [b"%c%d" % (self._swarm.rng.choice(KINDS), len(self.keys) + it) for it in range(count)]
        self.keys += keys
        self._swarm.handle(host, *(write_of(recorder(self.holders[it], host), it) for it in keys))

    def delete(self, host, count):
        """Read `count` recent keys and as many older ones, and delete about half of those that exist."""
        if host.node is None or host.is_paused:
            return
        rng = self._swarm.rng
        for key in (rng.choice(keys) for keys in (self.keys[-60:], self.keys) * count if keys):
            if host.node is not None and getattr(self.get(host, key), "value", None) not in (None, b"0"):
                self.holders[key].add(host.name)
                if rng.random() < 0.5:
                    self.doomed.add(key)
                    self._swarm.handle(host, delete_of(recorder(self.deleters[key], host), key))

    def change_manual_key(self, host):
        """Replace or delete a key of `MANUAL`. All calls must name the same member."""
        rng, self._manual_writes = self._swarm.rng, self._manual_writes + 1
        key, value = rng.choice(MANUAL_KEYS), b"%d" % self._manual_writes
        self._swarm.handle(host, rng.choice((Put(ignore, MANUAL, key, value), Delete(ignore, MANUAL, key))))

    def check_no_conflict(self, host):
        for key in MANUAL_KEYS if host.node is not None else ():
            entry = self.get(host, key)
            require(not getattr(entry, "is_unresolved", False), f"R3: {host.name} shows a conflict in {key}")

    def check_keys(self, hosts):
        """Check the keys on these members, which have had time to converge. Return the keys that exist."""
        names, shown = {it.name for it in hosts}, []
        for host in hosts:
            answers = {key: self.get(host, key) for key in self.keys}
            for key, answer in answers.items():
                require(not isinstance(answer, RequestError), f"R1: {host.name} refuses {key}: {answer}")
                is_kept = self.holders[key] & names and key not in self.doomed
                require(answer or not is_kept, f"R1: {host.name} has lost {key}")
                require(not (answer and self.deleters[key] & names), f"R2: {key} is back on {host.name}")
                if answer and key.startswith(b"c"):
                    require(answer.value in (b"0", b"1"), f"R2: {key} has counted twice on {host.name}")
            manual = {(key, getattr(self.get(host, key), "value", None)) for key in MANUAL_KEYS}
            shown.append({key for key, answer in answers.items() if answer} | manual)
            self.check_no_conflict(host)
            require(shown[-1] == shown[0], f"R4: {host.name} differs in {[*shown[-1] ^ shown[0]][:3]}")
        return shown[0]

    def deleted_keys_with_rows(self, host):
        """Return the deleted keys of `MANUAL` whose versions a member still stores."""
        keyspace = host.node.components.keyspaces.resolve(MANUAL).id
        dead = (it for it in self.doomed if keyspace_of(it) == MANUAL and not self.get(host, it))
        rows = {key: host.disk.scan(SIBLINGS_KEYSPACE, version_prefix((keyspace, key)), None) for key in dead}
        return [key for key in rows if any(it.value for it in rows[key])]


def watch_token(host, keyspace=PLAIN):
    """Return the heads that the token of a watch requires, once it has listed all keys."""
    queries = host.node.queries.root_store
    watcher = queries.watcher(queries.resolve(keyspace).id, b"", None, list_existing=True)
    while (batch := watcher.peek()) is not None:
        watcher.advance(batch)
    watcher.close()
    return tuple(as_heads(queries.resume_point(watcher.cursor).required_heads))


def keyspace_of(key):
    return MANUAL if key.startswith(b"m") else PLAIN


def write_of(ref, key):
    if kind := COLLECTIONS.get(key[:1]):
        return WriteMembers(ref, PLAIN, key, kind, ((b"member", b"", 0),))
    return Increment(ref, PLAIN, key) if key.startswith(b"c") else Put(ref, keyspace_of(key), key, b"v")


def delete_of(ref, key):
    """A set is deleted as a whole, and a hash by removing its member."""
    if key.startswith(b"h"):
        return WriteMembers(ref, PLAIN, key, CollectionKind.HASH, ((b"member", None, 0),))
    return Delete(ref, keyspace_of(key), key)


def recorder(names, host):
    return lambda outcome: isinstance(outcome, Written | Done | CountResult) and names.add(host.name)


def ignore(_):
    pass
