"""Generates from a seed the commits for a recorded store, and the expected contents after each commit.

The rows are those of a replica: entries of several origins (small, large, deleted, expiring), heads and the ranges
beyond them, metadata values and records. Every commit stores its own number as a metadata value. A recovered store
therefore shows its last commit, and must contain exactly the result of the commits up to that one.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from random import Random

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import (
    Entry,
    HeadRow,
    MetaRow,
    PurgeReplica,
    RecordRow,
    ReplicaRow,
    ShardRows,
    StoreRow,
)
from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.protocol.replica.seq_ranges import NO_COVERAGE, Coverage
from peernode.protocol.replica.store import Origin
from peernode.protocol.types import CommitNumber, FullKey, NodeId
from peernode.store.reads.table_reader import TableReader

KEYSPACES = (1, (1 << 63) - 1)
KEYS = 60
ORIGINS: tuple[Origin, ...] = tuple(
    (NodeId(bytes([number]) * 32), lineage) for number, lineage in ((1, 7), (2, 1), (2, 2), (3, 1))
)
COMMIT_META = "commit"
META_NAMES = (COMMIT_META, "hlc", "summary", "run", "lineage")
RECORD_KINDS = ("member", "ticket")


@dataclass(slots=True)
class Contents:
    """The complete logical contents of a store."""

    entries: dict[FullKey, Entry] = field(default_factory=dict)
    coverage: dict[Origin, Coverage] = field(default_factory=dict)
    marks: dict[str, bytes] = field(default_factory=dict)
    records: dict[tuple[str, bytes], bytes] = field(default_factory=dict)
    replicas: dict[int, ReplicaRow] = field(default_factory=dict)
    shards: dict[int, Contents] = field(default_factory=dict)

    @property
    def commit(self) -> int:
        """The number of the last commit that these contents include."""
        return int.from_bytes(self.marks.get(COMMIT_META, b""), "big")

    def after(self, stage: Stage) -> Contents:
        """Return a copy of these contents with one more commit applied."""
        result = Contents(dict(self.entries), dict(self.coverage), dict(self.marks), dict(self.records))
        result.replicas, result.shards = dict(self.replicas), dict(self.shards)
        for row in stage.rows:
            match row:
                case Entry():
                    result.entries[row.keyspace, row.key] = row
                    result.coverage.setdefault((row.node, row.lineage), NO_COVERAGE)
                case HeadRow():
                    result.coverage[row.node, row.lineage] = Coverage(row.head, row.beyond)
                case MetaRow():
                    result.marks[row.name] = row.value
                case RecordRow(kind, key, None):
                    result.records.pop((kind, key), None)
                case RecordRow(kind, key, bytes(value)):
                    result.records[kind, key] = value
                case _:
                    result._apply_to_shard(stage.commit_number, row)
        return result

    def _apply_to_shard(self, commit: CommitNumber, row: StoreRow) -> None:
        match row:
            case ReplicaRow(number):
                self.replicas[number] = row
                self.shards.setdefault(number, Contents())
            case ShardRows(number, rows):
                self.shards[number] = self.shards[number].after(Stage(commit, rows))
            case PurgeReplica(number, rows_max):
                if remaining := sorted(self.shards[number].entries.items())[rows_max:]:
                    self.shards[number] = replace(self.shards[number], entries=dict(remaining))
                else:
                    del self.shards[number], self.replicas[number]

    def differences(self, other: Contents) -> list[str]:
        """Return a description of each item that differs between these contents and `other`."""
        return [
            f"{part} {key!r}"
            for part in ("entries", "coverage", "marks", "records", "replicas", "shards")
            for key in sorted(getattr(self, part).keys() | getattr(other, part).keys())
            if getattr(self, part).get(key) != getattr(other, part).get(key)
        ]


def read(reader: TableReader) -> Contents:
    """Read a store's contents through both of its indexes, by key and by origin, as the daemon does.

    Raises `CorruptRow` or `IndexesDiffer`.
    """
    coverage = reader.coverage()
    by_key = [entry for keyspace in KEYSPACES for entry in reader.scan(keyspace, b"", None)]
    by_origin = [entry for origin in coverage for entry in reader.by_origin(origin, 0)]
    if sorted(by_key, key=dot) != sorted(by_origin, key=dot):
        raise IndexesDiffer("entries by key and by origin are not the same")
    marks = {name: value for name in META_NAMES if (value := reader.get_meta(name)) is not None}
    records = {(kind, key): value for kind in RECORD_KINDS for key, value in reader.records(kind).items()}
    replicas = {row.number: row for row in reader.replicas()}
    shards = {number: read(reader.shard(number)) for number in replicas}
    entries = {(entry.keyspace, entry.key): entry for entry in by_key}
    return Contents(entries, coverage, marks, records, replicas, shards)


def dot(entry: Entry) -> tuple[bytes, int, int]:
    return (entry.node, entry.lineage, entry.seq)


class IndexesDiffer(Exception):
    """Raised when the index by key and the index by origin return different entries."""


class Plan:
    """The sequence of commits generated from one seed, numbered from 1."""

    def __init__(self, seed: int, commits: int) -> None:
        self._random = Random(seed)
        self._coverage = dict.fromkeys(ORIGINS, NO_COVERAGE)
        self._hlc = 1 << 40
        self.stages = tuple(self._stage(number) for number in range(1, commits + 1))

    @cached_property
    def contents(self) -> tuple[Contents, ...]:
        """The expected contents of the store, indexed by the number of commits applied. Index 0 is empty."""
        states = [Contents()]
        for stage in self.stages:
            states.append(states[-1].after(stage))
        return tuple(states)

    def _stage(self, number: int) -> Stage:
        kinds = {
            self._local_writes: 8,
            self._batch: 6,
            self._batch_beyond_a_gap: 2,
            self._chunk: 1,
            self._records: 4,
        }
        (kind,) = self._random.choices(list(kinds), list(kinds.values()))
        rows = (*kind(), MetaRow(COMMIT_META, number.to_bytes(8, "big")))
        return Stage(CommitNumber(number), rows)

    def _local_writes(self) -> Iterator[StoreRow]:
        """Yield the rows of a few client writes on this node."""
        yield from self._entries(ORIGINS[0], self._random.randint(1, 3))
        yield MetaRow("hlc", self._hlc.to_bytes(8, "big"))
        yield MetaRow("summary", self._random.randbytes(40))

    def _batch(self) -> Iterator[StoreRow]:
        """Yield the rows of another node's next batch of writes, which may close a sequence gap."""
        yield from self._entries(self._random.choice(ORIGINS[1:]), self._random.randint(1, 12))
        yield MetaRow("hlc", self._hlc.to_bytes(8, "big"))

    def _batch_beyond_a_gap(self) -> Iterator[StoreRow]:
        yield from self._entries(self._random.choice(ORIGINS[1:]), 3, skipped=self._random.randint(1, 4))

    def _chunk(self) -> Iterator[StoreRow]:
        """Yield the many entries of a sync chunk, without the head row, which only a session's last chunk stores."""
        *rows, _ = self._entries(self._random.choice(ORIGINS[1:]), 120)
        yield from rows

    def _records(self) -> Iterator[StoreRow]:
        key = bytes([self._random.randrange(8)])
        yield RecordRow(
            self._random.choice(RECORD_KINDS), key, self._random.choice([None, self._random.randbytes(400)])
        )
        yield MetaRow(self._random.choice(["run", "lineage"]), self._random.randbytes(8))

    def _entries(self, origin: Origin, count: int, skipped: int = 0) -> Iterator[StoreRow]:
        """Yield new entries of an origin, followed by the row that updates its head."""
        covered = self._coverage[origin]
        first = (covered.max_seq if skipped or not covered.ranges else covered.head) + 1 + skipped
        for seq in range(first, first + count):
            if covered.covers(seq):
                continue
            yield self._entry(origin, seq)
        self._coverage[origin] = covered.with_range(first, first + count - 1)
        yield HeadRow(*origin, self._coverage[origin].head, self._coverage[origin].ranges)

    def _entry(self, origin: Origin, seq: int) -> Entry:
        random = self._random
        self._hlc += random.randint(1, 1000)
        full_key = (random.choice(KEYSPACES), b"key/%d" % random.randrange(KEYS))
        value = None if random.random() < 0.1 else random.randbytes(self._value_bytes())
        return Entry(*full_key, self._hlc, *origin, seq, value, random.choice([0, 0, 0, self._hlc >> 8]))

    def _value_bytes(self) -> int:
        """Return a random value size: usually small, sometimes several pages, rarely the maximum."""
        ranges = [(0, 300), (1000, 12_000), (20_000, 60_000), (VALUE_BYTES_MAX, VALUE_BYTES_MAX)]
        return self._random.randint(*self._random.choices(ranges, [70, 22, 7, 1])[0])


class ShardedPlan(Plan):
    """A plan whose commits also create, write, drop and purge shard replicas."""

    def __init__(self, seed: int, commits: int) -> None:
        self._state = Contents()
        super().__init__(seed, commits)

    def _stage(self, number: int) -> Stage:
        stage = Stage(CommitNumber(number), (*self._shard_rows(number), *super()._stage(number).rows))
        self._state = self._state.after(stage)
        return stage

    def _shard_rows(self, number: int) -> Iterator[StoreRow]:
        if len(self._state.replicas) < 3:
            yield ReplicaRow(number, KEYSPACES[0], number)
        for row in self._state.replicas.values():
            if row.is_dropped:
                yield PurgeReplica(row.number, 8)
            elif self._random.random() < 0.15:
                yield ReplicaRow(row.number, row.keyspace, row.shard, is_dropped=True)
            else:
                kind = self._random.choice([self._local_writes, self._batch, self._records])
                yield ShardRows(row.number, tuple(kind()))
