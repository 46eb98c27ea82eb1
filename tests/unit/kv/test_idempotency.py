"""Tests of the bounded idempotency cache: a retry with the same request id is not executed again."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import RecordRow
from peernode.protocol.inputs import Assign, Delete, Put, PutMany, Transact
from peernode.protocol.kv.idempotency import REQUEST_RECORD, KeptResult
from peernode.protocol.limits import (
    REQUEST_ID_BYTES_MAX,
    REQUEST_ID_BYTES_MIN,
    REQUEST_ITEMS_KEPT_MAX,
    REQUESTS_KEPT_MS,
)
from peernode.protocol.outcomes import KeyAbsent
from peernode.protocol.replica.messages import DurableAck

from ..fixtures.node import Peer, Rig, effects_of, outcomes
from .write_requests import REQUEST, codes, head, linked, put, put_many, staged, versions

B = Peer("b")
WRITES = [
    put(request_id=REQUEST),
    put(if_absent=True, request_id=REQUEST),
    put_many(b"1", b"2", request_id=REQUEST),
    Delete("d", "default", b"old", request_id=REQUEST),
]


def rig_with_old_key() -> Rig:
    rig = linked()
    rig.handle(put(b"old"))
    rig.commit()
    return rig


@pytest.mark.parametrize("write", WRITES)
def test_retry_returns_the_original_response(write: Put | PutMany | Delete) -> None:
    """A request is executed once, whether it is retried before its commit, after it, or after a restart."""
    rig = rig_with_old_key()
    effects = rig.handle(write)
    assert staged(effects) != []
    assert rig.handle(write) == []
    first, second = versions(rig.commit())
    assert first == second

    again = rig.handle(write)
    assert (versions(again), effects_of(again, Stage)) == ([first], [])
    restarted = Rig(disk=rig.disk, run=2).start()
    again = restarted.handle(write)
    assert (versions(again), staged(again)) == ([first], [])


@pytest.mark.parametrize("size", [REQUEST_ID_BYTES_MIN - 1, REQUEST_ID_BYTES_MAX + 1])
def test_request_id_of_invalid_length_is_rejected(size: int) -> None:
    """An id that peer messages cannot carry is rejected, or voters would close the link on every attempt."""
    request_id, assign = bytes(size), Assign("default", b"k", b"v")
    for write in (put(request_id=request_id), Transact("txn", (), (assign,), request_id=request_id)):
        assert codes(linked().handle(write)) == ["invalid"]


@pytest.mark.parametrize("write", WRITES)
def test_retry_after_failed_commit_is_executed(
    write: Put | PutMany | Delete,
) -> None:
    """A failed commit stores neither the write nor its cached response."""
    rig = rig_with_old_key()
    rig.handle(write)
    assert codes(rig.fail()) == ["storage_full"]
    assert staged(rig.handle(write)) != []
    assert len(versions(rig.commit())) == 1


def test_a_request_that_was_stored_survives_the_failure_of_a_later_one() -> None:
    """A failed commit removes only the staged responses from the idempotency cache."""
    rig, other = linked(), bytes(15) + b"2"
    rig.handle(put(request_id=REQUEST))
    first = versions(rig.commit())
    rig.handle(put(b"other", request_id=other))
    rig.fail()
    assert versions(rig.handle(put(request_id=REQUEST))) == first


def test_retry_waits_for_requested_acks() -> None:
    """A retry waits for the number of acknowledgements that it specifies, not that of the original request."""
    rig = linked(B)
    rig.handle(put(request_id=REQUEST))
    first = versions(rig.commit())
    assert outcomes(rig.handle(put(request_id=REQUEST, acks=1))) == []
    assert versions(rig.receive(B, B.envelope(DurableAck([head(rig)])))) == first


@pytest.mark.parametrize(
    "write",
    [
        put(b"other", request_id=REQUEST),
        put(request_id=bytes(15) + b"2"),
        Put("k", "elsewhere", b"k", b"v", request_id=REQUEST),
        put_many(b"k", b"2", request_id=REQUEST),
    ],
)
def test_different_request_is_executed(write: Put | PutMany) -> None:
    """A request with different keys or a different id is not treated as a retry."""
    rig = linked()
    rig.handle(put(request_id=REQUEST))
    rig.commit()
    assert staged(rig.handle(write)) != []


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (put(), put(value=b"other")),
        (put(), put(ttl_ms=1000)),
        (put(), put(if_absent=True)),
        (put(), put(while_alive=True)),
        (put(), Delete("d", "default", b"k")),
        (Delete("d", "default", b"old"), put(b"old", b"")),
        (put_many(b"1", b"2"), PutMany("many", "default", ((b"2", b"v", None), (b"1", b"other", None)))),
    ],
)
def test_reused_id_with_other_content_is_refused(first, second) -> None:
    """The same id and keys with other content write nothing, also after a restart, and spoil no true retry."""
    first, second = (replace(write, request_id=REQUEST) for write in (first, second))
    rig = rig_with_old_key()
    rig.handle(first)
    written = versions(rig.commit())
    for node in (rig, Rig(disk=rig.disk, run=2).start()):
        refused = node.handle(second)
        assert (codes(refused), staged(refused)) == (["invalid"], [])
        assert versions(node.handle(replace(first, acks_wait_ms=1))) == written


def test_a_refused_request_may_be_repeated() -> None:
    """A request that had no effect is not cached, so its id can be used again."""
    rig = rig_with_old_key()
    write = put(b"old", if_version="none", request_id=REQUEST)
    assert (codes(rig.handle(write)), codes(rig.handle(write))) == (["conflict"], ["conflict"])
    assert outcomes(rig.handle(Delete("d", "default", b"k", request_id=REQUEST))) == [KeyAbsent()]
    assert staged(rig.handle(put(request_id=REQUEST))) != []


def test_a_short_request_id_is_refused() -> None:
    """Short request ids of different clients could collide."""
    assert codes(linked().handle(put(request_id=REQUEST[1:]))) == ["invalid"]


def requests(rig: Rig) -> set[bytes]:
    return set(rig.disk.records(REQUEST_RECORD))


def test_cached_responses_expire() -> None:
    """An expired response is removed from memory and disk when the next response is cached."""
    rig, other, third = linked(), bytes(15) + b"2", bytes(15) + b"3"
    rig.handle(put(request_id=REQUEST))
    rig.now_s += REQUESTS_KEPT_MS / 1000
    rig.handle(put(b"2", request_id=other))
    rig.commit()
    assert requests(rig) == {REQUEST, other}

    rig.now_s += 0.001
    rig.handle(put(b"3", request_id=third))
    rig.commit()
    assert requests(rig) == {other, third}
    assert staged(rig.handle(put(request_id=REQUEST))) != []


def test_cached_response_survives_clock_step() -> None:
    """A retry is recognized even if the wall clock jumped by an hour after the original request."""
    rig = linked()
    rig.handle(put(request_id=REQUEST))
    rig.commit()
    rig.clock_offset_ms = 3_600_000
    rig.handle(put(b"2", request_id=bytes(15) + b"2"))
    assert staged(rig.handle(put(request_id=REQUEST))) == []


def test_cache_size_is_bounded() -> None:
    """The cache limits the total number of entries in its responses, and evicts the oldest response early."""
    rig = linked()
    results = rig.node.components.key_writer.idempotency_cache
    oldest = KeptResult(rig.now.wall_ms, REQUEST_ITEMS_KEPT_MAX, b"")
    results._results[b"oldest".rjust(16)] = oldest
    results._pool.entry_count = oldest.entry_count
    results._pool.add(results)
    effects = rig.handle(put(request_id=REQUEST))
    records = [
        row for stage in effects_of(effects, Stage) for row in stage.rows if isinstance(row, RecordRow)
    ]
    assert [(row.key, row.value is None) for row in records] == [
        (b"oldest".rjust(16), True),
        (REQUEST, False),
    ]
    assert (list(results._results), results._pool.entry_count) == ([REQUEST], 1)


ids = st.sampled_from([bytes(15) + b"%d" % n for n in range(3)])
keys = st.lists(st.sampled_from([b"1", b"2", b"3"]), min_size=1, max_size=3)
steps = st.lists(st.tuples(st.sampled_from(["write", "commit", "fail", "later"]), ids, keys), max_size=15)


@pytest.mark.long
@given(steps)
def test_cache_entry_count_stays_accurate(plan: list[tuple[str, bytes, list[bytes]]]) -> None:
    """The cache's entry count is correct after retries, failed commits, evictions and reuse of an id."""
    rig = linked()
    for step, request, names in plan:
        match step:
            case "write":
                rig.handle(put_many(*names, request_id=request))
            case "commit":
                rig.commit()
            case "fail":
                rig.fail()
            case "later":
                rig.now_s += REQUESTS_KEPT_MS / 2000
        results = rig.node.components.key_writer.idempotency_cache
        cached = results._results.values()
        assert results._pool.entry_count == sum(len(result.decode().entries) for result in cached)
        assert [result.at_ms for result in cached] == sorted(result.at_ms for result in cached)
