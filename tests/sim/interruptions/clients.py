"""The clients of the keyspaces without voters, and their oracle, which judges only what they were told.

- R1: a key is present if a running member has acknowledged or shown it, and no client has tried to delete it.
- R2: a key is absent if a running member has acknowledged its delete.
- R3: no client is shown a conflict in a key that only one member writes.
"""

from collections import defaultdict

from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Delete, Put
from peernode.protocol.outcomes import Written

from ..cluster.checks import require

PLAIN, MANUAL = "plain", "manual"
MANUAL_KEYS = (b"m0", b"m1", b"m2")


class PlainClients:
    """Writes each key of `PLAIN` once, and deletes it only through a member that has shown it."""

    def __init__(self, swarm):
        self._swarm = swarm
        self.keys = []
        self.holders, self.deleters = defaultdict(set), defaultdict(set)
        """For each key, the members that have acknowledged or shown it, and those that acknowledged its delete."""
        self.doomed = set()
        """The keys that a client has tried to delete."""
        self._manual_writes = 0

    def get(self, host, key, keyspace=PLAIN):
        return host.node.queries.root_store.get(keyspace, key, self._swarm.instant(host))

    def write(self, host, count):
        keys = [b"p%d" % (len(self.keys) + index) for index in range(count)]
        self.keys += keys
        self._swarm.handle(host, *(Put(recorder(self.holders[it], host), PLAIN, it, b"v") for it in keys))

    def delete(self, host, count):
        """Read `count` recent keys and as many older ones, and delete about half of those that exist."""
        if host.node is None or host.is_paused:
            return
        rng = self._swarm.rng
        for key in (rng.choice(keys) for keys in (self.keys[-60:], self.keys) * count if keys):
            if host.node is not None and isinstance(self.get(host, key), Entry):
                self.holders[key].add(host.name)
                if rng.random() < 0.5:
                    self.doomed.add(key)
                    self._swarm.handle(host, Delete(recorder(self.deleters[key], host), PLAIN, key))

    def change_manual_key(self, host):
        """Replace or delete a key of `MANUAL`. All calls must name the same member."""
        rng, self._manual_writes = self._swarm.rng, self._manual_writes + 1
        key, value = rng.choice(MANUAL_KEYS), b"%d" % self._manual_writes
        self._swarm.handle(host, rng.choice((Put(ignore, MANUAL, key, value), Delete(ignore, MANUAL, key))))

    def check_no_conflict(self, host):
        for key in MANUAL_KEYS if host.node is not None else ():
            entry = self.get(host, key, MANUAL)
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
            manual = {(key, getattr(self.get(host, key, MANUAL), "value", None)) for key in MANUAL_KEYS}
            shown.append({key for key, answer in answers.items() if answer} | manual)
            self.check_no_conflict(host)
            require(shown[-1] == shown[0], f"R4: {host.name} differs in {[*shown[-1] ^ shown[0]][:3]}")
        return shown[0]


def recorder(names, host):
    return lambda outcome: isinstance(outcome, Written) and names.add(host.name)


def ignore(_):
    pass
