"""What the subscribers of every kind receive after a crash of their daemon."""

import shutil
import signal

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import cut
from ..harness.leaves import await_grants, invite_leaf, start_leaf
from ..harness.patched_daemon import patched
from ..harness.subscribers import TOPIC, publish, publish_other_topics, start_pair, subscribers_on
from ..http.http_client import HttpClient

COUNTS_AT_ONCE = (
    "from peernode.protocol.features.events import published_runs\npublished_runs.STORE_INTERVAL_S = 0.01"
)
"""Code that makes a daemon store the exact number of its events without the usual pause."""
NEVER_PAUSES = (
    "from peernode.protocol.features.events import published_runs\npublished_runs.STORE_INTERVAL_S = 3600"
)
"""Code that keeps the stored number of a daemon's events inexact, however slowly the test runs."""
AWAITS_NO_REPLAY = (
    "from peernode.protocol.features.events.reorder import ReorderBuffer\nReorderBuffer.replayed_by_s = 0.0"
)
"""Code that makes a daemon behave as if the seconds in which its peers replay earlier events were over."""
NOTHING_READ = "kA=="
"""The id of an HTTP event that lists no publisher."""


@pytest.mark.parametrize("has_linked", [False, True])
def test_subscribers_from_before_the_first_link_get_no_earlier_events(daemons, has_linked):
    """The daemon is killed before or after its first peer has replayed them. Later events are not withheld."""
    web, publisher = start_pair(daemons)
    web.daemon.terminate()
    publish(publisher, "evicted")
    publish_other_topics(publisher)
    publish(publisher, "earlier")
    publisher.process.send_signal(signal.SIGSTOP)
    web.daemon.launch(*web.options)
    with subscribers_on(web) as subscribers:
        if has_linked:
            publisher.process.send_signal(signal.SIGCONT)
            with web.daemon.connect() as node, node.subscribe(TOPIC, replay=True) as replay:
                assert replay.hear(DEADLINE_S).data == b"earlier"
        subscribers.kill_daemon()
        publisher.process.send_signal(signal.SIGCONT)
        publish(publisher, "missed")
        web.start()
        subscribers.await_resumption()
        subscribers.assert_received(("missed", False))


def test_earlier_events_of_an_absent_publisher_are_no_loss(daemons):
    """All nodes have restarted, so only the publisher knows of its events. It returns after a further restart."""
    web, publisher = start_pair(daemons)
    third = daemons("c").start("--seed", publisher.address)
    daemons.await_links()
    publish(publisher, "earlier")
    for daemon in (publisher, third, web.daemon):
        daemon.terminate()
    third.start(listen=third.address)
    web.daemon.start(*web.options, listen=web.daemon.address, prefix=patched(AWAITS_NO_REPLAY))
    web.daemon.await_serving()
    with subscribers_on(web) as subscribers:
        subscribers.kill_daemon()
        web.start()
        subscribers.await_resumption()
        publisher.start(listen=publisher.address)
        with web.stream("/v1/events", last_event_id=NOTHING_READ) as everything:
            assert everything.next() == ("lagged", {"lost": 1})
        publish(publisher, "later")
        subscribers.assert_received(("later", False))


def test_subscribers_resume_on_a_node_that_has_lost_its_directory(daemons):
    """They resume before the new node knows any member's name, and get no duplicate and no notice of a loss."""
    web, publisher = start_pair(daemons)
    publish_other_topics(publisher)
    with subscribers_on(web) as subscribers:
        publish(web.daemon, "own")
        subscribers.assert_received(("own", False))
        publish(publisher, "handled")
        subscribers.assert_received(("own", False), ("handled", False))
        subscribers.kill_daemon()
        for path in web.daemon.directory.iterdir():  # clients give up if the socket's directory is gone
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        publish(publisher, "missed")
        cut(web.daemon, publisher)  # it can still enroll, but gets no link
        web.daemon.launch(*web.options, "--seed", publisher.address)
        subscribers.await_resumption()
        assert web.daemon.state_of("b") is None
        cut(web.daemon)
        subscribers.assert_received(("own", False), ("handled", False), ("missed", False))
        publish(publisher, "later")
        subscribers.assert_received(("own", False), ("handled", False), ("missed", False), ("later", False))
        assert [kind for kind, process in subscribers.processes.items() if "lost:" in process.notices] == []


def test_other_topics_are_a_loss_only_if_they_have_displaced_unread_events(daemons):
    """More than the nodes keep is published just before one crash, and then during the outage after another."""
    web, publisher = start_pair(daemons)
    with subscribers_on(web) as subscribers:
        publish_other_topics(publisher)
        subscribers.kill_daemon()
        publish(publisher, "missed")
        web.start()
        subscribers.await_resumption()
        subscribers.assert_received(("missed", False))
        subscribers.kill_daemon()
        publish(publisher, "evicted")
        publish_other_topics(publisher)
        publish(publisher, "kept")
        web.start()
        subscribers.await_resumption()
        subscribers.assert_received(("missed", False), ("kept", True))


def test_other_topics_are_no_loss_after_the_crash_of_a_leaf(daemons):
    """No other node has a leaf's events, so the position must cover even a single small one."""
    ticket = invite_leaf(daemons("hub").start(), "shop", "write default shop/")
    web = HttpClient(daemons("shop"))
    leaf = start_leaf(web.daemon, "--ticket", ticket, *web.options, prefix=patched(COUNTS_AT_ONCE))
    await_grants(leaf, 1)
    with subscribers_on(web) as subscribers, leaf.connect() as node, node.subscribe(TOPIC) as events:
        position = events.places
        node.publish("metrics")
        wait_until(lambda: events.hear(0) or events.places != position, what="the position")
        node.put("shop/commit", "all that is staged")
        subscribers.kill_daemon()
        start_leaf(leaf, *web.options)
        subscribers.await_resumption()
        publish(leaf, "later")
        subscribers.assert_received(("later", False))


def test_a_crash_soon_after_an_event_is_only_a_possible_loss(daemons):
    """A single node cannot know whether more events followed. Those that it has counted are a certain loss.

    Their topics are unknown, so that loss is certain only for a subscriber of all topics.
    """
    web = HttpClient(daemons("a")).start(prefix=patched(NEVER_PAUSES))
    with web.stream("/v1/events") as absent:
        position = absent.last_id
    with subscribers_on(web) as subscribers:
        publish(web.daemon, "handled")
        subscribers.assert_received(("handled", False))
        web.ask("PUT", "/v1/kv/commit", b"all that is staged")
        subscribers.kill_daemon()
        web.start()
        subscribers.await_resumption()
        with web.stream("/v1/events", last_event_id=position) as absent:
            assert absent.next() == ("lagged", {"lost": 2})
        with web.stream("/v1/events?pattern=other", last_event_id=position) as absent:
            assert absent.next() == ("lagged", {"lost": 2, "uncertain": True})
        publish(web.daemon, "later")
        subscribers.assert_received(("handled", False), ("later", True))
        command = subscribers.processes["command"]
        assert "events may have been lost" in command.notices
        assert "events were lost" not in command.notices
        assert subscribers.streamed_losses == [{"lost": 1, "uncertain": True}]
