"""A multi-value register: keeps the concurrent versions of a key in `fww` and `manual` keyspaces until they are
resolved.

Each run (one start of a node) puts its writes into internal rows that no other run writes. A row has a counter,
which increases with each write to it, and a *causal context*: the rows that its writer had seen, each up to a
counter value. A version in another row's context is superseded. The remaining versions are the *siblings*. Replicas
therefore still merge row by row, and all replicas with the same rows read the same result, regardless of their
clocks. (Dotted version vectors, as in Preguiça et al., "Brief Announcement: Efficient Causality Tracking in
Distributed Storage Systems with Dotted Version Vectors", 2012.)

The entry under the user's key is a placeholder that lets scans, watches and digests find the key. Its value has no
meaning. It may briefly be a tombstone while a sibling is live, because a write survives a delete that had not seen it
(see row_repair.py).

A run reuses a row whose version is superseded, and inherits its context. A row's name
identifies its origin and its counter is the write's sequence number, so that the version vector tells whether a
node has had the write (see purge.py). A stored name may also be any 11 bytes, with counters that start at 1.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from types import MappingProxyType
from typing import Annotated

import msgspec

from ...core.rows import Entry
from ...errors import DECODE_ERRORS, RequestError, try_decode
from ...expiry_encoding import is_versioned_expiry
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...keyspaces.policies import POLICIES
from ...limits import CONTEXT_DELETED_ROWS_MAX, CONTEXT_ROWS_MAX
from ...replica.entry import WithheldVersion, version_text
from ...replica.store import CorruptRow, Origin, Store
from ...types import FullKey
from ...wire.fields import Counter, Timestamp
from .row_names import ROW_NAME_BYTES, RowNames

KEEPS_FIRST_TAGS = frozenset(policy.sibling_tag for policy in POLICIES.values() if policy.keeps_first)
"""The tags of entries whose oldest sibling wins. A reader may know an entry before its keyspace's definition."""

ROW_PREFIX_BYTES = 24
"""The length of the prefix of a version row's key: the keyspace id and a hash of the user's key."""

RowName = Annotated[bytes, msgspec.Meta(max_length=ROW_NAME_BYTES)]
ContextPairs = Annotated[list[tuple[RowName, Counter]], msgspec.Meta(max_length=CONTEXT_ROWS_MAX)]
Dot = tuple[RowName, Counter]
"""Identifies one version of a key by the name of its row and its counter."""
CausalContext = dict[bytes, int]
"""The versions of a key that a reader or writer has seen: the highest counter value for each row name."""

Withheld = Mapping[bytes, WithheldVersion]
NONE_WITHHELD: Withheld = MappingProxyType({})


class KeyVersion(msgspec.Struct, frozen=True):
    """One version of a key, decoded from a version row.

    `entry` is the write as clients see it, under the user's key; without a value it is a delete. `timestamp` orders
    the version among its siblings. A version that resolves an `fww` conflict inherits the timestamp of the earliest
    sibling that it replaces. A duplicate that clock repair has made names its `original`, and is superseded with it.
    """

    name: bytes
    counter: int
    seen: CausalContext
    entry: Entry
    timestamp: int
    original: Dot | None = None


class MergedEntry(Entry, frozen=True):
    """The result of reading a key in an `fww` or `manual` keyspace.

    `siblings` are the key's distinct concurrent values, oldest first. `value` is None if a client has to resolve
    their conflict.
    """

    siblings: tuple[Entry, ...] = ()
    seen: CausalContext = msgspec.field(default_factory=dict)

    @property
    def is_unresolved(self) -> bool:
        return self.value is None

    @property
    def context(self) -> str:
        """The causal context of this read, encoded as text.

        A write that passes it supersedes exactly the versions that the reader has seen.
        """
        content = msgspec.msgpack.encode((_key_digest((self.keyspace, self.key)), sorted(self.seen.items())))
        return urlsafe_b64encode(content).decode().rstrip("=")


