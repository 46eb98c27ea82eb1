"""A sender is told of every way in which its database can change, and looks rarely while it is told nothing."""

import errno
import os
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
from inotify_simple import Event, INotify, flags

from peernode.bridges import inotify_listener
from peernode.bridges.sql_keep.passive import write_watcher
from peernode.bridges.sql_keep.passive.write_watcher import PAUSE_RANGE_S, WriteWatcher

from ...waiting import DEADLINE_S


@pytest.fixture
def till(tmp_path):
    (path := tmp_path / "shop/till.db").parent.mkdir()
    path.write_bytes(b"old")
    path.with_name("till.db-wal").write_bytes(b"old")
    path.with_name("other").write_bytes(b"other")
    os.link(path, tmp_path / "link")
    return path


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(write_watcher, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


CHANGES = {
    "write": lambda till: till.write_bytes(b"new"),
    "write through a link": lambda till: (till.parents[1] / "link").write_bytes(b"new"),
    "write of the WAL": lambda till: till.with_name("till.db-wal").write_bytes(b"new"),
    "deleted WAL": lambda till: till.with_name("till.db-wal").unlink(),
    "new journal": lambda till: till.with_name("till.db-journal").touch(),
    "replaced": lambda till: till.with_name("other").replace(till),
    "moved directory": lambda till: till.parent.rename(till.parent.with_name("moved")),
    "new permissions": lambda till: till.chmod(0o600),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_wakes_the_sender(till, change):
    """A hard link stands for a bind mount: a write through either causes no event in the directory."""
    woken = threading.Event()
    with closing(WriteWatcher(till, woken.set)) as watcher:
        watcher.renew()
        CHANGES[change](till)
        assert woken.wait(DEADLINE_S)


def test_the_watches_follow_the_names(till):
    """After the directory is replaced, the new file is watched, and the watches of the old files are gone."""
    woken = threading.Event()
    with closing(WriteWatcher(till, woken.set)) as watcher:
        watcher.renew()
        till.parent.rename(till.parent.with_name("moved"))
        till.parent.mkdir()
        till.write_bytes(b"new")
        watcher.renew()
        with open(f"/proc/self/fdinfo/{watcher._listener.inotify.fileno()}") as info:  # noqa: PTH123
            inodes = {int(it.split()[2][4:], 16) for it in info if it.startswith("inotify")}
    assert inodes == {till.stat().st_ino, till.parent.stat().st_ino}


@pytest.mark.parametrize(
    ("event", "wakes"), [(Event(-1, flags.Q_OVERFLOW, 0, ""), 1), (Event(1, flags.CREATE, 0, "till.log"), 0)]
)
def test_an_overflow_counts_and_another_file_does_not(till, event, wakes):
    """The events that an overflow has dropped may have been those of the database."""
    woken = []
    with closing(WriteWatcher(till, lambda: woken.append(1))) as watcher:
        watcher._on_events(SimpleNamespace(read=lambda timeout: [event]))
    assert len(woken) == wakes


def test_the_looks_go_on_after_an_event(till, clock):
    """A commit becomes visible only after its sync, and without a further event."""
    with closing(WriteWatcher(till, int)) as watcher:
        watcher.renew()
        clock.now_s = 100.0
        watcher.note_activity()
        pauses = []
        for _ in range(7):
            pauses.append(watcher.pause_s)
            clock.now_s += pauses[-1]
    assert pauses == pytest.approx([0.05, 0.05, 0.1, 0.2, 0.4, 0.5, 0.5])


@pytest.mark.parametrize("lacking", ["instances", "watches"])
def test_without_inotify_the_sender_polls(till, clock, monkeypatch, lacking):
    """It stops polling when watches become available again."""

    def refuse(*_):
        raise OSError(errno.ENOSPC, "limit")

    with monkeypatch.context() as patch:
        patch.setattr(
            *((inotify_listener, "INotify") if lacking == "instances" else (INotify, "add_watch")), refuse
        )
        watcher = WriteWatcher(till, int)
        watcher.renew()
    with closing(watcher):
        clock.now_s = 100.0
        assert watcher.pause_s == PAUSE_RANGE_S[0]
        watcher.renew()
        assert watcher.pause_s == PAUSE_RANGE_S[lacking == "watches"]
