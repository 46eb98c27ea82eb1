"""Notices of lost events in a cluster with nodes of version 0.5."""

import signal

import pytest

from ..e2e.replication.event_losses import count_lost
from ..waiting import wait_until
from . import PROTOCOL_8
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.fixture
def pair(daemons, tmp_path_factory):
    """Two linked daemons of version 0.5."""
    with released(released_code(PROTOCOL_8, tmp_path_factory)):
        return daemons.start(("a", "b"))


def test_a_rolling_upgrade_is_no_loss(pair):
    """The subscriber's node is upgraded first."""
    a, b = pair
    with a.connect() as node, node.subscribe("news") as events:
        for daemon in pair:
            assert count_lost(a, events) == count_lost(b, events) == 0
            daemon.terminate()
            daemon.start()
        assert count_lost(a, events) == count_lost(b, events) == 0


def test_an_old_first_peer_causes_a_notice(pair):
    """It does not say whether its events were published before or after the subscription began."""
    a, b = pair
    a.terminate()
    with b.connect() as publisher:
        publisher.publish("news", acks=0)
    b.process.send_signal(signal.SIGSTOP)
    with a.start().connect() as node, node.subscribe("news") as events:
        b.process.send_signal(signal.SIGCONT)
        wait_until(lambda: count_lost(a, events), what="the notice")
