"""Tests of creating and dropping keyspaces, and of voter selection."""

import pytest

from peernode.protocol.commit.request_types import InDoubt
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, DropKeyspace, Put, Start
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE, KeyspaceDefinition, define, encode
from peernode.protocol.keyspaces.policies import COORDINATED, LWW
from peernode.protocol.keyspaces.voter_identity import VoterId
from peernode.protocol.kv.writes import REPLICATION_TIMEOUT_S
from peernode.protocol.limits import KEYSPACES_MAX
from peernode.protocol.outcomes import KeyspaceCreated, KeyspaceDropped, Written
from peernode.protocol.recovery.first_sync import FIRST_SYNC_PENDING, JUST_STARTED
from peernode.protocol.recovery.write_gate import RunIdentity
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch, Chunk, DurableAck, OriginRows, Pull
from peernode.protocol.types import NodeId, node_text

from ..fixtures.node import EPOCH_MS, Peer, Rig, outcomes, payloads, store_id
from .definitions import B, C, D, E, create, execute, new_definition, rig_with


def code(outcome: object) -> str:
    assert isinstance(outcome, RequestError), outcome
    return outcome.code


def voter(peer: Peer) -> VoterId:
    return VoterId(peer.node_id, store_id(peer.name))


def own_voter(rig: Rig) -> VoterId:
    return VoterId(rig.keys.node_id, store_id("me"))


def definitions_from(author: Peer, *definitions: KeyspaceDefinition) -> bytes:
    """Return a batch from `author` that contains the given keyspace definitions."""
    rows = [
        WireEntry(seq, SYSTEM_KEYSPACE, definition.key, EPOCH_MS << 16, encode(definition))
        for seq, definition in enumerate(definitions, 1)
    ]
    return author.envelope(Batch(1, 1, len(rows), rows))


# One node


def test_create_with_voters_waits_for_acks_of_linked_members() -> None:
    """Creation waits for linked members, so that they route the next request to the voters.

    An unresponsive member delays the response by one second.
    """
    rig = rig_with(B, C)
    rig.handle(CreateKeyspace("create", "bank", COORDINATED, ("b",)))
    assert outcomes(rig.commit()) == []
    ack = DurableAck([(rig.keys.node_id, rig.node.components.replica.versions.lineage, 1)])
    assert outcomes(rig.receive(B, B.envelope(ack))) == []
    new_definition(*outcomes(rig.receive(C, C.envelope(ack))))

    rig.handle(CreateKeyspace("create", "jobs", COORDINATED, ("b",)))
    assert outcomes([*rig.commit(), *rig.wait(REPLICATION_TIMEOUT_S - 0.1)]) == []
    new_definition(*outcomes(rig.wait(0.2)))


def test_create_returns_once_durable() -> None:
    """A keyspace definition is invisible until durable. Then it is replicated and survives a restart."""
    rig = rig_with(B)
    assert rig.handle(CreateKeyspace("create", "plain", LWW))[-1].rows  # type: ignore[union-attr]
    assert rig.node.components.keyspaces.all() == []
    effects = rig.commit()
    definition = define("plain")
    assert outcomes(effects) == [KeyspaceCreated(definition, is_new=True)]
    (batch,) = payloads(effects, Batch)
    assert isinstance(batch, Batch)
    assert [(row.keyspace, row.key, row.value) for row in batch.rows] == [
        (SYSTEM_KEYSPACE, definition.key, encode(definition))
    ]
    again = Rig(disk=rig.disk, identity=RunIdentity(2, 1, 1, store_id("me")))
    assert again.node.components.keyspaces.all() == [definition]


def count_and_digest(rig: Rig) -> tuple[int, int]:
    """Return the key count and the content digest that users see."""
    durable = rig.node.components.replica.digests.durable
    return durable.keys, durable.content_digest


def test_definitions_are_not_user_keys() -> None:
    """Keyspace definitions do not appear in the key count, the content digest or scans."""
    rig = rig_with()
    empty = count_and_digest(rig)
    bank = new_definition(create(rig))
    assert count_and_digest(rig) == empty
    assert isinstance(execute(rig, DropKeyspace("drop", "bank", bank.id)), KeyspaceDropped)
    assert count_and_digest(rig) == empty
    for name in ("default", "bank"):
        page = rig.node.queries.root_store.scan(name, b"", None, 10, rig.now)
        assert not isinstance(page, RequestError)
        assert page.items == []


