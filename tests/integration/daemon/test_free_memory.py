"""A daemon returns its free memory once after each burst, and never while it is idle."""

import trio
from trio.testing import MockClock

from peernode.daemon import free_memory


def test_memory_is_released_once_when_growth_has_ended(monkeypatch):
    """The sizes are in MiB, one for each check. A release takes 5 MiB from the later ones."""
    sizes, releases = [50, 50, 50, 50, 60, 70, 70, 70, 70], []

    def index():
        return round(trio.current_time() / free_memory.CHECK_INTERVAL_S) - 1

    async def run():
        with trio.move_on_at((len(sizes) + 0.5) * free_memory.CHECK_INTERVAL_S):
            await free_memory.release_after_growth()

    monkeypatch.setattr(free_memory, "resident_bytes", lambda: sizes[index()] - 5 * len(releases) << 20)
    monkeypatch.setattr(free_memory, "release_free_memory", lambda: releases.append(index()))
    trio.run(run, clock=MockClock(autojump_threshold=0))
    assert releases == [1, 6]
