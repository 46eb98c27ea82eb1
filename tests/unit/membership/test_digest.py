"""Tests of the incrementally updated digest of the member table."""

from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.membership.digest import TableHasher
from peernode.protocol.membership.ring_messages import BUCKET_HASH_BYTES
from peernode.protocol.types import NodeId

NODES = [NodeId(bytes([first]) * 31 + bytes([last])) for first in (0, 7, 255) for last in (1, 2)]


def digest_of(table: dict[NodeId, bytes]) -> TableHasher:
    digest = TableHasher(table.get)
    digest.note_change(*table)
    return digest


@given(st.lists(st.tuples(st.sampled_from(NODES), st.none() | st.binary(max_size=2), st.booleans())))
def test_digest_depends_only_on_current_table(
    changes: list[tuple[NodeId, bytes | None, bool]],
) -> None:
    """The digest depends neither on earlier contents of the table nor on when it was queried."""
    table: dict[NodeId, bytes] = {}
    digest = digest_of(table)
    for node, text, is_queried in changes:
        if text is None:
            table.pop(node, None)
        else:
            table[node] = node + text
        digest.note_change(node)
        if is_queried:
            digest.table_hash()

    assert digest_of(table).table_hash() == digest.table_hash()
    assert digest_of(table).bucket_hashes() == digest.bucket_hashes()


def test_changed_member_affects_only_its_bucket() -> None:
    """A member's bucket is selected by the first byte of its node id."""
    table = {node: node + b"one" for node in NODES}
    mine = digest_of(table)
    theirs = digest_of(table | {NODES[2]: NODES[2] + b"two"})

    assert mine.table_hash() != theirs.table_hash()
    pairs = zip(in_buckets(mine), in_buckets(theirs), strict=True)
    assert [bucket for bucket, (here, there) in enumerate(pairs) if here != there] == [7]


def in_buckets(digest: TableHasher) -> list[bytes]:
    hashes = digest.bucket_hashes()
    return [hashes[at : at + BUCKET_HASH_BYTES] for at in range(0, len(hashes), BUCKET_HASH_BYTES)]