def test_expiring_system_entries_are_not_counted() -> None:
    """A peer's entry with a TTL in the system keyspace never changes the digest, even when it expires."""
    rig = rig_with(B)
    before = count_and_digest(rig)
    row = WireEntry(1, SYSTEM_KEYSPACE, b"k", EPOCH_MS << 16, b"v", EPOCH_MS + 101_000)
    rig.receive(B, B.envelope(Batch(1, 1, 1, [row])))
    rig.wait(2.0)
    assert count_and_digest(rig) == before


def test_create_is_idempotent() -> None:
    """A repeated create succeeds, even before the first is durable or if it names the chosen voters."""
    rig = rig_with()
    rig.handle(CreateKeyspace("first", "bank", COORDINATED))
    rig.handle(CreateKeyspace("second", "bank", COORDINATED))
    definition = define("bank", COORDINATED, [own_voter(rig)])
    assert outcomes(rig.commit()) == [
        KeyspaceCreated(definition, is_new=True),
        KeyspaceCreated(definition, is_new=False),
    ]
    for voters in ((), ("me",), (node_text(rig.keys.node_id),)):
        assert create(rig, "bank", COORDINATED, *voters) == KeyspaceCreated(definition, is_new=False)


def test_a_name_is_free_as_soon_as_its_definition_is_being_dropped() -> None:
    """A drop and a create are evaluated in order, whether or not the drop is durable yet."""
    rig = rig_with()
    bank = new_definition(create(rig))
    rig.handle(DropKeyspace("drop", "bank", bank.id))
    rig.handle(CreateKeyspace("create", "bank", LWW))
    assert outcomes(rig.commit()) == [KeyspaceDropped(bank), KeyspaceCreated(define("bank"), is_new=True)]
    assert rig.node.components.keyspaces.all() == [define("bank")]


def test_create_fails_if_name_has_another_definition() -> None:
    """Creating an existing keyspace with another policy or other voters fails with `exists`."""
    rig = rig_with(B, C, D)
    new_definition(create(rig, "bank", COORDINATED, "me", "b", "c"))
    assert code(create(rig, "bank", LWW)) == "exists"
    assert code(create(rig, "bank", COORDINATED, "me", "b", "d")) == "exists"
    new_definition(create(rig, "plain", LWW))
    assert code(create(rig, "plain", COORDINATED)) == "exists"


def test_create_fails_if_implicit_keyspace_has_keys() -> None:
    """A name that has keys, even staged ones, cannot get a new policy, which would make them unreachable.

    The name becomes available once its keys are deleted.
    """
    rig = rig_with()
    rig.handle(Put("put", "bank", b"k", b"v"))
    rig.handle(CreateKeyspace("create", "bank", COORDINATED))
    written, error = outcomes(rig.commit())
    assert isinstance(written, Written)
    assert code(error) == code(create(rig)) == "exists"
    new_definition(create(rig, "bank", LWW))


def test_a_definition_is_dropped_by_its_id() -> None:
    """A drop needs the matching name and id. Recreating the definition restores the keyspace with its keys."""
    rig = rig_with()
    bank = new_definition(create(rig))
    assert code(execute(rig, DropKeyspace("drop", "bank", bank.id + 1))) == "not_found"
    assert code(execute(rig, DropKeyspace("drop", "bnak", bank.id))) == "not_found"
    assert execute(rig, DropKeyspace("drop", "bank", bank.id)) == KeyspaceDropped(bank)
    assert rig.node.components.keyspaces.resolve("bank") == define("bank")
    assert code(execute(rig, DropKeyspace("drop", "bank", bank.id))) == "not_found"
    assert new_definition(create(rig)) == bank


def test_failed_commit_defines_no_keyspace() -> None:
    """If a definition cannot be stored, the client gets an error and can retry."""
    rig = rig_with()
    rig.handle(CreateKeyspace("create", "bank", COORDINATED))
    (error,) = outcomes(rig.fail())
    assert code(error) == "storage_full"
    assert rig.node.components.keyspaces.all() == []
    new_definition(create(rig))


def test_create_waits_until_node_is_writable() -> None:
    """A definition is an entry with a local sequence number, so it waits for the write gate after a start."""
    rig = Rig().start("seed:1")
    assert outcomes(rig.handle(CreateKeyspace("create", "plain", LWW))) == []
    rig.join(B)
    rig.finish_first_sync(B)
    rig.sample_clock(B)
    assert new_definition(outcomes(rig.commit())[0]) == define("plain")


