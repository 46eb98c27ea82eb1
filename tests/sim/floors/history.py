"""The clients of the floor simulation, and the oracle, which judges only what they have sent and were told.

- Q1: the history is strictly serializable, and no deleted value returns.
- Q2: no live value is lost or reported as absent.
- Q3: a check fails only if the key does not satisfy it.
- Q4: the fencing tokens of one name only grow, and a lock is not taken from its holder before the lease ends.

Every transaction also writes a *receipt*, a key that is never deleted. Receipts reveal unknown outcomes at the end.
"""

from dataclasses import dataclass
from itertools import pairwise
from math import inf

import msgspec

from peernode.protocol.commit import lock_record
from peernode.protocol.commit.request_handlers import format_txn_version
from peernode.protocol.commit.request_types import ReadSnapshot, TxnCommitted, TxnConflicted
from peernode.protocol.inputs import Assign, Expect, QuorumRead, Transact

from ..cluster.checks import require
from ..commit.serializability import Event, find_cycle

DATA, LOCKS = "data", "locks"
LEASE_MS = 2500


@dataclass
class Write:
    """A transaction that sets or deletes `key`, if that has the version `base`. A base of 0 requires absence."""

    receipt: bytes
    key: bytes
    value: bytes | None
    base: int | None
    began_s: float
    ended_s: float = inf
    timestamp: int = 0
    has_conflicted: bool = False


def expectation(keyspace, key, base):
    return (
        Expect(keyspace, key, "version", format_txn_version(base))
        if base
        else Expect(keyspace, key, "absent")
    )


class Clients:
    def __init__(self, swarm):
        self._swarm = swarm
        self.writes, self.reads, self.grants = [], [], []
        self._versions = {}
        """For each key, the version of every value that a client has seen. Some clients use an outdated one."""

    def write(self, host, key, value, base=None):
        write = Write(b"receipt %d" % len(self.writes), key, value, base, self._swarm.now)
        self.writes.append(write)

        def done(outcome):
            if isinstance(outcome, TxnCommitted):
                write.ended_s, write.timestamp = self._swarm.now, outcome.timestamp
                self._versions.setdefault(key, []).extend([outcome.timestamp] if value else [])
            elif isinstance(outcome, TxnConflicted):
                ((_, current),) = outcome.current
                write.has_conflicted = True
                if base == (
                    current.timestamp if current.value else 0
                ):  # a primary's client reads it afterwards
                    others = (it for it in self.writes if it.key == key and not it.has_conflicted)
                    require(
                        any(it.ended_s > write.began_s for it in others), f"Q3: a false conflict on {key}"
                    )
                self.reads.append((key, current, write.began_s, self._swarm.now))

        checks = () if base is None else (expectation(DATA, key, base),)
        self._swarm.handle(
            host, Transact(done, checks, (Assign(DATA, key, value), Assign(DATA, write.receipt, b"1")))
        )
        return write

    def read(self, host, key):
        began_s = self._swarm.now

        def done(outcome):
            if isinstance(outcome, ReadSnapshot):
                self.reads.append((key, *outcome.values.values(), began_s, self._swarm.now))

        self._swarm.handle(host, QuorumRead(done, ((DATA, key),)))

    def act(self, host, rng):
        """Send a random request. The keys in use drift, so that most are deleted for good and some come back."""
        newest = int(self._swarm.now * 1.5)
        key = b"k%d" % (newest - rng.randrange(4) if rng.random() < 0.6 else rng.randrange(newest + 1))
        if rng.random() < 0.3:
            self.read(host, key)
        else:
            value = b"v%d" % len(self.writes) if rng.random() < 0.55 else None
            self.write(host, key, value, rng.choice([None, None, 0, (self._versions.get(key) or [0])[-1]]))

    def acquire(self, host, name, delay_s, *, releases):
        """Acquire a lock if it is free, as the API does, but stall for `delay_s` before the compare-and-swap."""
        swarm = self._swarm

        def swap(base, lock, done):
            writes = (Assign(LOCKS, name, msgspec.json.encode(lock)),)
            swarm.handle(host, Transact(done, (expectation(LOCKS, name, base),), writes))

        def on_read(outcome):
            if not isinstance(outcome, ReadSnapshot) or host.node is None:
                return
            (current,) = outcome.values.values()
            if (old := lock_record.decode_lock(current.value)).holder:
                return
            time_ms = host.node.queries.time_ms(swarm.instant(host))
            fence = lock_record.next_fence(time_ms, current.timestamp, [old.fence])
            lock = lock_record.LockValue(fence, host.name, "", LEASE_MS)
            sent_s = swarm.now + delay_s

            def on_swapped(outcome):
                if not isinstance(outcome, TxnCommitted):
                    return
                if current.value or lock_record.is_fence_fresh(
                    fence, outcome.timestamp, swarm.plan.tombstone_age_s
                ):
                    self.grants.append((name, outcome.timestamp, fence, sent_s, swarm.now, releases))
                if releases:
                    swarm.at(
                        0.05, lambda: swap(outcome.timestamp, lock_record.LockValue(fence), lambda _: None)
                    )

            swarm.at(delay_s, lambda: swap(current.timestamp if current.value else 0, lock, on_swapped))

        swarm.handle(host, QuorumRead(on_read, ((LOCKS, name),)))

    def judge(self, receipts):
        """Check the history, given the version of each receipt that exists. Return the values that must remain."""
        commits = {}
        for write in self.writes:
            timestamp = receipts.get(write.receipt, 0)
            require(write.timestamp in (0, timestamp), f"Q2: the acknowledged {write.receipt} is lost")
            require(
                not (timestamp and write.has_conflicted), f"Q1: {write.receipt} conflicted and was committed"
            )
            if timestamp:
                commits.setdefault(write.key, {})[timestamp] = write
        events = [it for key in commits for it in self._write_events(key, commits[key])]
        events += [self._read_event(commits.get(it[0], {}), *it) for it in self.reads]
        cycle = find_cycle(events)
        require(cycle is None, f"Q1: the history is not strictly serializable: {cycle}")
        for (name, _, fence, sent_s, _, releases), later in pairwise(sorted(self.grants)):
            if later[0] == name:
                require(later[2] > fence, f"Q4: the token {later[2]} of {name} follows {fence}")
                require(
                    releases or later[4] > sent_s + LEASE_MS / 1000, f"Q4: the lease of {name} is cut short"
                )
        last = {key: it[max(it)].value for key, it in commits.items()}
        return {key: value for key, value in last.items() if value} | dict.fromkeys(receipts, b"1")

    def _write_events(self, key, commits):
        for before, timestamp in pairwise([0, *sorted(commits)]):
            write = commits[timestamp]
            found = before if before and commits[before].value else 0
            require(
                write.base in (None, found), f"Q1: {write.receipt} has passed a check of {key} that is false"
            )
            yield Event(write.receipt.decode(), write.began_s, write.ended_s, {}, {(0, key): timestamp})

    def _read_event(self, commits, key, current, began_s, ended_s):
        version = max((it for it in commits if it <= current.timestamp), default=0)
        value = commits[version].value if version else None
        require(
            current.value == value,
            f"{'Q1' if current.value else 'Q2'}: {key} is {value}, not {current.value}",
        )
        return Event(f"read {key}", began_s, ended_s, {(0, key): version}, {})
