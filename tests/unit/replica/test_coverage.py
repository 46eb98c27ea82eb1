"""Tests that `Coverage` holds exactly the sequence numbers received, in any order and with gaps."""

from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.limits import RANGES_MAX
from peernode.protocol.replica.seq_ranges import Coverage, SeqRange, decode_ranges, encode_ranges

MAX_SEQ = 40
ranges = st.tuples(st.integers(0, MAX_SEQ), st.integers(0, 6)).map(lambda pair: (pair[0], pair[0] + pair[1]))


def covering(received: list[SeqRange], start: int = 0) -> Coverage:
    coverage = Coverage(start)
    for first, last in received:
        coverage = coverage.with_range(first, last)
    return coverage


@given(st.integers(0, MAX_SEQ), st.lists(ranges, max_size=12))
def test_coverage_equals_union_of_received_ranges(start: int, came: list[SeqRange]) -> None:
    """Coverage matches a set of integers. Its ranges are sorted, and touch neither each other nor the head."""
    coverage = covering(came, start)
    numbers = set(range(start + 1)).union(*(range(first, last + 1) for first, last in came))

    assert [seq for seq in range(2 * MAX_SEQ) if coverage.covers(seq)] == sorted(numbers)
    assert coverage.max_seq == max(numbers)
    assert coverage.head + 1 not in numbers
    ends = [coverage.head]
    for first, last in coverage.ranges:
        assert ends[-1] + 1 < first <= last
        ends.append(last)


@given(st.lists(ranges, max_size=12).flatmap(lambda came: st.tuples(st.just(came), st.permutations(came))))
def test_order_and_repeats_do_not_matter(orders: tuple[list[SeqRange], list[SeqRange]]) -> None:
    """A batch that comes twice, or late, changes nothing."""
    one, other = orders
    assert covering(one) == covering(other) == covering([*other, *one])


def test_gaps_are_bounded() -> None:
    """At `RANGES_MAX`, a new separate range is ignored. One that extends or joins ranges is still accepted."""
    full = covering([(2 * n, 2 * n) for n in range(1, RANGES_MAX + 1)])
    assert len(full.ranges) == RANGES_MAX

    assert full.with_range(2 * RANGES_MAX + 2, 2 * RANGES_MAX + 2) == full
    assert full.with_range(2 * RANGES_MAX + 1, 2 * RANGES_MAX + 1).max_seq == 2 * RANGES_MAX + 1
    assert full.with_range(1, 1) == Coverage(2, full.ranges[1:])
    assert full.with_range(1, 2 * RANGES_MAX) == Coverage(2 * RANGES_MAX)


@given(st.lists(ranges, max_size=12))
def test_range_encoding_round_trip(came: list[SeqRange]) -> None:
    """Ranges survive encoding and decoding, and an empty list encodes to zero bytes."""
    beyond = covering(came).ranges
    assert decode_ranges(encode_ranges(beyond)) == beyond
    assert encode_ranges(()) == b""