@pytest.mark.parametrize(
    ("request_", "why"),
    [
        (CreateKeyspace("r", "", LWW), "invalid"),
        (CreateKeyspace("r", "a\nb", LWW), "invalid"),
        (CreateKeyspace("r", "n" * 200, LWW), "too_large"),
        (CreateKeyspace("r", "bank", "later"), "invalid"),
        (CreateKeyspace("r", "bank", LWW, ("me",)), "invalid"),
        (CreateKeyspace("r", "bank", COORDINATED, ("me", "b")), "invalid"),
        (CreateKeyspace("r", "bank", COORDINATED, ("b", "b", "me")), "invalid"),
        (CreateKeyspace("r", "bank", COORDINATED, ("nobody",)), "not_found"),
    ],
)
def test_invalid_definition_is_rejected(request_: CreateKeyspace, why: str) -> None:
    """An invalid create request returns the matching error code and stages nothing."""
    rig = rig_with(B)
    assert code(execute(rig, request_)) == why
    assert list(rig.staged) == []


def test_keyspace_count_is_limited() -> None:
    """The number of keyspaces is limited because every node keeps all definitions in memory."""
    rig = rig_with(B)
    rig.receive(B, definitions_from(B, *(define(f"k{number}") for number in range(KEYSPACES_MAX))))
    rig.commit()
    assert code(create(rig, "one more", LWW)) == "overloaded"


def test_keyspace_limit_includes_staged_definitions() -> None:
    """Definitions that are not yet durable count towards `KEYSPACES_MAX`."""
    rig, durable = rig_with(B), KEYSPACES_MAX - 10
    rig.receive(B, definitions_from(B, *(define(f"k{number}") for number in range(durable))))
    rig.commit()
    for number in range(durable, KEYSPACES_MAX + 1):
        rig.handle(CreateKeyspace(number, f"k{number}", LWW))
    *created, last = outcomes(rig.commit())
    assert all(isinstance(outcome, KeyspaceCreated) for outcome in created)
    assert code(last) == "overloaded"
    assert len(rig.node.components.keyspaces) == KEYSPACES_MAX


# Two nodes


def test_concurrent_definitions_of_one_name_conflict() -> None:
    """A name with two definitions rejects reads and writes until one is dropped. Other names still work."""
    rig = rig_with(B)
    mine, theirs = new_definition(create(rig)), define("bank", COORDINATED, [voter(B)])
    rig.receive(B, definitions_from(B, theirs))
    rig.commit()
    errors = [
        execute(rig, Put("put", "bank", b"k", b"v")),
        rig.node.queries.root_store.get("bank", b"k", rig.now),
        rig.node.queries.root_store.scan("bank", b"", None, 10, rig.now),
    ]
    assert [code(error) for error in errors] == ["conflict"] * 3
    assert not rig.node.queries.root_store.is_staged("bank", b"k")
    assert code(create(rig)) == "exists"
    assert isinstance(execute(rig, Put("put", "default", b"k", b"v")), Written)

    execute(rig, DropKeyspace("drop", "bank", mine.id))
    assert rig.node.components.keyspaces.resolve("bank") == theirs


def test_remote_drop_applies_locally() -> None:
    """Dropping a keyspace replicates like any other delete."""
    rig = rig_with(B)
    rig.receive(B, definitions_from(B, define("bank", COORDINATED, [voter(B)])))
    rig.commit()
    (definition,) = rig.node.components.keyspaces.all()
    row = WireEntry(2, SYSTEM_KEYSPACE, definition.key, (EPOCH_MS << 16) + 1, None)
    rig.receive(B, B.envelope(Batch(1, 2, 2, [row])))
    rig.commit()
    assert rig.node.components.keyspaces.all() == []


# Writes


def test_write_to_coordinated_keyspace_needs_its_voters() -> None:
    """A write stays in doubt if the voter does not respond. Coordinated keyspaces reject `ttl_ms` and `acks`."""
    rig = rig_with(B)
    bank = new_definition(create(rig, "bank", COORDINATED, "b"))
    rig.handle(Put("put", "bank", b"k", b"v", acks_wait_ms=300))
    (in_doubt,) = outcomes(rig.wait(1.0))
    assert isinstance(in_doubt, InDoubt)
    assert code(execute(rig, Put("put", "bank", b"k", b"v", ttl_ms=1000))) == "invalid"
    assert code(execute(rig, Put("put", "bank", b"k", b"v", acks=1))) == "invalid"
    assert rig.disk.get(bank.id, b"k") is None


