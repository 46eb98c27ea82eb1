"""Tests that a write with a session token sees earlier writes from another node, even while only staged."""

from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, Increment, Input, Put, WaitForHeads
from peernode.protocol.keyspaces.policies import FWW, LWW, MANUAL
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.outcomes import CountResult, Done
from peernode.protocol.replica.messages import batches_of

from ..fixtures.node import Peer, Rig, outcomes


class Pair:
    """Two nodes with the keyspace `notes`. Writes of the first replicate to the second, whose disk is slow."""

    def __init__(self, policy: str) -> None:
        self.first, self.second, self._peer = Rig("a").start(), Rig("b").start(), Peer("a", run=1)
        self.second.join(self._peer)
        self.second.finish_first_sync(self._peer)
        self.write(CreateKeyspace(None, "notes", policy))
        self.second.commit()

    def write(self, request: Input) -> None:
        self.first.handle(request)
        self.first.commit()
        own, _ = self.first.node.components.replica.to_announce
        for batch in batches_of(1, own[0].seq, own, needs_ack=False):
            self.second.receive(self._peer, self._peer.envelope(batch))

    def follow(self, request: Input) -> object:
        """Send `request` to the second node with the first node's session token, and return the response."""
        token = WaitForHeads(None, tuple(self.first.node.queries.root_store.token_heads), for_write=True)
        assert (outcomes(self.second.handle(token)), self.second.node.components.replica.has_staged) == (
            [Done()],
            True,
        )
        (response,) = outcomes(self.second.handle(request)) + outcomes(self.second.commit())
        return response


def test_increment_sees_staged_remote_increment() -> None:
    """An increment includes the client's previous increment on another node, even if the sum is cached."""
    pair, count = Pair(LWW), Increment(None, "notes", b"k", 1)
    for number in (2, 4, 6):
        pair.write(count)
        assert pair.follow(count) == CountResult(number)


def test_counter_discards_increments_of_failed_commit() -> None:
    """Increments lost in a failed commit leave the sum, so they are not counted twice when they arrive again."""
    pair, count = Pair(LWW), Increment(None, "notes", b"k", 1)
    pair.write(count)
    pair.follow(count)
    pair.write(count)
    pair.second.handle(count)
    pair.second.fail()
    assert (
        pair.second.node.components.counters.latest(
            (pair.second.node.queries.root_store.resolve("notes").id, b"k"), 0
        ).value
        == b"2"
    )


def test_fww_write_is_rejected_after_staged_remote_write() -> None:
    """Under first-write-wins, a second write fails with `exists` instead of being accepted and then losing."""
    pair = Pair(FWW)
    pair.write(Put(None, "notes", b"k", b"1"))
    response = pair.follow(Put(None, "notes", b"k", b"2"))
    assert isinstance(response, RequestError) and response.code == "exists"


def test_client_does_not_conflict_with_its_own_write() -> None:
    """A client's write replaces its earlier write on another node instead of becoming a sibling."""
    pair = Pair(MANUAL)
    pair.write(Put(None, "notes", b"k", b"1"))
    pair.follow(Put(None, "notes", b"k", b"2"))
    entry = pair.second.node.queries.root_store.get("notes", b"k", pair.second.now)
    assert isinstance(entry, MergedEntry) and [it.value for it in entry.siblings] == [b"2"]


def test_a_write_waits_until_its_keyspace_is_known() -> None:
    """A keyspace definition applies only once durable. An earlier write would go to the wrong keyspace."""
    pair = Pair(LWW)
    pair.write(CreateKeyspace(None, "new", FWW))
    assert (
        outcomes(
            pair.second.handle(
                WaitForHeads(None, tuple(pair.first.node.queries.root_store.token_heads), for_write=True)
            )
        )
        == []
    )
    assert (outcomes(pair.second.commit()), pair.second.node.queries.root_store.resolve("new").policy) == (
        [Done()],
        FWW,
    )