class KeyVersions:
    """All versions of one key, decoded from its version rows.

    `deleted` maps the name of each deleted row to the timestamp of its tombstone. The versions that are `withheld`
    from clients are left out (see withheld.py).
    """

    def __init__(self, rows: Iterable[Entry], withheld: Withheld = NONE_WITHHELD) -> None:
        doubtful: list[tuple[KeyVersion, WithheldVersion]] = []
        self.all: list[KeyVersion] = []
        self.deleted: dict[bytes, int] = {}
        for row in rows:
            if row.value is None:
                self.deleted[row.key[ROW_PREFIX_BYTES:]] = row.hlc
            elif (version := decode(row)) is not None:
                self.all.append(version)
                if row.key in withheld:
                    doubtful.append((version, withheld[row.key]))
        self.superseded: CausalContext = {}
        for version in self.all:
            merge_context(self.superseded, version.seen)
        for version in self.all:
            if version.original and version.original[1] <= self.superseded.get(version.original[0], 0):
                merge_context(self.superseded, {version.name: version.counter})
        current = (version for version in self.all if version.counter > self.superseded.get(version.name, 0))
        self.siblings = sorted(current, key=lambda version: (version.timestamp, version.entry.version))
        """The versions that no other version supersedes, including deletes, oldest first."""
        self.live = [version for version in self.siblings if version.entry.value is not None]
        """The siblings that have a value, that is, are not deletes."""
        for version, doubt in doubtful:
            has_rival = any(doubt.rivals.get(version.name) == version.counter for version in self.live)
            if has_rival and version.counter >= doubt.counter and version in self.live:
                for versions in (self.all, self.siblings, self.live):
                    versions.remove(version)

    @property
    def distinct(self) -> list[KeyVersion]:
        """The oldest live sibling for each distinct value. Concurrent writes of the same value do not conflict."""
        first: dict[bytes | None, KeyVersion] = {}
        for version in self.live:
            first.setdefault(version.entry.value, version)
        return list(first.values())

    @property
    def overwritten(self) -> list[KeyVersion]:
        """The superseded versions that still have their values."""
        superseded = (
            version for version in self.all if version.counter <= self.superseded.get(version.name, 0)
        )
        return [version for version in superseded if version.entry.value is not None]

    def context_of(self, versions: Iterable[KeyVersion]) -> CausalContext:
        """Return the causal context that contains `versions` and everything that they supersede.

        Deleted rows are omitted, except the most recent ones, whose deletion may not have reached every node.
        """
        seen: CausalContext = {}
        for version in versions:
            merge_context(seen, version.seen)
            merge_context(seen, {version.name: version.counter})
            if version.original:
                merge_context(seen, dict([version.original]))
        latest = sorted(self.deleted, key=lambda name: (self.deleted[name], name))[-CONTEXT_DELETED_ROWS_MAX:]
        names = sorted(name for name in seen if name not in self.deleted or name in latest)
        return {name: seen[name] for name in names[:CONTEXT_ROWS_MAX]}

    def next_write(
        self, row_names: RowNames, origin: Origin, seen: CausalContext
    ) -> tuple[bytes, CausalContext]:
        """Choose the internal row for a new version of this key, and return its name and the causal context.

        The writer has seen the versions `seen`. The write never overwrites a row that holds a concurrent version that
        it has not seen. Its context includes the row's previous version and what that version superseded, without the
        rows that `context_of` omits.
        """
        unseen = {version.name for version in self.siblings if version.counter > seen.get(version.name, 0)}
        own = (
            version
            for version in self.all
            if version.name not in unseen and row_names.is_own(version.name, origin)
        )
        previous = next(own, None)
        name = previous.name if previous is not None else row_names.fresh(origin)
        covered = self.context_of([previous]) | {name: previous.counter} if previous is not None else {}
        merge_context(covered, seen)
        names = sorted(covered, key=lambda writer: (writer != name, writer))[:CONTEXT_ROWS_MAX]
        return name, {writer: covered[writer] for writer in names}

    def merged(self, policy_tag: int) -> MergedEntry | None:
        """Return the entry that readers see under the given policy, or None if no sibling has a value.

        With `fww` the oldest value wins. With `manual` the entry has a value only if all live siblings agree.
        """
        distinct = self.distinct
        if not distinct:
            return None
        is_resolved = len(distinct) == 1 or policy_tag in KEEPS_FIRST_TAGS
        entry = distinct[0].entry if is_resolved else distinct[-1].entry
        return MergedEntry(
            entry.keyspace,
            entry.key,
            entry.hlc,
            entry.node,
            entry.lineage,
            entry.seq,
            entry.value if is_resolved else None,
            siblings=tuple(version.entry for version in distinct),
            seen=self.context_of(self.siblings),
        )


def read_merged(entry: Entry, store: Store, withheld: Withheld) -> MergedEntry | None:
    """Read the stored versions of `entry`'s key, and return the merged entry that clients see.

    Return None if the key has no value. Raise `CorruptRow` if a row is corrupt.
    """
    return _read_versions(entry, store, withheld).merged(entry.expires_ms)


def read_for_watcher(entry: Entry, store: Store, withheld: Withheld) -> Entry:
    """Return the state of `entry`'s key to report to watchers: its merged entry, or its last delete."""
    try:
        versions = _read_versions(entry, store, withheld)
    except CorruptRow:
        # Report the key without a value. A client that then reads it gets the corruption error.
        return MergedEntry(entry.keyspace, entry.key, entry.hlc, entry.node, entry.lineage, entry.seq, None)
    deletes = [version.entry for version in versions.siblings if version.entry.value is None]
    tombstone = deletes[-1] if deletes else msgspec.structs.replace(entry, value=None, expires_ms=0)
    return versions.merged(entry.expires_ms) or tombstone


def _read_versions(entry: Entry, store: Store, withheld: Withheld) -> KeyVersions:
    return KeyVersions(
        store.scan(SIBLINGS_KEYSPACE, version_prefix((entry.keyspace, entry.key)), None), withheld
    )


