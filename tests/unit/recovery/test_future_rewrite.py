"""A clock repair that takes several commits is bounded, and loses nothing to peers, clients or a restart."""

import pytest

from peernode.protocol.clock import COUNTER_BITS, timestamp_ms
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import Delete, Put, Tick
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.recovery import future_rewrite
from peernode.protocol.replica.messages import Chunk

from ..fixtures.node import Peer, Rig, effects_of, outcomes
from .fast_joiners import retract_future

B, C = Peer("b"), Peer("c")
AHEAD_MS = 600_000
KEYSPACE = define("default").id
KEYS = [b"%02d" % number for number in range(20)]


@pytest.fixture(autouse=True)
def small_steps(monkeypatch) -> None:
    monkeypatch.setattr(future_rewrite, "REPAIR_STEP_BYTES_MAX", 3 * future_rewrite.WRITE_COST_BYTES)


def meet_right_clocks(rig: Rig) -> None:
    for session, peer in enumerate((B, C), start=1):
        rig.join(peer)
        rig.receive(peer, peer.envelope(Chunk(session, 0, 1, [], [], None, True)))
        rig.sample_clock(peer, ahead_ms=-AHEAD_MS)


def step(rig: Rig) -> list:
    rig.now_s += 0.01
    return rig.handle(Tick()) + rig.commit()


def is_repairing(rig: Rig) -> bool:
    return rig.node.components.replica.retractions.rewriting is not None


def stored(rig: Rig) -> list[Entry]:
    return [rig.node.components.store.get(KEYSPACE, key) for key in KEYS]


def is_rewritten(rig: Rig, entry: Entry) -> bool:
    return timestamp_ms(entry.hlc) <= rig.node.components.time.time_ms(rig.now)


@pytest.fixture
def rig() -> Rig:
    """Return a node that has rewritten some of `KEYS`, which it wrote with a fast clock."""
    rig = Rig().start()
    for key in KEYS:
        rig.handle(Put(key, "default", key, b"v", 60_000))
    rig.commit()
    meet_right_clocks(rig)
    retract_future(rig)
    rig.commit()
    while not is_rewritten(rig, stored(rig)[0]):
        step(rig)
    assert is_repairing(rig) and not is_rewritten(rig, stored(rig)[-1])
    return rig


def finish(rig: Rig) -> list:
    """Take the remaining steps, check their size and their result, and return their effects."""
    effects = []
    for _ in range(500):
        effects += (stepped := step(rig))
        rows = [row for stage in effects_of(stepped, Stage) for row in stage.rows]
        assert sum(isinstance(row, Entry) for row in rows) <= 4
        if not is_repairing(rig):
            break
    entries = stored(rig)
    assert all(is_rewritten(rig, entry) for entry in entries)
    assert entries == sorted(entries, key=lambda entry: entry.hlc)
    return effects


def test_entries_are_rewritten_in_order_and_in_small_commits(rig: Rig) -> None:
    """Each key keeps its value and its full TTL."""
    finish(rig)
    assert all(e.value == b"v" and 59_000 < e.expires_ms - timestamp_ms(e.hlc) <= 60_000 for e in stored(rig))


def test_older_entry_replaces_nothing_meanwhile(rig: Rig) -> None:
    """A peer's value that a retracted entry had superseded does not win before that entry is rewritten."""
    components = rig.node.components
    hlc = components.time.time_ms(rig.now) - 60_000 << COUNTER_BITS
    turn = rig.node.begin(rig.now)
    assert not components.replica.merge(
        turn, (B.node_id, 7), [Entry(KEYSPACE, KEYS[-1], hlc, B.node_id, 7, 1, b"old")]
    )


def test_write_waits_for_the_repair(rig: Rig) -> None:
    """A delete is neither refused nor undone."""
    assert not outcomes(rig.handle(Delete("ref", "default", KEYS[-1])) + rig.commit())
    assert len(outcomes(finish(rig))) == 1
    assert stored(rig)[-1].value is None


def test_repair_continues_after_a_failed_commit(rig: Rig) -> None:
    """The entries of the failed commit are rewritten again."""
    rig.handle(Tick())
    rig.fail()
    finish(rig)


def test_repair_continues_after_a_restart(rig: Rig) -> None:
    """The node's highest timestamp is no longer in the future, so only the stored plan shows what is left."""
    restarted = Rig(disk=rig.disk, run=2)
    assert is_repairing(restarted)
    meet_right_clocks(restarted.start())
    finish(restarted)
