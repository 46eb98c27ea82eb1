"""Subscribers that resume after a crash, with the clients or the daemon of version 0.6."""

from contextlib import ExitStack

import pytest

from ..e2e.harness.subscribers import publish, publish_other_topics, start_pair, subscribers_on
from . import PROTOCOL_9
from .released import released, released_code

pytestmark = pytest.mark.slow


def test_old_clients_keep_their_position_current(daemons, tmp_path_factory):
    """Other topics are no loss for them either."""
    web, publisher = start_pair(daemons)
    with ExitStack() as stack:
        with released(released_code(PROTOCOL_9, tmp_path_factory)):
            subscribers = stack.enter_context(subscribers_on(web))
        publish(publisher, "handled")
        publish_other_topics(publisher)
        subscribers.kill_daemon()
        publish(publisher, "missed")
        web.start()
        subscribers.await_resumption()
        subscribers.assert_received(("handled", False), ("missed", False))


def test_subscribers_resume_on_an_old_daemon(daemons, tmp_path_factory):
    """They began on today's daemon before its first link, so their position has an entry that is no publisher."""
    web, publisher = start_pair(daemons)
    publisher.kill()
    web.daemon.kill()
    web.daemon.launch(*web.options)
    with subscribers_on(web) as subscribers:
        publisher.start("--seed", web.daemon.await_ready().address)
        daemons.await_links()
        expected = []
        for data in ("handled on today's daemon", "handled on the old one"):
            publish(publisher, data)
            expected.append((data, False))
            subscribers.assert_received(*expected)
            subscribers.kill_daemon()
            with released(released_code(PROTOCOL_9, tmp_path_factory)):
                web.start("--seed", publisher.address)
            subscribers.await_resumption()
        publish(publisher, "later")
        subscribers.assert_received(*expected, ("later", False))