def test_queued_write_uses_definition_that_arrived_meanwhile() -> None:
    """A write queued during startup follows a keyspace definition that arrived while it waited."""
    rig = Rig().start("seed:1")
    rig.handle(Put("put", "bank", b"k", b"v", acks_wait_ms=300))
    rig.join(B)
    rig.receive(B, definitions_from(B, define("bank", COORDINATED, [voter(B)])))
    rig.commit()
    assert outcomes([*rig.sample_clock(B), *rig.commit()]) == []
    (in_doubt,) = outcomes(rig.wait(1.0))
    assert isinstance(in_doubt, InDoubt)


def test_unknown_name_is_rejected_until_first_sync_completes() -> None:
    """Before its first sync, a node cannot know whether other members have defined a keyspace name.

    If they have, a write would be lost, and a second definition would cause a conflict on all nodes.
    """
    rig = Rig(first_sync_s=0).start("seed:1")
    rig.join(B)
    rig.sample_clock(B)
    requests = [
        Put("r", "bank", b"k", b"v"),
        CreateKeyspace("r", "bank", COORDINATED),
        Put("r", "default", b"k", b"v"),
    ]
    early = [execute(rig, request) for request in requests]
    bank = define("bank", COORDINATED, [voter(B)])
    row = WireEntry(1, SYSTEM_KEYSPACE, bank.key, EPOCH_MS << 16, encode(bank))
    rig.receive(
        B, B.envelope(Chunk(1, 0, 1, [OriginRows(B.node_id, 1, [row])], [(B.node_id, 1, 1)], None, True))
    )
    still_early = execute(rig, requests[0])

    assert [early[0], early[1], still_early] == [FIRST_SYNC_PENDING] * 3
    assert isinstance(early[2], Written)
    assert execute(rig, requests[1]) == KeyspaceCreated(bank, is_new=False)


def test_unsynced_joiner_does_not_assume_a_name_is_undefined() -> None:
    """A joiner rejects unknown keyspace names while it reaches no peer, or if its link closes before a sync.

    The node may have lost its store, and with it the definitions.
    """
    rig = Rig().start("seed:1")
    rig.wait(rig.node.components.config.write_gate_s)
    put = Put("put", "bank", b"k", b"v")
    alone = execute(rig, put)
    rig.join(B)
    rig.drop_link(B)
    assert [alone, execute(rig, put)] == [FIRST_SYNC_PENDING] * 2

    rig.join(B)
    rig.receive(B, B.envelope(Chunk(2, 0, 1, [], [], None, True)))
    rig.commit()
    rig.drop_link(B)
    assert isinstance(execute(rig, put), Written)


def test_reads_work_before_first_sync_completes() -> None:
    """Reads do not wait for the first sync, which can be slow and never finishes on a full disk."""
    rig = Rig().start()
    written = execute(rig, Put("put", "notes", b"k", b"v"))
    rig = Rig(disk=rig.disk, run=2).start("seed:1")
    rig.join(B)
    assert isinstance(written, Written)
    assert rig.node.queries.root_store.get("notes", b"k", rig.now) == written.entry


def test_last_member_of_a_cluster_stays_writable() -> None:
    """A restarted node accepts writes if it knows no other members and its seeds never respond."""
    rig = Rig().start()
    before = execute(rig, Put("put", "bank", b"k", b"v"))
    rig = Rig(disk=rig.disk, run=2).start("seed:1")
    rig.wait(rig.node.components.config.write_gate_s)
    after = execute(rig, Put("put", "bank", b"k", b"w"))
    assert [type(before), type(after)] == [Written] * 2


def test_node_with_lost_store_waits_for_inbound_links() -> None:
    """A node that has lost its store delays writes, so that other members have time to dial it.

    If it created the cluster, it has no seeds and knows no members, but they still know it.
    """
    rig = Rig(first_sync_s=0)
    rig.handle(Start((), has_lost_store=True))
    assert outcomes([*rig.handle(Put("put", "bank", b"k", b"v")), *rig.commit()]) == []
    rig.join(B)
    assert outcomes([*rig.sample_clock(B), *rig.commit()]) == [FIRST_SYNC_PENDING]


def test_restarted_node_syncs_before_using_unknown_name() -> None:
    """Once linked to a peer, a restarted node rejects unknown keyspaces with `JUST_STARTED` until it syncs."""
    disk = rig_with(B).disk
    rig = Rig(disk=disk, run=2).start()
    rig.join(B)
    rig.wait(rig.node.components.config.write_gate_s)
    assert execute(rig, Put("put", "bank", b"k", b"v")) == JUST_STARTED


def test_an_lww_keyspace_that_is_created_keeps_its_keys() -> None:
    """An implicit keyspace is already last-write-wins, so creating it explicitly keeps its data."""
    rig = rig_with()
    execute(rig, Put("put", "plain", b"k", b"v"))
    new_definition(create(rig, "plain", LWW))
    result = rig.node.queries.root_store.get("plain", b"k", rig.now)
    assert isinstance(result, Entry)
    assert result.value == b"v"


