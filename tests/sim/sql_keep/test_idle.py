"""The main loop of a sender under a fake clock: what it costs while nothing happens, and what it still notices."""

import os
import time
from collections import Counter, deque
from contextlib import closing, contextmanager, nullcontext
from types import SimpleNamespace

from pytest import MonkeyPatch

from peernode.bridges.sql_keep.passive.probes import Stamp
from peernode.bridges.sql_keep.passive.reader import PassiveFile
from peernode.bridges.sql_keep.passive.write_watcher import WriteWatcher
from peernode.bridges.sql_keep.sender import sending_loop
from peernode.bridges.sql_keep.sender.sender import Sender
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from .nodes import KEYSPACE
from .simulation import simulated
from .tills import SALE

REAL_STAMP = Stamp.of
"""The stamp of the simulation reads the whole file."""


class Loop:
    """A `SendingLoop` whose inotify reports nothing. `counts` has its looks, steps, audits and the bytes it reads."""

    def __init__(self, simulation, patch):
        self.simulation, self.shop, self.counts, self.changes = (
            simulation,
            simulation.shop,
            Counter(),
            deque(),
        )
        self.now_s = time.monotonic()
        patch.setattr(time, "monotonic", lambda: self.now_s)
        patch.setattr(time, "sleep", self._sleep)
        patch.setattr(WriteWatcher, "_on_events", lambda _, inotify: inotify.read(timeout=0))
        patch.setattr("peernode.bridges.inotify_listener.time", SimpleNamespace(sleep=float))
        patch.setattr(sending_loop, "Reporter", lambda *_, **__: SimpleNamespace(publish=int, close=int))
        patch.setattr(sending_loop.SentReporter, "note_sent", lambda *_: None)
        patch.setattr(sending_loop.SendingLoop, "_prepare_keyspace", lambda _: None)
        patch.setattr(sending_loop.SendingLoop, "_report_progress", lambda *_: None)
        for owner, name in ((PassiveFile, "refresh"), (Sender, "step"), (SentStore, "audit"), (os, "pread")):
            patch.setattr(owner, name, self._counting(name, getattr(owner, name)))
        watch = SimpleNamespace(hear=lambda _: self.changes.popleft() if self.changes else None, close=int)
        self.shop.node.watch = lambda **_: watch
        self.state = SimpleNamespace(connections=1, is_asked=False, answering=lambda _: nullcontext())
        self.bridge = SimpleNamespace(**vars(self.shop._bridge()) | {"wait": self._wait})
        vars(self.bridge).update(state=self.state, wake=int, warn=lambda *_: None, is_report_deferred=False)
        self.bridge.tolerating = lambda *_: nullcontext()
        self.bridge.link_problem = str

    def play(self, script):
        """Run the loop beside the generator `script`, which yields the seconds that it waits."""
        self._script, self._until_s = script, self.now_s
        self.shop.files.create_directory()
        with closing(PassiveFile(self.shop.path)) as self.file:
            sending_loop.SendingLoop(self.bridge, self.file, None, False).run()

    @property
    def is_sent(self):
        """Whether the keyspace has the version that the file has on the disk."""
        with closing(PassiveFile(self.shop.path)) as file:
            file.refresh()
            return SentStore(self.shop.node, KEYSPACE).head().total == file.checksums.total

    def _counting(self, name, function):
        def counted(*arguments):
            result = function(*arguments)
            self.counts[name] += len(result) if name == "pread" else 1
            return result

        return counted

    def _sleep(self, seconds):
        self.now_s += seconds

    def _wait(self, seconds):
        self.now_s += seconds + 1e-6
        if self.now_s >= self._until_s:
            self.simulation.sync()
            seconds = next(self._script, None)
            self.bridge.is_stopped, self._until_s = seconds is None, self.now_s + (seconds or 0)


@contextmanager
def looping(size=40):
    with simulated(0) as simulation, MonkeyPatch.context() as patch:
        simulation.shop.write(size=size)
        yield Loop(simulation, patch)


def settle():
    yield from [1] * 10


def test_an_idle_sender_costs_little():
    """In a minute, it looks twice a second, reads its keyspace twice, and reads less than 100 kB a second."""

    def script():
        yield from settle()
        loop.counts.clear()
        yield 60
        counts.update(loop.counts)

    counts = Counter()
    with looping(size=600_000) as loop, MonkeyPatch.context() as patch:
        patch.setattr(Stamp, "of", REAL_STAMP)
        loop.play(script())
    assert (counts["refresh"], counts["step"], counts["audit"]) == (120, 2, 2)
    assert 600_000 < counts["pread"] < 60 * 100_000


def test_a_sale_is_sent_although_inotify_is_blind():
    """The next look finds it, which is at most half a second away."""

    def script():
        yield from settle()
        loop.shop.write(SALE, 5)
        yield 0.5
        yield 0.01
        assert loop.is_sent

    with looping() as loop:
        loop.play(script())


def test_a_lost_record_is_repaired_with_or_without_a_notification():
    """A change of a key and a restart of the daemon cause a step at once, and anything else within 30 s."""

    def script():
        yield from settle()
        for cause, wait_s in (("change", 1), ("restart", 1), ("", 31)):
            loop.shop.write(SALE, 5)
            yield from settle()
            edition = SentStore(loop.shop.node, KEYSPACE).editions()[0]
            loop.shop.node.put(edition.key(edition.records - 1), None, KEYSPACE)
            assert not loop.is_sent
            loop.changes += [cause] * (cause == "change")
            loop.state.connections += cause == "restart"
            yield wait_s
            assert loop.is_sent, cause

    with looping() as loop:
        loop.play(script())


def test_a_sender_that_is_cut_off_rests_and_then_catches_up():
    """It looks for its cluster every two seconds."""

    def script():
        yield from settle()
        loop.shop.node.is_online = False
        loop.shop.write(SALE, 5)
        yield 5
        loop.counts.clear()
        yield 20
        assert loop.counts["step"] == 10
        loop.shop.node.is_online = True
        yield 3
        assert loop.is_sent

    with looping() as loop:
        loop.play(script())
