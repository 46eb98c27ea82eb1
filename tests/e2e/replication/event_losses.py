"""Counts the events that a subscriber has lost."""

from ...waiting import DEADLINE_S


def count_lost(daemon, events):
    """Publish an event, and return the number of lost events that a subscription reports with it."""
    with daemon.connect() as node:
        node.publish("news")
    return events.hear(DEADLINE_S).lost
