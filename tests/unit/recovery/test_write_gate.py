"""Tests of `WriteGate`, which delays writes after a start until sequence numbers and clock are known to be safe."""

from collections.abc import Callable
from random import Random

import pytest
from msgspec.structs import replace

from peernode.protocol.clock_ranks import Rank
from peernode.protocol.core.effects import Effect, Reply, Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Delete, Put, PutMany
from peernode.protocol.limits import WRITES_WAITING_MAX
from peernode.protocol.outcomes import Written
from peernode.protocol.recovery.write_gate import (
    RunIdentity,
    fresh_lineage,
    next_identity,
)
from peernode.protocol.replica.messages import DurableAck, Pull
from peernode.protocol.wire.fields import Head

from ...sim.cluster.fakes import Disk
from ..fixtures.node import EPOCH_MS, Peer, Rig, effects_of, heartbeat, outcomes, payloads

B, C, D = Peer("b"), Peer("c"), Peer("d")
LAST_RUN, THIS_RUN = 100, 200
"""The ids of the node's previous run and of its current run."""
LINEAGE, THIS_LINEAGE, STORE = 1, 5, b"the store of old"
THIS_IDENTITY = RunIdentity(THIS_RUN, LAST_RUN, THIS_LINEAGE, STORE, previous_lineage=LINEAGE)


def disk_of_last_run(*peers: Peer) -> Disk:
    """Return the disk of a node that knew `peers` and wrote one entry."""
    rig = Rig(run=LAST_RUN, identity=RunIdentity(LAST_RUN, 0, LINEAGE, STORE)).start()
    for peer in peers:
        rig.join(peer)
    rig.handle(put(b"before"))
    rig.commit()
    return rig.disk


def restarted(*peers: Peer) -> Rig:
    """Return a restarted node that is linked to `peers` and has one queued write."""
    rig = Rig(disk=disk_of_last_run(*peers), identity=THIS_IDENTITY).start()
    for peer in peers:
        rig.link(peer)
    assert written(rig.handle(put())) == []
    return rig


def put(key: bytes = b"k") -> Put:
    return Put(key, "default", key, b"v")


def pull(known_run: int = LAST_RUN, *known: tuple[int, int], vector: list[Head] | None = None) -> Pull:
    return Pull(1, vector or [], known_run, list(known), None)


def written(effects: list[Effect]) -> list[Entry]:
    """Return the entries that `effects` stage."""
    return [row for stage in effects_of(effects, Stage) for row in stage.rows if isinstance(row, Entry)]


def dots(effects: list[Effect]) -> list[tuple[int, int]]:
    return [(entry.lineage, entry.seq) for entry in written(effects)]


# Waiting


def test_first_write_waits_for_confirmation_and_clock_samples() -> None:
    """A peer's confirmation and a clock sample, in either order, open the gate permanently."""
    rig = restarted(B)
    assert written(rig.receive(B, B.envelope(pull(LAST_RUN, (LINEAGE, 1))))) == []
    assert dots(rig.sample_clock(B)) == [(THIS_LINEAGE, 1)]
    rig.drop_link(B)
    assert dots(rig.handle(put())) == [(THIS_LINEAGE, 2)]

    rig = restarted(B)
    assert written(rig.sample_clock(B)) == []
    assert dots([*rig.receive(B, B.envelope(pull())), *rig.wait(0.3)]) == [(THIS_LINEAGE, 1)]


def test_the_last_clock_is_awaited_briefly() -> None:
    """Without a synchronized clock, the first write waits a moment for the last peer, which may have one."""
    rig = restarted(B, C, D)
    for peer in (B, C, D):
        rig.receive(peer, peer.envelope(pull()))
    assert [len(written(rig.sample_clock(peer))) for peer in (B, C)] == [0, 0]
    assert len(written(rig.wait(0.3))) == 1


def test_most_clocks_must_be_measured() -> None:
    """Writes wait for clock samples from a majority of the peers: two of three, or both of two."""
    for peers, enough in (((B, C, D), 2), ((B, C), 2), ((B,), 1)):
        rig = restarted(*peers)
        for peer in peers:
            rig.receive(peer, peer.envelope(pull()))
        counts = [len(written(rig.sample_clock(peer, rank=Rank.SYNCHRONIZED))) for peer in peers]
        assert counts == [int(number == enough) for number in range(1, len(peers) + 1)]


def test_standalone_node_writes_immediately() -> None:
    """A node without peers writes at once, whether new or restarted."""
    assert dots(Rig().start().handle(put())) == [(LINEAGE, 1)]
    rig = Rig(disk=disk_of_last_run(), identity=THIS_IDENTITY).start()
    assert dots(rig.handle(put())) == [(THIS_LINEAGE, 1)]


