"""Tests of siblings (concurrent values): a read depends only on the writes and their causal contexts."""

from itertools import count
from random import Random

import pytest

from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE
from peernode.protocol.keyspaces.policies import FWW, MANUAL, POLICIES
from peernode.protocol.kv.conflicts.row_names import RowNames
from peernode.protocol.kv.conflicts.siblings import (
    KeyVersions,
    MergedEntry,
    encode,
    version_prefix,
)
from peernode.protocol.limits import SIBLINGS_MAX
from peernode.protocol.types import NodeId

FULL_KEY = (7, b"k")
TIMESTAMPS = (0, 1, 5, 5, 5, 1 << 40, (1 << 62) - 1)
"""Clock readings that simulate stopped clocks and jumps in both directions."""

Rows = dict[bytes, Entry]


def merged(*copies: Rows) -> Rows:
    """Merge the rows of several replicas, keeping the newest entry of each row."""
    rows: Rows = {}
    for copy in copies:
        for key, entry in copy.items():
            if key not in rows or entry.version > rows[key].version:
                rows[key] = entry
    return rows


class Writer:
    """One run of a node. Its writes to a row have increasing timestamps, whatever its clock reads."""

    def __init__(self, number: int) -> None:
        self.node, self.rows = NodeId(bytes([number]) * 32), Rows()
        self._names, self._timestamp, self._seqs = RowNames(bytes([number]) * 10), 0, count(1)

    def write(self, rng: Random, value: bytes | None, policy_tag: int) -> tuple[bytes, set[bytes]]:
        """Write over a random subset of the siblings. Return the write's id and the ids that it supersedes."""
        versions = KeyVersions(self.rows.values())
        siblings = versions.siblings
        chosen = siblings if rng.random() < 0.6 else [it for it in siblings if rng.random() < 0.5]
        seen = versions.context_of(chosen)
        (name, covered), number = versions.next_write(self._names, (self.node, 1), seen), next(self._seqs)
        self._timestamp = max(self._timestamp + 1, rng.choice(TIMESTAMPS))
        body = encode(policy_tag, FULL_KEY[1], value, number, covered)
        key = version_prefix(FULL_KEY) + name
        self.rows[key] = Entry(SIBLINGS_KEYSPACE, key, self._timestamp, self.node, 1, number, body)
        return name + b"%d" % number, {it.name + b"%d" % it.counter for it in chosen}


class History:
    """A random history of writers that sync occasionally. `unresolved` holds the writes never superseded."""

    def __init__(self, seed: int, policy: str) -> None:
        rng, self.policy_tag = Random(seed), POLICIES[policy].sibling_tag
        self.writers = [Writer(number) for number in range(1, 5)]
        self.states: list[Rows] = []
        written: set[bytes] = set()
        covered: set[bytes] = set()
        for _ in range(rng.randrange(1, 25)):
            writer = rng.choice(self.writers)
            if rng.random() < 0.5:
                writer.rows = merged(writer.rows, rng.choice(self.writers).rows)
            value = None if rng.random() < 0.2 else rng.randbytes(2)
            name, seen = writer.write(rng, value, self.policy_tag)
            written.add(name)
            covered |= seen
            self.states.append(dict(writer.rows))
        self.unresolved = written - covered
        self.rng = rng

    def read(self, rows: Rows) -> MergedEntry | None:
        return KeyVersions(rows.values()).merged(self.policy_tag)


@pytest.mark.parametrize("policy", [FWW, MANUAL])
def test_reads_are_independent_of_merge_order(policy: str) -> None:
    """Merging is commutative, associative and idempotent, even with wrong clocks."""
    for seed in range(300):
        history = History(seed, policy)
        states = history.states
        expected = history.read(merged(*states))
        for _ in range(3):
            again = [*states, *history.rng.choices(states, k=3)]
            history.rng.shuffle(again)
            cut = history.rng.randrange(len(again))
            grouped = merged(merged(*again[cut:]), merged(*again[:cut]))
            shuffled = dict(history.rng.sample(sorted(grouped.items()), len(grouped)))
            assert history.read(shuffled) == expected, f"seed {seed}"


@pytest.mark.parametrize("policy", [FWW, MANUAL])
def test_sibling_is_removed_only_by_a_write_that_saw_it(policy: str) -> None:
    """No sibling disappears without being superseded, and no superseded sibling reappears."""
    for seed in range(300):
        history = History(seed, policy)
        siblings = KeyVersions(merged(*history.states).values()).siblings
        assert {it.name + b"%d" % it.counter for it in siblings} == history.unresolved, f"seed {seed}"


def test_fww_returns_earliest_sibling_and_manual_returns_no_value() -> None:
    """Given two concurrent values, `fww` returns the earlier one, and `manual` returns only the sibling list."""
    both = [Writer(1), Writer(2)]
    for writer, value in zip(both, (b"later", b"sooner"), strict=True):
        writer.write(Random(3 - writer.node[0]), value, POLICIES[FWW].sibling_tag)
    rows = merged(*(writer.rows for writer in both))
    live = [it.entry for it in KeyVersions(rows.values()).live]
    first, unresolved = (
        KeyVersions(rows.values()).merged(POLICIES[policy].sibling_tag) for policy in (FWW, MANUAL)
    )
    assert first is not None
    assert unresolved is not None
    assert (first.value, first.version) == (live[0].value, min(it.version for it in live))
    assert (unresolved.value, unresolved.siblings) == (None, tuple(live))


def test_resolution_keeps_rank_of_first_write() -> None:
    """Under first-write-wins, a resolution wins against a delayed write that is newer than the first write."""
    names = [bytes([number]) * 10 + b"\0" for number in range(4)]
    both, policy_tag = {names[0]: 1, names[1]: 1}, POLICIES[FWW].sibling_tag
    bodies = [
        (10, encode(policy_tag, b"k", b"first", 1, {})),
        (12, encode(policy_tag, b"k", b"second", 1, {})),
        (90, encode(policy_tag, b"k", b"decided", 1, both, 10)),
        (11, encode(policy_tag, b"k", b"late", 1, {})),
    ]
    rows = [
        Entry(SIBLINGS_KEYSPACE, version_prefix(FULL_KEY) + name, hlc, NodeId(name[:1] * 32), 1, 1, body)
        for name, (hlc, body) in zip(names, bodies, strict=True)
    ]
    assert [it.entry.value for it in KeyVersions(rows).live] == [b"decided", b"late"]


def test_causal_context_stays_small() -> None:
    """The causal context of a write does not keep listing rows that were deleted long ago."""
    rows: Rows = {}
    for number in range(1, 200):
        writer = Writer(number)
        writer.rows = rows
        writer.write(Random(number), b"v", POLICIES[MANUAL].sibling_tag)
        (key,) = (key for key, row in rows.items() if row.value is not None)
        row = rows[key]
        rows[key] = Entry(SIBLINGS_KEYSPACE, key, row.hlc, row.node, 1, row.seq + 1, None)
    last = Writer(200)
    last.rows = rows
    last.write(Random(1), b"v", POLICIES[MANUAL].sibling_tag)
    (version,) = KeyVersions(rows.values()).all
    assert len(version.seen) <= SIBLINGS_MAX
