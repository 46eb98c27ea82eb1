"""Tests that a turn rolled back to a savepoint behaves as if the discarded writes had never happened."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.core.effects import Reply, Stage
from peernode.protocol.inputs import Increment, WriteKeys
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.savepoint import Savepoint

from .fixtures.node import Rig, effects_of

KEYS = (b"a", b"b")
keys = st.sampled_from(KEYS)
writes = st.lists(
    st.builds(WriteKeys.single, st.just(""), st.just("app"), keys, st.sampled_from((None, b"7", b"text")))
    | st.builds(Increment, st.just(""), st.just("app"), keys, st.integers(1, 3)),
    max_size=4,
)


def values(rig: Rig) -> list[bytes | None]:
    queries = rig.node.queries
    return [
        (it := queries.root_store.latest((define("app").id, key), queries.time_ms(rig.now))) and it.value
        for key in KEYS
    ]


def outcome(stored, staged, before, discarded, after) -> tuple[object, ...]:
    rig = Rig().start()
    rig.handle(*stored)
    rig.commit()
    rig.handle(*staged)
    turn = rig.node.begin(rig.now)
    for event in before:
        rig.node.handle_input(turn, event)
    if discarded:
        savepoint = rig.node.savepoint(turn)
        for event in discarded:
            rig.node.handle_input(turn, event)
        savepoint.roll_back()
    seen = values(rig)
    for event in after:
        rig.node.handle_input(turn, event)
    effects = rig.node.finish(turn)
    rig.staged.extend(effects_of(effects, Stage))
    replies = effects_of([*effects, *(rig.commit() if rig.staged else ())], Reply)
    replica = rig.node.components.replica
    counted = replica.digests.durable
    assert not (replica.in_flight or replica.has_staged)
    assert replica.versions.own_head == replica.versions.last_written_seq(replica.versions.lineage)
    assert replica.versions.staged_coverage == replica.versions.durable_coverage == rig.disk.coverage()
    assert replica.versions.own_head == rig.disk.max_seq(replica.origin), (
        "the version vector names a discarded write"
    )
    replica.digests.restart_scrub()
    rig.wait(2)
    assert (replica.digests.durable.content_digest, replica.digests.durable.keys) == (
        counted.content_digest,
        counted.keys,
    )
    return seen, values(rig), len(replies), counted.keys


@given(writes, writes, writes, writes, writes)
def test_discarded_writes_leave_no_trace(stored, staged, before, discarded, after) -> None:
    """Rolled-back writes do not affect values, counters, responses, the version vector or the digest."""
    assert outcome(stored, staged, before, discarded, after) == outcome(stored, staged, before, [], after)


RESTORE_COVERAGE = Savepoint._restore_coverage
COVERAGE_MUTANTS = {
    "restores_nothing": lambda self, commit: None,
    "keeps_the_commit": lambda self, commit: RESTORE_COVERAGE(self, SimpleNamespace(covered={})),
    "keeps_the_replica": lambda self, commit: (
        setattr(self, "_staged_coverage", self._replica.versions.staged_coverage[self._replica.origin]),
        RESTORE_COVERAGE(self, commit),
    ),
}


@pytest.mark.parametrize("name", COVERAGE_MUTANTS)
@pytest.mark.parametrize("kept", [0, 1])
def test_a_rollback_that_keeps_its_sequence_numbers_is_caught(name, kept, monkeypatch) -> None:
    """The checks catch a faulty rollback after which the node would advertise a write that no peer can get.

    `kept` is the number of writes that precede the savepoint in its turn.
    """
    write = WriteKeys.single("", "app", b"a", b"7")
    history = [write], [], [write] * kept, [write], []
    outcome(*history)
    monkeypatch.setattr(Savepoint, "_restore_coverage", COVERAGE_MUTANTS[name])
    with pytest.raises(AssertionError):
        outcome(*history)
