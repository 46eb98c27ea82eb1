"""Tests of reads that wait for a session token, and of paginated scans."""

from operator import attrgetter

from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.core.effects import Reply
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.expiry_encoding import ephemeral_expiry
from peernode.protocol.inputs import ACKS_WAIT_MS, WaitForHeads
from peernode.protocol.kv.reads import ScanPage, read_page
from peernode.protocol.limits import READS_WAITING_MAX, SCAN_ITEMS_MAX, SCAN_ROWS_MAX
from peernode.protocol.outcomes import Done
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch

from ..fixtures.histories import ORIGINS, histories
from ..fixtures.node import Peer, Rig, effects_of
from ..fixtures.replica import KEYSPACE, ReplicaRig, winners

B = Peer("b")


def linked() -> Rig:
    rig = Rig().start()
    rig.join(B)
    return rig


def test_a_read_waits_for_what_another_node_had_seen() -> None:
    """A waiting read completes when the awaited entry is durable locally, not when it arrives."""
    rig = linked()
    assert effects_of(rig.handle(WaitForHeads("read", ((B.node_id, 7, 1),))), Reply) == []
    assert (
        effects_of(rig.receive(B, B.envelope(Batch(7, 1, 1, [WireEntry(1, 5, b"k", 5, b"")]), seq=1)), Reply)
        == []
    )
    assert Reply("read", Done()) in rig.commit()
    assert effects_of(rig.handle(WaitForHeads("again", ((B.node_id, 7, 1),))), Reply) == [
        Reply("again", Done())
    ]


def test_a_read_does_not_wait_for_ever() -> None:
    """A read fails with `timeout` if the awaited entries do not arrive in time."""
    rig = linked()
    rig.handle(WaitForHeads("read", ((B.node_id, 7, 1),)))
    (reply,) = effects_of(rig.wait(ACKS_WAIT_MS / 1000 + 0.1), Reply)
    assert isinstance(reply.outcome, RequestError)
    assert (reply.ref, reply.outcome.code) == ("read", "timeout")


def test_waiting_reads_are_bounded() -> None:
    """Reads beyond `READS_WAITING_MAX` fail with `overloaded`.

    Queueing a read must not scan the other waiting reads, which would block the node for minutes.
    """
    rig = linked()
    reads = [WaitForHeads(number, ((B.node_id, 7, 1),)) for number in range(READS_WAITING_MAX + 1)]
    (reply,) = effects_of(rig.handle(*reads), Reply)
    assert isinstance(reply.outcome, RequestError)
    assert (reply.ref, reply.outcome.code) == (READS_WAITING_MAX, "overloaded")


@given(histories(), st.sampled_from([b"", b"a", b"b"]), st.integers(-1, 4))
def test_pages_of_a_scan_are_all_live_entries_in_order(
    history: list[Entry], prefix: bytes, limit: int
) -> None:
    """With any page size, a scan returns all live keys in order and omits tombstones."""
    rig = ReplicaRig()
    rig.merge(history)
    rig.commit()
    entries, after = [], None
    while (page := read_page(rig.disk, KEYSPACE, prefix, after, limit, 0)).next is not None:
        entries, after = entries + page.items, page.next
    live = sorted(e.key for e in winners(history).values() if e.is_live_at(0) and e.key.startswith(prefix))
    assert [entry.key for entry in entries + page.items] == live


def test_a_page_is_bounded() -> None:
    """A page has at most `SCAN_ITEMS_MAX` items, whatever limit is requested."""
    rig = ReplicaRig()
    for n in range(SCAN_ITEMS_MAX + 1):
        rig.put(b"%d" % n)
    rig.commit()
    assert len(read_page(rig.disk, KEYSPACE, b"", None, 10**9, 0).items) == SCAN_ITEMS_MAX


def test_page_ends_at_scanned_row_limit() -> None:
    """A page ends after `SCAN_ROWS_MAX` rows even if all are hidden, so that a scan cannot block the node.

    The next page continues from there.
    """
    rig = ReplicaRig()
    keys = [b"%06d" % number for number in range(SCAN_ROWS_MAX + 2)]
    rig.disk.apply(
        tuple(Entry(KEYSPACE, key, 1, *ORIGINS[0], 1, b"", ephemeral_expiry(1, 0)) for key in keys)
    )
    rig.put(keys[-1])
    rig.commit()
    is_hidden = attrgetter("is_ephemeral")
    page = read_page(rig.disk, KEYSPACE, b"", None, 1, 0, is_hidden)
    assert page == ScanPage([], keys[SCAN_ROWS_MAX - 1], [])
    page = read_page(rig.disk, KEYSPACE, b"", page.next, 1, 0, is_hidden)
    assert ([entry.key for entry in page.items], page.next) == ([keys[-1]], None)
