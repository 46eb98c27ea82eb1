"""The history of `sql keep` outlasts large changes, notices a false clock, and yields its space in time."""

import os
from random import Random

import pytest

from peernode.bridges import history_space
from peernode.bridges.sql_keep.copies.history import pinning, records, segments
from peernode.bridges.sql_keep.copies.history.reader import State
from peernode.cli.commands import sql_history
from peernode.system.disk_usage import DiskUsage, chunk_reserve_bytes

from ...sim.mutation import Seeded, caught_by, mutants_of, noop, wrap
from .aged_histories import check_old_state, copy_on_disk, rewrite, wait
from .recorded_copies import DAY_S, apply, insert


def play_floods(seed):
    """Large changes, some beyond the size of the history, come in bursts over several days, with restarts."""
    rng = Random(seed)
    with copy_on_disk(history_bytes_max=rng.choice((60_000, 250_000))) as copy:
        wait(copy)
        for _ in range(8):
            apply(copy, "UPDATE t SET n = n + 1 WHERE rowid = 1")
            wait(copy, rng.choice((60, DAY_S / 3, DAY_S)))
            rewrite(copy, rng.choice((0, 1, 4)))
            if rng.random() < 0.3:
                copy.restart()
            check_old_state(copy)


@pytest.mark.seeds(40, sample=4, fast=1)
def test_a_state_of_a_day_ago_outlasts_large_changes(seed):
    """No series of changes displaces every state that is a day old."""
    play_floods(seed)


def test_a_thief_with_a_false_clock_is_noticed():
    """A state that is dated back, far back or ahead causes a warning, and the arrival times find the true one."""
    with copy_on_disk() as copy:
        wait(copy, 3600)
        honest_ms, theft_ms = copy.had[-1][0], copy.now_ms()

        def recover(before_ms):
            copy.restart()
            copy.follow()
            with copy.reading() as history:
                chosen, arrived = history.last_before(before_ms)[0], history.last_arrived(before_ms)[0]
            return arrived.mark.at_ms, sql_history.clock_warning(chosen, arrived, before_ms)

        assert recover(theft_ms) == (honest_ms, "")
        for forged_ms in (theft_ms - 1000, honest_ms, 1, theft_ms + DAY_S * 1000):
            copy.commit(insert(1), 60)
            copy.head = copy.head._replace(at_ms=forged_ms)
            copy.follow()
            at_ms, warning = recover(theft_ms)
            assert at_ms == honest_ms and "arrived only at" in warning, f"forged: {forged_ms} is believed"
            assert forged_ms > 1 or "clock was wrong" in recover(copy.now_ms() + 1)[1]
        assert "clock was wrong" in recover(copy.now_ms() + 1)[1]


@pytest.mark.parametrize(
    ("delay_ms", "total", "is_doubted"), [(370, 2, False), (2000, 2, True), (60_000, 1, False)]
)
def test_a_late_arrival_is_doubted_only_if_it_matters(delay_ms, total, is_doubted):
    """Ordinary transit is not, and neither is a state with the content of the one that had arrived."""

    def state(at_ms, arrived_ms, total):
        return State(
            records.Mark(at_ms, 1, 0, total, 1, 512, 0, arrived_ms, True), ("", at_ms), True, None, False
        )

    warning = sql_history.clock_warning(state(5000, 5000 + delay_ms, total), state(10, 20, 1), 5001)
    assert bool(warning) == is_doubted


def test_the_history_yields_before_chunks_stop_and_reports_its_last_state():
    """The log goes first and the pinned state last. Its loss is reported for a day, also after a restart."""
    with copy_on_disk(total := 8 << 20) as copy:
        reserve = chunk_reserve_bytes(DiskUsage(total, 0))
        wait(copy, 2 * DAY_S)
        rewrite(copy, 8)
        copy.other_bytes += copy.free_bytes() - reserve
        wait(copy)
        assert copy.free_bytes() > reserve + 100_000, "stopped: the daemon stores no chunk"
        check_old_state(copy)
        copy.other_bytes = total - reserve
        wait(copy)
        copy.restart()
        wait(copy)
        assert "cannot go back a day" in copy.history.loss, "unreported: the last old state is gone"
        copy.other_bytes = 0
        wait(copy, DAY_S)
        assert not copy.history.loss


def test_the_history_frees_what_an_update_needs_unless_that_is_futile():
    """A version that cannot fit anyway costs no state."""
    with copy_on_disk(8 << 20) as copy:
        rewrite(copy, 8)
        for missing, is_freed in ((2_000_000, False), (500_000, True)):
            free = copy.free_bytes()
            for _ in range(3):
                with pytest.raises(OSError, match="no room"), copy.history.giving_way():
                    raise history_space.SpaceNeeded("no room", free + missing)
            assert copy.free_bytes() >= free + missing if is_freed else copy.free_bytes() == free


def test_a_pinned_state_is_followed_by_a_lost_period_and_expires():
    """It needs neither the log nor the file, and another bridge drops it by age but not for the size limit."""
    with copy_on_disk(history_bytes_max=250_000) as copy:
        wait(copy, 2 * DAY_S)
        rewrite(copy, 5)
        assert [status for status, _ in copy.statuses()][:3] == ["recoverable", "lost", "recoverable"]
        copy.file.path.unlink()
        for days, expected in ((6.9, copy.had[1]), (0.6, None)):
            copy.now_s += days * DAY_S
            segments.expire_others(copy.path.with_name("other.history"))
            assert copy.recover(DAY_S * 1000) == expected


def test_a_state_that_was_being_pinned_during_a_crash_is_removed():
    """Its pages would otherwise stay beyond the age of the history."""
    with copy_on_disk() as copy:
        (temporary := copy.path / pinning.TEMPORARY_NAME).mkdir()
        (temporary / "pages").touch()
        copy.restart()
        wait(copy)
        assert not temporary.exists()


@caught_by(Seeded(play_floods, range(5)), "evicted")
def pins_nothing(patch):
    """The log drops its oldest segments without a replacement."""
    patch.setattr(pinning.StatePinner, "before_eviction", noop)


@caught_by(Seeded(play_floods, range(10)), "evicted")
def replaces_the_pinned_state_too_early(patch):
    """A pinned state counts as a day old at once, so its successor displaces it."""
    patch.setattr(pinning, "PINNED_S", 0)


@caught_by(test_a_thief_with_a_false_clock_is_noticed, "forged")
def believes_the_sender(patch):
    """No arrival time is stored."""
    wrap(
        patch,
        records,
        "framed",
        lambda frame, magic, *it: frame(magic, *it) * (magic == records.MAGIC) or os.urandom(20),
    )


@caught_by(test_the_history_yields_before_chunks_stop_and_reports_its_last_state, "stopped")
def ignores_the_reserve_of_chunks(patch):
    """The history keeps its size while the daemon refuses chunks."""
    patch.setattr(history_space, "chunk_reserve_bytes", lambda _: 0)


@caught_by(test_the_history_yields_before_chunks_stop_and_reports_its_last_state, "unreported")
def drops_the_pinned_state_silently(patch):
    """The loss of the last old state is not recorded."""
    patch.setattr(pinning.StatePinner, "_record_loss", noop)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The model test notices each deliberate bug."""
    mutant.assert_caught()
