"""Tests of automatic voter replacement: which voters are chosen, and when a change is proposed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.commit.messages import Prepare, Steps
from peernode.protocol.commit.reconfig.auto_replace import desired_voters
from peernode.protocol.core.effects import Effect
from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import (
    LOCKS_KEYSPACE,
    SYSTEM_KEYSPACE,
    KeyspaceDefinition,
    define,
    encode,
)
from peernode.protocol.keyspaces.epochs import automatic_voters_key, decode
from peernode.protocol.keyspaces.policies import COORDINATED
from peernode.protocol.keyspaces.voter_identity import VoterCandidate, VoterId, check_voters
from peernode.protocol.types import NodeId

from ...sim.cluster.fakes import Disk, FakeKeys
from ..fixtures.node import AUTHORITY, Peer, Rig, heartbeat, payloads, store_id

NAMES = "abcdef"
NODES = {name: NodeId(name.encode() * 32) for name in NAMES}


def voter(name: str, store: str = "") -> VoterId:
    return VoterId(NODES[name], (store or name).encode().ljust(16, b"."))


def next_voter_names(
    current: str, present: str, gone: str = "", *, restored: str = "", is_picked: bool = True
) -> str:
    """Return the one-letter names of the next voters, in upper case for a voter with a new store id.

    The members in `restored` have changed their store since they became voters.
    """
    candidates = {
        NODES[n]: VoterCandidate(n, voter(n, "new" if n in restored else ""), True, "") for n in present
    }
    result = desired_voters(
        tuple(voter(name) for name in current),
        candidates,
        {NODES[name] for name in gone},
        is_automatic=is_picked,
    )
    assert list(result) == sorted(result)
    return "".join(
        name.upper() if it.store != voter(name).store else name
        for it in result
        for name in [it.node[:1].decode()]
    )


@pytest.mark.parametrize(
    ("current", "present", "gone", "expected"),
    [
        ("a", "ab", "", "a"),
        ("a", "abc", "", "abc"),
        ("c", "abcd", "", "abc"),
        ("abc", "abcd", "", "abc"),
        ("abc", "abd", "c", "abd"),
        ("abc", "ab", "c", "abc"),
        ("abc", "adef", "bc", "ade"),
        ("abcde", "abcdf", "e", "abcdf"),
    ],
)
def test_automatic_voters_follow_membership(current: str, present: str, gone: str, expected: str) -> None:
    """One voter grows to three once there are three members. A lost voter is replaced if a candidate exists."""
    assert next_voter_names(current, present, gone) == expected


@pytest.mark.parametrize(("current", "present", "gone"), [("a", "abc", ""), ("abc", "abd", "c")])
def test_explicit_voters_are_not_replaced(current: str, present: str, gone: str) -> None:
    """Voters that the operator chose are neither extended nor replaced automatically."""
    assert next_voter_names(current, present, gone, is_picked=False) == current


@pytest.mark.parametrize("is_picked", [False, True])
def test_voter_with_new_store_is_reappointed(is_picked: bool) -> None:
    """A voter whose store id has changed cannot vote until it is reappointed with the new id."""
    assert next_voter_names("abc", "abcd", restored="b", is_picked=is_picked) == "aBc"


@given(st.data())
def test_next_voters_are_always_valid(data: st.DataObject) -> None:
    """The next voter set has an allowed size, never shrinks, and has no duplicates."""
    current = data.draw(st.sampled_from(["a", "b", "abc", "bdf", "abcde"]))
    present = "".join(sorted(data.draw(st.sets(st.sampled_from(NAMES)))))
    gone = "".join(sorted(data.draw(st.sets(st.sampled_from(NAMES))) - set(present)))
    result = next_voter_names(current, present, gone)
    assert check_voters([voter(name.lower()) for name in result]) is None
    assert len(result) >= len(current)
    assert set(result) <= set(current) | set(present)


# One node

PEERS = B, C, D = Peer("b"), Peer("c"), Peer("d")
ME = FakeKeys(AUTHORITY, "me").node_id
VOTERS = [VoterId(ME, store_id("me")), *(VoterId(p.node_id, store_id(p.name)) for p in (B, C))]
BANK = define("bank", COORDINATED, VOTERS)


def voter_rig(*, is_picked: bool, on: KeyspaceDefinition = BANK) -> Rig:
    """Return a node that is a voter of a keyspace together with b and c, and is linked to b, c and d."""
    disk = Disk()
    disk.apply((Entry(SYSTEM_KEYSPACE, on.key, 1, B.node_id, 7, 1, encode(on)),))
    if is_picked:
        disk.apply((Entry(SYSTEM_KEYSPACE, automatic_voters_key(on.id), 1, B.node_id, 7, 2, b"\1"),))
    rig = Rig(disk=disk).start()
    for peer in PEERS:
        rig.join(peer)
    return rig


def pass_time(rig: Rig, seconds: float) -> list[Effect]:
    effects: list[Effect] = []
    for _ in range(round(seconds / 0.25)):
        for peer in PEERS:
            if peer.name in rig.links:
                effects += rig.receive(peer, peer.envelope(heartbeat()))
        effects += rig.wait(0.25)
    return effects


def proposed(effects: list[Effect]) -> list[set[NodeId]]:
    """Return the voter sets that the node proposed in `effects`."""
    steps = [step for it in payloads(effects, Steps) if isinstance(it, Steps) for step in it.steps]
    result = [decode(step.ops[0][0].value) for step in steps if isinstance(step, Prepare)]
    return [{voter.node for voter in proposal.voters} for proposal in result if proposal is not None]


@pytest.mark.parametrize("is_picked", [False, True])
def test_a_voter_that_has_left_is_replaced_after_a_while(is_picked: bool) -> None:
    """An automatic voter is replaced only after a delay, as it may just be upgrading. An explicit one stays."""
    rig = voter_rig(is_picked=is_picked)
    rig.receive(C, C.signed_record(1, left=True))
    rig.drop_link(C)
    assert proposed(pass_time(rig, rig.node.components.config.voter_lost_s - 2)) == []
    later = proposed(pass_time(rig, 6))
    assert all(it == {ME, B.node_id, D.node_id} for it in later)
    assert bool(later) == is_picked


def test_lock_voters_are_replaced_even_if_chosen_by_older_version() -> None:
    """The lock keyspace's voters are always automatic, even if an older version did not flag them as such."""
    rig = voter_rig(is_picked=False, on=define(LOCKS_KEYSPACE, COORDINATED, VOTERS))
    rig.receive(C, C.signed_record(1, left=True))
    rig.drop_link(C)
    assert {ME, B.node_id, D.node_id} in proposed(pass_time(rig, rig.node.components.config.voter_lost_s + 6))


def test_restored_voter_is_reappointed_promptly() -> None:
    """A voter that announces a new store id is proposed again within seconds."""
    rig = voter_rig(is_picked=False)
    assert proposed(pass_time(rig, 5)) == []
    rig.receive(B, B.signed_record(1, store_id=b"another store .."))
    assert {ME, B.node_id, C.node_id} in proposed(pass_time(rig, 5))


def test_without_a_majority_nothing_is_proposed() -> None:
    """No voter change is proposed if too few current voters are available to commit it."""
    rig = voter_rig(is_picked=True)
    rig.receive(B, B.signed_record(1, store_id=b"another store .."))
    rig.drop_link(C)
    assert proposed(pass_time(rig, 5)) == []
