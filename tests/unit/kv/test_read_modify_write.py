"""Tests of the read-modify-write operations that the Redis frontend uses."""

from peernode.protocol.core.effects import Reply
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Increment, SetExpiry, WaitForReplicas, WaitUntilDurable, WriteKeys
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.outcomes import CountResult, Done

from ..fixtures.node import Peer, Rig, effects_of, heartbeat

DEFAULT = define("default").id
KEY = b"k"


def value(rig: Rig) -> bytes | None:
    """Return the latest value of `KEY`, including staged writes."""
    entry = rig.node.queries.root_store.latest((DEFAULT, KEY), rig.node.queries.time_ms(rig.now))
    assert not isinstance(entry, RequestError)
    return entry.value if entry is not None else None


def test_staged_writes_are_visible_immediately() -> None:
    """Each overwrite or increment sees the previous one before it is durable."""
    rig = Rig().start()
    seen = []
    for event in (
        WriteKeys.single("", "default", KEY, b"5"),
        Increment("", "default", KEY, 2),
        Increment("", "default", KEY, 3),
        WriteKeys.single("", "default", KEY, None),
    ):
        rig.handle(event)
        seen.append(value(rig))
    assert seen == [b"5", b"7", b"10", None]


def test_wait_until_durable_reports_commit_result() -> None:
    """`WaitUntilDurable` returns once all staged writes are stored, or with the error of the failed commit."""
    rig = Rig().start()
    assert (
        effects_of(
            rig.handle(WriteKeys.single("write", "default", KEY, b"v"), WaitUntilDurable("all")), Reply
        )
        == []
    )
    stored = {reply.ref: reply.outcome for reply in effects_of(rig.commit(), Reply)}
    rig.handle(WriteKeys.single("write", "default", KEY, b"w"), WaitUntilDurable("all"))
    failed = {reply.ref: reply.outcome for reply in effects_of(rig.fail(), Reply)}
    assert Done() == stored["all"]
    assert isinstance(failed["all"], RequestError) and value(rig) == b"v"


def test_counter_keeps_its_value_when_expiry_changes() -> None:
    """A counter keeps counting while its expiry is set, changed and removed."""
    rig = Rig().start()
    numbers = []
    for expires_ms in (rig.node.queries.time_ms(rig.now) + 5000, rig.node.queries.time_ms(rig.now) + 9000, 0):
        rig.handle(Increment("", "default", KEY, 2), SetExpiry("", "default", KEY, expires_ms))
        rig.commit()
        numbers.append(value(rig))
    assert numbers == [b"2", b"4", b"6"]


def test_increment_preserves_expiry() -> None:
    """An incremented key still expires on time, and then restarts from zero."""
    rig = Rig().start()
    expires_ms = rig.node.queries.time_ms(rig.now) + 5000
    rig.handle(WriteKeys.single("", "default", KEY, b"40", expires_ms), Increment("", "default", KEY, 2))
    rig.commit()
    assert value(rig) == b"42"
    rig.wait(6)
    assert value(rig) is None
    rig.handle(Increment("", "default", KEY, 1))
    assert value(rig) == b"1"


def test_wait_for_replicas_returns_replica_count() -> None:
    """`WaitForReplicas` returns as soon as enough peers have the writes, or else at its timeout."""
    rig = Rig().start()
    b = Peer("b")
    rig.join(b)
    rig.handle(WriteKeys.single("", "default", KEY, b"v"))
    rig.commit()
    assert effects_of(rig.handle(WaitForReplicas("wait", 1, 500)), Reply) == []
    head = (*rig.node.origin, rig.node.components.replica.versions.own_head)
    replies = effects_of(rig.receive(b, b.envelope(heartbeat(head))), Reply)
    assert [CountResult(1)] == [reply.outcome for reply in replies]
    rig.handle(WaitForReplicas("wait", 2, 500))
    late = [reply.outcome for reply in effects_of(rig.wait(1), Reply) if reply.ref == "wait"]
    assert [CountResult(1)] == late