def test_own_address_as_seed_does_not_delay_writes() -> None:
    """A node does not wait for a seed that is its own address, as happens when all nodes share a seed list."""
    rig = Rig(disk=disk_of_last_run(), identity=THIS_IDENTITY).start("me:1")
    assert dots(rig.handle(put())) == [(THIS_LINEAGE, 1)]


def test_new_store_waits_only_for_clock_samples() -> None:
    """A new data directory needs no confirmation, because no peer can have its sequence numbers."""
    rig = Rig().start("seed:1")
    assert dots(rig.handle(put())) == []
    rig.join(B)
    assert dots(rig.sample_clock(B)) == [(LINEAGE, 1)]


def test_gate_opens_at_timeout() -> None:
    """A node that no peer confirms, or that lacks clock samples, writes after `write_gate_s`."""
    rig = restarted(B)
    timeout_s = rig.node.components.config.write_gate_s
    assert written(rig.wait(timeout_s - 0.01)) == []
    assert rig.node.deadline_s <= rig.now_s + 0.01
    assert dots(rig.wait(0.01)) == [(THIS_LINEAGE, 1)]

    rig = Rig().start("seed:1")
    rig.handle(put())
    assert dots(rig.wait(timeout_s)) == [(LINEAGE, 1)]


# Contradiction


CONTRADICTIONS: dict[str, Callable[[bytes], Pull | DurableAck]] = {
    "a later entry": lambda me: pull(LAST_RUN, (LINEAGE, 2)),
    "an entry beyond a gap": lambda me: pull(LAST_RUN, (LINEAGE, 9), vector=[(me, LINEAGE, 1)]),
    "a later head": lambda me: pull(LAST_RUN, vector=[(me, LINEAGE, 2)]),
    "a later head that it holds": lambda me: DurableAck([(me, LINEAGE, 2)]),
    "a later run": lambda me: pull(LAST_RUN + 1, (LINEAGE, 1)),
}


@pytest.mark.parametrize("case", CONTRADICTIONS)
@pytest.mark.parametrize("is_late", [False, True])
def test_peer_with_newer_state_proves_a_rollback(case: str, is_late: bool) -> None:
    """A node that is shown to be an old copy gets a new store id. The writes of its run need no repair."""
    rig = restarted(B)
    if is_late:
        rig.wait(rig.node.components.config.write_gate_s)
        rig.commit()
    assert written(rig.receive(B, B.envelope(CONTRADICTIONS[case](rig.keys.node_id)))) == []
    assert rig.node.components.write_gate.store_id != STORE
    assert rig.node.origin[1] == THIS_LINEAGE


@pytest.mark.parametrize(
    "word",
    [
        pull(LAST_RUN, (LINEAGE, 1)),
        pull(LAST_RUN, (LINEAGE + 1, 9)),
        pull(LAST_RUN - 1, (LINEAGE, 1)),
    ],
)
def test_peer_without_newer_state_confirms(word: Pull) -> None:
    """A peer confirms our store if it knows the same state, an older state, or only another of our lineages."""
    rig = restarted(B)
    rig.receive(B, B.envelope(word))
    assert rig.node.components.write_gate.store_id == STORE
    assert dots(rig.sample_clock(B)) == [(THIS_LINEAGE, 1)]


@pytest.mark.parametrize("known_run", [0, THIS_RUN])
def test_a_peer_that_did_not_know_us_before_confirms_nothing(known_run: int) -> None:
    """A peer that never saw an earlier run of this node neither confirms nor contradicts its store."""
    rig = restarted(B, C)
    rig.receive(B, B.envelope(pull(known_run)))
    assert dots([*rig.sample_clock(B), *rig.sample_clock(C)]) == []
    assert dots([*rig.receive(C, C.envelope(pull())), *rig.wait(0.3)]) == [(THIS_LINEAGE, 1)]

    rig = restarted(B, C)
    rig.receive(B, B.envelope(pull(known_run)))
    rig.wait(rig.node.components.config.write_gate_s)
    assert not rig.node.components.write_gate.is_confirmed


@pytest.mark.parametrize("known_run", [0, THIS_RUN])
def test_node_is_confirmed_if_no_member_knew_it(known_run: int) -> None:
    """If all peers are new or have lost their stores, the node confirms itself, or it could never vote again."""
    rig = restarted(B, C)
    rig.receive(B, B.envelope(pull(known_run)))
    rig.receive(C, C.envelope(pull(known_run)))
    assert dots([*rig.sample_clock(B), *rig.sample_clock(C)]) == [(THIS_LINEAGE, 1)]
    assert rig.node.components.write_gate.is_confirmed


