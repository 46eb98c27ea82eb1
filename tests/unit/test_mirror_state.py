"""Checks what the readers of a mirror see, for random notifications and connections that break at any point."""

from random import Random

import pytest

from peernode.client import NoDaemon, Notice
from peernode.client.mirror import MirrorState

KEYS = [b"%d" % number for number in range(6)]


def notice_of(entries, more):
    events = [
        {"type": "delete" if value is None else "put", "key": key, "value": value, "version": "1"}
        for key, value in entries
    ]
    return Notice("watch", {"events": events, "token": "token", "more": more})


def check_history(state, seed):
    """Readers see only states that the node has had, a current mirror has the latest, and callbacks add up to it."""
    rng, reported, history = Random(seed), {}, [{}]

    def deliver(*notices):
        for key, value in state.update(watch, list(notices)):
            assert reported.get(key) != value
            reported[key] = value
        assert state.values in history
        assert state.values == {key: value for key, value in reported.items() if value is not None}
        assert state.values == history[-1] or not state.current_until_s

    for _ in range(20):
        history.append({key: rng.choice((b"", b"x")) for key in KEYS if rng.random() < 0.7})
        listing = list(history[-1].items())
        if state.current_until_s and rng.random() < 0.5:
            deliver(Notice("resync", {"token": "token"}))
        else:
            state.on_failure(NoDaemon("the connection broke"))
            watch = state.begin_watch()
            watch.on_subscribed({"token": "token", "more": True})
            deliver()
        deliver(notice_of(listing[:2], more=True))
        if rng.random() < 0.3:
            continue
        deliver(notice_of(listing[2:], more=False))
        assert state.current_until_s
        changes = [(rng.choice(KEYS), rng.choice((None, b"", b"x"))) for _ in range(3)]
        history.append(
            {key: value for key, value in (history[-1] | dict(changes)).items() if value is not None}
        )
        deliver(notice_of(changes, more=False))


def test_readers_see_only_whole_listings():
    """A listing that is incomplete, or breaks off, neither hides keys nor reports them as deleted."""
    for seed in range(50):
        check_history(MirrorState(b"", None), seed)


def test_listing_in_place_is_caught():
    """The check fails for a mutant that lists into the dictionary that readers use."""

    class Mutant(MirrorState):
        def begin_watch(self):
            watch = super().begin_watch()
            self.values = self._listing
            return watch

    with pytest.raises(AssertionError):
        check_history(Mutant(b"", None), 0)