def merge_context(seen: CausalContext, other: CausalContext) -> None:
    """Merge the causal context `other` into `seen`, keeping the higher counter for each row."""
    for name, counter in other.items():
        if counter > seen.get(name, 0):
            seen[name] = counter


class _VersionRow(msgspec.Struct, frozen=True, array_like=True):
    """The stored value of a version row."""

    policy_tag: int
    key: bytes
    value: bytes | None
    counter: Counter
    seen: ContextPairs
    timestamp: Timestamp = 0
    original: Dot | None = None


def encode(
    policy_tag: int,
    key: bytes,
    value: bytes | None,
    counter: int,
    seen: CausalContext,
    timestamp: int = 0,
    original: Dot | None = None,
) -> bytes:
    """Encode the value of a version row.

    `timestamp` orders the version among its siblings; 0 means the row's own timestamp.
    """
    fields = (policy_tag, key, value, counter, sorted(seen.items()), timestamp)
    return msgspec.msgpack.encode((*fields, original) if original else fields)


def decode(row: Entry) -> KeyVersion | None:
    """Return the version stored in a row, or None if the row is deleted or malformed."""
    body = _decode_body(row)
    if body is None:
        return None
    keyspace = int.from_bytes(row.key[:8], "big")
    entry = Entry(keyspace, body.key, row.hlc, row.node, row.lineage, row.seq, body.value)
    return KeyVersion(
        row.key[ROW_PREFIX_BYTES:],
        body.counter,
        dict(body.seen),
        entry,
        body.timestamp or row.hlc,
        body.original,
    )


def without_timestamp_after(row: Entry, cutoff: int) -> Entry:
    """Return the row of a concurrent version without the timestamp in its value, if that is after `cutoff`.

    The version is then dated by the timestamp of the row itself.
    """
    body = _decode_body(row) if row.keyspace == SIBLINGS_KEYSPACE else None
    if body is None or body.timestamp <= cutoff:
        return row
    value = encode(body.policy_tag, body.key, body.value, body.counter, dict(body.seen), 0, body.original)
    return msgspec.structs.replace(row, value=value)


def user_entry_of_version(row: Entry) -> Entry | None:
    """Return an entry, without a value, for the user key that a version row belongs to.

    Return None if the row is deleted or malformed.
    """
    body = _decode_body(row)
    if body is None:
        return None
    keyspace = int.from_bytes(row.key[:8], "big")
    return Entry(keyspace, body.key, row.hlc, row.node, row.lineage, row.seq, None, body.policy_tag)


def _decode_body(row: Entry) -> _VersionRow | None:
    if row.value is None or len(row.key) <= ROW_PREFIX_BYTES:
        return None
    body = try_decode(row.value, _VersionRow)
    return body if body is not None and is_versioned_expiry(body.policy_tag) else None


def version_prefix(full_key: FullKey) -> bytes:
    """Return the key prefix shared by all version rows of a user key."""
    keyspace, key = full_key
    name = blake2b(key, digest_size=ROW_PREFIX_BYTES - 8, person=b"pn/versions").digest()
    return keyspace.to_bytes(8, "big") + name


def _key_digest(full_key: FullKey) -> bytes:
    """Return a short digest of a key, used to reject a causal context that belongs to another key."""
    return version_prefix(full_key)[4:16]


def parse_context(context: str, full_key: FullKey, versions: KeyVersions) -> CausalContext | RequestError:
    """Parse the causal context that a client supplied with a write.

    `context` is either the `context` returned by a read, or the version string of a single value. An empty string
    gives an empty context. So does a version that is no longer stored: it was superseded by a version that the
    client has not seen. Return an error if `context` is malformed or belongs to another key.
    """
    if not context:
        return {}
    if _VERSION_PATTERN.fullmatch(context):
        matching = [version for version in versions.all if version_text(version.entry) == context]
        values = {version.entry.value for version in matching if version in versions.live}
        return versions.context_of(
            [*matching, *(version for version in versions.live if version.entry.value in values)]
        )
    try:
        padded = context + "=" * (-len(context) % 4)
        digest, pairs = _context_decoder.decode(urlsafe_b64decode(padded))
    except DECODE_ERRORS:
        hint = "pass the `context` returned by `get`, or the `version` of a value"
        return RequestError(
            "invalid",
            f"{context[:80]!r} is not a valid context (the list of a key's versions that a read returns)",
            hint,
        )
    if digest != _key_digest(full_key):
        return RequestError(
            "invalid",
            "the given context was read from another key",
            "read this key, and pass the context that is returned",
        )
    return dict(pairs)


_VERSION_PATTERN = re.compile(r"[0-9a-f]+-[a-z2-7]+-[0-9a-f]+-[0-9a-f]+")
_context_decoder = msgspec.msgpack.Decoder(tuple[bytes, ContextPairs])
