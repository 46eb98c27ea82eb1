"""Tests of the notice for events whose holders have all restarted."""

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.messages import EventBody, EventHeads, ReplayResponse
from peernode.protocol.lifecycle.drain import Leave

from ..fixtures.node import Peer, Rig, effects_of, payloads
from .subscriptions import linked, read_seqs, subscribe

EVENT = Publish(None, "t", b"", acks=0)


def publish_three(rig):
    for _ in range(3):
        rig.handle(EVENT)
    return rig


def restart(rig, run=100):
    rig.commit()
    return Rig(disk=rig.disk, run=run).start()


def resume(rig, seq):
    """Return a subscriber that has read the first run of the node up to `seq`."""
    return subscribe(rig, received={(rig.keys.node_id, 1): seq})


@pytest.mark.parametrize("end", [lambda rig: rig.handle(Leave(1, 1)), lambda rig: rig.wait(30)])
def test_the_count_is_exact_after_a_shutdown_or_a_pause(end):
    """Only a subscriber that has missed events is told, also after a second restart."""
    rig = publish_three(Rig().start())
    end(rig)
    rig = restart(restart(rig), run=200)
    readers = resume(rig, 1), resume(rig, 3), subscribe(rig, replay=True)
    assert list(map(read_seqs, readers)) == [["lost 2"], [], []]


def test_a_crash_while_publishing_is_a_possible_loss():
    """The subscriber has read more events than the node had counted on disk."""
    rig = restart(publish_three(Rig().start()))
    assert read_seqs(resume(rig, 2)) == ["lost 1"]
    position = dict(rig.node.queries.event_heads)
    assert read_seqs(subscribe(restart(rig, run=200), received=position)) == []


@pytest.mark.parametrize(("seq", "is_certain"), [(0, True), (3, False)])
def test_a_peer_tells_a_possible_loss_from_a_certain_one(seq, is_certain):
    """The publisher had counted three events when it crashed, and reports the possible rest under the next run id."""
    ann = Peer("ann")
    rig = linked(ann)
    early = subscribe(rig, received={(ann.node_id, 8): seq})
    given_up = [(ann.node_id, 8, 3), (ann.node_id, 9, 1)]
    rig.receive(ann, ann.envelope(ReplayResponse(given_up, [], 0, [60_000, 60_000])))
    rig.wait(10)
    for reader in early, subscribe(rig, received={(ann.node_id, 8): seq}):
        assert (read_seqs(reader), reader.is_loss_certain) == ([f"lost {4 - seq}"], is_certain)


def test_a_possible_loss_stays_uncertain_after_the_crashed_run_is_forgotten():
    """Only the subscriber's position still names that run."""
    rig = restart(publish_three(Rig().start()))
    publish_three(rig).handle(Leave(1, 1))
    me = rig.keys.node_id
    reader = subscribe(restart(rig, run=200), received={(me, 1): 3, (me, 100): 3})
    assert (read_seqs(reader), reader.is_loss_certain) == (["lost 1"], False)


def test_only_the_first_event_of_a_burst_causes_a_commit():
    """Publishing does not compete with key writes for the disk."""
    rig = Rig().start()
    assert [len(effects_of(rig.handle(EVENT), Stage)) for _ in range(3)] == [1, 0, 0]


def test_the_events_of_the_daemon_itself_are_no_loss():
    """A daemon announces its Redis subscribers, also if no client publishes anything."""
    rig = Rig().start()
    rig.handle(Publish(None, "peernode-redis-subscribers", b"", acks=0))
    assert read_seqs(resume(restart(rig), 0)) == []


def test_the_count_is_stored_once_a_full_disk_has_room():
    """No further event is needed for that."""
    rig = publish_three(Rig().start())
    rig.fail()
    rig.wait(30)
    assert read_seqs(resume(restart(rig), 1)) == ["lost 2"]


@pytest.mark.parametrize(("held", "expected"), [([1, 2, 3], [3]), ([], ["lost 1"])])
def test_a_publisher_gives_up_its_events_only_after_a_replay(held, expected):
    """It crashes and starts offline. A subscriber that begins after the start has lost nothing in either case."""
    ann = Peer("ann")
    rig = linked(ann)
    rig.wait(2)
    rig = restart(publish_three(rig))
    resumed, fresh = resume(rig, 2), subscribe(rig)
    rig.wait(60)
    assert read_seqs(resumed) == []
    rig.join(ann)
    replayed = [(rig.keys.node_id, 1, seq, EventBody("t", b"")) for seq in held]
    rig.receive(ann, ann.envelope(ReplayResponse([], replayed, 0)))
    assert payloads(rig.wait(7), EventHeads)
    assert (read_seqs(resumed), read_seqs(fresh)) == (expected, [])


@pytest.mark.parametrize(("age_ms", "expected"), [(1000, ["lost 3"]), (60_000, [])])
def test_a_peer_reports_given_up_events_to_those_who_missed_them(age_ms, expected):
    """If they predate the peer's start, that is only a subscriber that resumes."""
    ann = Peer("ann")
    rig = linked(ann)
    fresh, resumed = subscribe(rig), subscribe(rig, received={})
    rig.wait(3)
    rig.receive(ann, ann.envelope(ReplayResponse([(ann.node_id, 10, 3)], [], 0, [age_ms])))
    rig.wait(10)
    assert (read_seqs(fresh), read_seqs(resumed)) == (expected, ["lost 3"])


def test_a_stopping_node_does_not_retry_on_a_full_disk():
    """Each failed commit would cause the next one, for as long as the node waits for its peers."""
    rig = publish_three(linked(Peer("ann")))
    rig.handle(Leave(1, 1))
    rig.fail()
    assert not rig.staged
