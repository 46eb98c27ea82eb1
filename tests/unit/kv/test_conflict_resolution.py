"""Tests of writes to keyspaces that keep siblings: superseding, limits and cleanup of earlier runs' rows."""

from typing import Any

import pytest

from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, Delete, DropKeyspace, Put, PutMany, Resolve
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE, KeyspaceDefinition, id_text
from peernode.protocol.keyspaces.policies import FWW, MANUAL, POLICIES
from peernode.protocol.kv.conflicts.siblings import KeyVersions, MergedEntry, encode
from peernode.protocol.limits import (
    BATCH_BYTES_MAX,
    CONTEXT_ROWS_MAX,
    KEY_BYTES_MAX,
    SIBLINGS_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.limits import VERSION_BYTES_MAX as LARGEST
from peernode.protocol.outcomes import Written
from peernode.protocol.replica.entry import version_text

from ...sim.cluster.fakes import Disk
from ..fixtures.node import Rig, outcomes


def rig_with_notes(policy: str = MANUAL, disk: Disk | None = None, run: int = 1) -> Rig:
    """Return a standalone node with the keyspace `notes`."""
    rig = Rig(disk=disk, run=run).start()
    rig.handle(CreateKeyspace(None, "notes", policy))
    rig.commit()
    return rig


def put(value: bytes, **options: Any) -> Put:
    return Put(None, "notes", b"k", value, **options)


def commit_writes(rig: Rig, *writes: Put | PutMany | Delete | Resolve) -> list[object]:
    """Handle `writes` in one turn, commit, and return the responses."""
    return outcomes(rig.handle(*writes)) + outcomes(rig.commit())


def version(outcome: object) -> str:
    assert isinstance(outcome, Written), outcome
    return version_text(outcome.entry)


def code(outcome: object) -> str:
    assert isinstance(outcome, RequestError), outcome
    return outcome.code


def values(rig: Rig) -> list[bytes | None]:
    entry = rig.node.queries.root_store.get("notes", b"k", rig.now)
    return [it.value for it in entry.siblings] if isinstance(entry, MergedEntry) else []


def rows(disk: Disk) -> list[Entry]:
    """Return the sibling rows on `disk` that are not tombstones."""
    return [it for it in disk.entries.values() if it.keyspace == SIBLINGS_KEYSPACE and it.value is not None]


def test_write_supersedes_staged_writes_of_the_same_node() -> None:
    """Concurrent clients of one node never create siblings by accident."""
    rig = rig_with_notes()
    commit_writes(rig, put(b"1"), put(b"2"), put(b"3"))
    assert values(rig) == [b"3"]
    assert len(rows(rig.disk)) == 1


def test_first_write_of_an_input_batch_wins() -> None:
    """Under first-write-wins, a second write is rejected even before the first is durable."""
    rig = rig_with_notes(FWW)
    first, second = commit_writes(rig, put(b"1"), put(b"2"))
    assert {type(first), type(second)} == {Written, RequestError}
    assert values(rig) == [b"1"]


def test_failed_write_leaves_no_sibling() -> None:
    """After a failed commit the previous value remains, and the next write supersedes it."""
    rig = rig_with_notes()
    commit_writes(rig, put(b"1"))
    rig.handle(put(b"2"))
    rig.fail()
    assert values(rig) == [b"1"]
    commit_writes(rig, put(b"3"))
    assert values(rig) == [b"3"]


def test_resolved_value_inherits_timestamp_of_first_write() -> None:
    """A resolution is written later, but is ordered by the timestamp of the earliest sibling that it replaces."""
    rig = rig_with_notes(FWW)
    other = rig_with_notes(FWW, run=2)
    for node, value in ((rig, b"1"), (other, b"2")):
        commit_writes(node, put(value))
    rig.disk.apply(rows(other.disk))
    first = min(it.hlc for it in rows(rig.disk))
    commit_writes(rig, Resolve(None, "notes", b"k", value=b"decided"))
    (resolved,) = KeyVersions(rows(rig.disk)).live
    assert (resolved.entry.value, resolved.timestamp) == (b"decided", first)


def test_sibling_count_is_bounded() -> None:
    """A write that would exceed `SIBLINGS_MAX` fails with `conflict` until the siblings are resolved."""
    rig = rig_with_notes()
    (before,) = commit_writes(rig, put(b"0"))
    commit_writes(rig, put(b"first"))
    for number in range(1, SIBLINGS_MAX):
        assert isinstance(commit_writes(rig, put(b"%d" % number, context=version(before)))[0], Written)
    (error,) = commit_writes(rig, put(b"one more", context=version(before)))
    assert code(error) == "conflict"
    assert len(values(rig)) == SIBLINGS_MAX
    commit_writes(rig, Resolve(None, "notes", b"k", value=b"all"))
    commit_writes(rig, put(b"one more", context=version(before)))
    assert values(rig) == [b"all", b"one more"]


def test_the_largest_version_fits_into_a_row() -> None:
    """The largest value fits into a row together with the longest key and the largest causal context."""
    seen = {number.to_bytes(11, "big"): 1 << 62 for number in range(CONTEXT_ROWS_MAX)}
    row = encode(POLICIES[MANUAL].sibling_tag, bytes(KEY_BYTES_MAX), bytes(LARGEST), 1 << 62, seen)
    assert len(row) <= VALUE_BYTES_MAX < BATCH_BYTES_MAX


def test_old_values_do_not_pile_up() -> None:
    """Each run of a node writes its own sibling row. At most two rows of earlier runs remain."""
    disk = Disk()
    for run in range(1, 8):
        rig = rig_with_notes(disk=disk, run=run)
        commit_writes(rig, put(b"%d" % run))
        assert values(rig) == [b"%d" % run]
        assert len(rows(disk)) <= 3


def test_cleanup_after_restore_does_not_delete_unseen_writes() -> None:
    """When a restored node deletes an earlier run's row, the tombstone ranks below that run's later writes.

    Other nodes may hold such writes although the restored copy has never seen them.
    """
    disk = Disk()
    rig = rig_with_notes(disk=disk)
    commit_writes(rig, put(b"known"))
    copy = disk.copy()
    commit_writes(rig, put(b"forgotten"))
    (forgotten,) = rows(disk)
    for run in (2, 3):
        commit_writes(rig_with_notes(disk=copy, run=run), put(b"%d" % run))
    deleted = copy.get(SIBLINGS_KEYSPACE, forgotten.key)
    assert deleted is not None
    assert deleted.value is None
    assert forgotten.rank > deleted.rank


@pytest.mark.parametrize("policy", [FWW, MANUAL])
def test_a_dropped_keyspace_is_read_as_before(policy: str) -> None:
    """A dropped keyspace can still be read locally by its id, because each entry records the policy."""
    rig = rig_with_notes(policy)
    commit_writes(rig, put(b"v"))
    definition = rig.node.queries.root_store.resolve("notes")
    assert isinstance(definition, KeyspaceDefinition)
    rig.handle(DropKeyspace(None, "notes", definition.id))
    rig.commit()
    entry = rig.node.queries.root_store.get(id_text(definition.id), b"k", rig.now)
    assert isinstance(entry, MergedEntry)
    assert entry.value == b"v"