def test_each_run_has_a_new_lineage() -> None:
    """Lineages rise and are random, because a directory that is restored twice would repeat a counter's value."""
    disk = disk_of_last_run(B)
    disk.apply(next_identity(disk, EPOCH_MS, Random(0))[1])
    identities = [next_identity(disk, EPOCH_MS + 1, Random(seed))[0] for seed in range(8)]
    assert len({identity.lineage for identity in identities}) == 8
    assert all(identity.lineage > identity.previous_lineage > 0 for identity in identities)


def test_rewritten_entry_supersedes_the_original() -> None:
    """When a running node is proven to be rolled back, its writes are reissued with the same timestamps.

    The new lineage must therefore be higher, so that they win against the originals on other nodes.
    """
    for seed in range(8):
        lineage = fresh_lineage(THIS_RUN, Random(seed), LINEAGE)
        rig = Rig(disk=disk_of_last_run(B), identity=replace(THIS_IDENTITY, lineage=lineage)).start()
        rig.link(B)
        (first,) = written([*rig.handle(put()), *rig.wait(rig.node.components.config.write_gate_s)])
        rig.commit()
        (again,) = written(rig.receive(B, B.envelope(pull(LAST_RUN, (lineage, 9)))))
        assert (again.key, again.hlc) == (first.key, first.hlc)
        assert again.version > first.version
        rig.commit()
        assert int.from_bytes(rig.disk.get_meta("lineage") or b"", "big") == again.lineage


# Queued writes


def test_queued_writes_are_applied_in_order() -> None:
    """All queued writes are applied in order before any later write, and each gets its response."""
    rig = restarted(B)
    rig.handle(PutMany(b"many", "default", ((b"1", b"", None), (b"2", b"", None))))
    rig.handle(Delete(b"delete", "default", b"k"))
    rig.receive(B, B.envelope(pull()))
    rig.finish_first_sync(B)
    effects = rig.sample_clock(B)
    assert [entry.key for entry in written(effects)] == [b"k", b"1", b"2", b"k"]
    assert [reply.ref for reply in effects_of(rig.commit(), Reply)] == [b"k", b"many", b"delete"]

    rig = restarted(B)
    rig.receive(B, B.envelope(pull()))
    rig.now_s += rig.node.components.config.write_gate_s
    rig.handle(put(b"later"))
    assert [entry.key for entry in written(rig.wait(0.001))] == [b"k", b"later"]


def test_queued_conditions_are_evaluated_when_applied() -> None:
    """A queued write's condition is checked against the state at the time that it is applied."""
    rig = restarted(B)
    rig.handle(Put(b"judged", "default", b"k", b"v", if_absent=True))
    rig.receive(B, B.envelope(pull()))
    rig.finish_first_sync(B)
    rig.sample_clock(B)
    first, second = outcomes(rig.commit())
    assert isinstance(first, Written)
    assert isinstance(second, RequestError) and second.code == "exists"


def test_write_queue_is_bounded() -> None:
    """A write beyond `WRITES_WAITING_MAX` fails immediately with `overloaded`."""
    rig = restarted(B)
    rig.commit()
    effects = [rig.handle(put(b"%d" % number)) for number in range(WRITES_WAITING_MAX - 1)]
    assert not any(effects)
    (error,) = outcomes(rig.handle(put()))
    assert isinstance(error, RequestError)
    assert (error.code, error.retryable) == ("overloaded", True)


def test_a_heartbeat_of_a_peer_may_contradict_too() -> None:
    """The heads in a peer's heartbeat can prove the local store stale, like those in any other message."""
    rig = restarted(B)
    rig.receive(B, B.envelope(heartbeat((rig.keys.node_id, LINEAGE, 2))), B.envelope(pull()))
    assert rig.node.components.write_gate.store_id != STORE


def test_every_link_reports_the_same_previous_run() -> None:
    """A second link to a restarted peer still reports its previous run.

    The first link may have closed before delivering that report, and the peer would then never be confirmed.
    """
    rig = Rig().start("seed:1")
    before, now = Peer("again", run=1_000), Peer("again", run=2_000)
    rig.join(before)
    rig.drop_link(before)

    known_runs = [pull.known_run for _ in range(2) for pull in pulls_on_a_new_link(rig, now)]
    assert known_runs == [1_000, 1_000]


def pulls_on_a_new_link(rig: Rig, peer: Peer) -> list[Pull]:
    effects = [*rig.join(peer), *rig.wait(0.1)]
    rig.drop_link(peer)
    return payloads(effects, Pull)