# Voters


def test_three_lowest_ids_become_voters() -> None:
    """The three lowest node ids become voters, so concurrent creators choose the same set."""
    rig = rig_with(B, C, D, E)
    all_five = sorted([own_voter(rig), *(voter(peer) for peer in (B, C, D, E))])
    assert new_definition(create(rig)).voters == tuple(all_five[:3])
    for peer in (B, C, D, E):
        rig.sample_clock(peer)
    assert new_definition(create(rig, "two")).voters == tuple(all_five[:3])


@pytest.mark.parametrize("peers", [(), (B,)])
def test_cluster_below_three_members_gets_one_voter(peers: tuple[Peer, ...]) -> None:
    """With fewer than three members, the local node is the only voter: two tolerate no more failures than one."""
    rig = rig_with(*peers)
    assert new_definition(create(rig)).voters == (own_voter(rig),)


def test_non_voting_member_is_not_chosen() -> None:
    """A member with `votes=False` is never a voter, even the local one. Below three candidates, one is chosen."""
    rig = rig_with(B, C, D, votes=False)
    assert set(new_definition(create(rig)).voters) == {voter(peer) for peer in (B, C, D)}
    rig.receive(B, B.signed_record(1, votes=False))
    rig.receive(C, C.signed_record(1, votes=False))
    assert new_definition(create(rig, "one")).voters == (voter(D),)
    for name in ("me", "b"):
        assert code(create(rig, "other", COORDINATED, name)) == "unavailable"


def test_member_that_is_not_alive_is_not_chosen() -> None:
    """Automatic selection fails if only two of three members are alive. A live voter can still be named."""
    rig = rig_with(B, C)
    rig.drop_link(B)
    rig.dial_fails(B)
    assert code(create(rig)) == "unavailable"
    assert code(create(rig, "bank", COORDINATED, "b")) == "unavailable"
    assert new_definition(create(rig, "bank", COORDINATED, "c")).voters == (voter(C),)


def test_departed_member_is_not_counted() -> None:
    """A cluster of three in which one member has left chooses voters like a cluster of two."""
    rig = rig_with(B, C)
    rig.receive(B, B.signed_record(1, left=True))
    assert new_definition(create(rig)).voters == (own_voter(rig),)


def test_voters_are_named_by_name_or_id() -> None:
    """A voter can be specified by name, by full id, or by the id prefix that `members` shows."""
    rig = rig_with(B, C, D)
    names = ("b", node_text(C.node_id), node_text(D.node_id)[:8])
    assert set(new_definition(create(rig, "bank", COORDINATED, *names)).voters) == {
        voter(B),
        voter(C),
        voter(D),
    }


def test_ambiguous_voter_name_is_rejected() -> None:
    """Member names need not be unique, so a voter whose name is shared must be specified by id."""
    rig = rig_with(B, C)
    rig.receive(C, C.signed_record(1, name="b"))
    assert code(create(rig, "bank", COORDINATED, "b")) == "invalid"
    assert new_definition(create(rig, "bank", COORDINATED, node_text(C.node_id))).voters == (voter(C),)


def test_node_with_unconfirmed_store_is_not_chosen() -> None:
    """A restarted node cannot become a voter until a peer confirms that its store is current.

    If the store is an old copy, its store id changes as soon as the node meets a peer.
    """
    disk = rig_with(B, C, D).disk
    rig = Rig(disk=disk, identity=RunIdentity(2, 1, 1, store_id("me"))).start()
    rig.wait(rig.node.components.config.write_gate_s)
    for peer in (B, C, D):
        rig.join(peer)
    rig.finish_first_sync(B)
    assert set(new_definition(create(rig)).voters) == {voter(peer) for peer in (B, C, D)}
    assert code(create(rig, "mine", COORDINATED, "me")) == "unavailable"
    rig.receive(B, B.envelope(Pull(1, [], 1, [], None)))
    assert new_definition(create(rig, "mine", COORDINATED, "me")).voters == (own_voter(rig),)


def test_voter_id_includes_store_id() -> None:
    """A voter is identified by its node id and the store id in its current member record."""
    rig = rig_with(B)
    rig.receive(B, B.signed_record(1, store_id=b"another store id"))
    expected = (VoterId(NodeId(B.node_id), b"another store id"),)
    assert new_definition(create(rig, "bank", COORDINATED, "b")).voters == expected
