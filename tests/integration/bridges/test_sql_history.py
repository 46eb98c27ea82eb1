"""A model test of the history of `sql keep`, on real SQLite files, with a virtual clock and simulated power cuts."""

import os
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from peernode.bridges.sql_keep.copies.history import reader, recorder, records, segments
from peernode.bridges.sql_keep.copies.history.recorder import HistoryRecorder

from ...e2e.harness.full_disk import fill_up, small_disk
from ...sim.mutation import Seeded, caught_by, mutants_of, noop, wrap
from .recorded_copies import DAY_S, Copy, apply, insert


def random_change(rng, step):
    return rng.choice(
        [
            f"INSERT INTO t VALUES ({step}, x'{rng.randbytes(rng.choice((5, 300, 3000))).hex()}')",
            f"INSERT INTO t VALUES ({step}, x'{rng.randbytes(400).hex()}')",
            f"UPDATE t SET n = {step} WHERE rowid % 7 = {rng.randrange(7)}",
            f"UPDATE t SET n = {step} WHERE rowid = 1",
            f"DELETE FROM t WHERE rowid % 3 = {rng.randrange(3)}; VACUUM",
            f"UPDATE t SET n = {step}",
            f"CREATE TABLE t{step} (a)",
        ]
    )


def play(seed):
    """Recovery gives a committed state from before the time, and the last one unless a fault excuses that."""
    rng = Random(seed)
    with (
        tempfile.TemporaryDirectory() as directory,
        pytest.MonkeyPatch.context() as patch,
        closing(Copy(Path(directory).resolve(), patch)) as copy,
    ):
        patch.setattr(segments, "SEGMENT_BYTES", 4000)
        patch.setattr(recorder, "RECORD_BYTES", 2048)
        excused = set()
        for step in range(40):
            copy.commit(random_change(rng, step), rng.choice((0.1, 0.1, 1, 10)))
            fault = rng.choice(["none"] * 8 + ["outage", "kill", "power", "writer", "damage"][: 3 + seed % 3])
            if fault == "writer":
                copy.history.detach()
                copy.follow(is_recorded=False)
            elif fault != "outage":
                copy.follow(is_killed=fault == "kill")
            if fault == "power":
                copy.cut_power(rng)
                edition_ms = copy.head.at_ms - recorder.EDITION_S * 1000
                excused |= {at_ms for at_ms, _ in copy.had if at_ms >= edition_ms}
            if fault == "damage":
                segment = max(copy.path.iterdir())
                content = bytearray(segment.read_bytes() or b"\0")
                content[rng.randrange(len(content))] ^= 1
                segment.write_bytes(content)
                excused |= {at_ms for at_ms, _ in copy.had}
            if fault in ("power", "damage", "writer"):  # the bridge finds that its file is current
                copy.restart()
                copy.follow()
        for at_ms, _ in rng.sample(copy.had, 12):
            before_ms = at_ms + rng.choice((0, 1))
            earlier, found = [it for it in copy.had if it[0] < before_ms], copy.recover(before_ms)
            assert found is None or found in earlier, f"uncommitted or late state before {before_ms}"
            due_ms = max((at_ms for at_ms, _ in earlier if at_ms not in excused), default=-1)
            assert (found[0] if found else -1) >= due_ms, f"lost the state of {due_ms}"


@pytest.mark.seeds(200, sample=6, fast=1)
def test_recovered_states_were_committed(seed):
    """Under outages, kills, power cuts, failovers and damage, recovery gives the last state before the time."""
    play(seed)


SEEDS = Seeded(play, range(40))


@caught_by(SEEDS, "lost")
def never_syncs(patch):
    """A power cut can take any replaced page."""
    patch.setattr(HistoryRecorder, "_sync", noop)


@caught_by(SEEDS, "lost")
def forgets_truncated_pages(patch):
    """The pages beyond the end of a file that shrinks are not saved."""
    wrap(
        patch,
        HistoryRecorder,
        "save_replaced",
        lambda save, it, changed, read, _: save(it, changed, read, 1 << 30),
    )


@caught_by(Seeded(play, range(1, 40, 3)), "lost")
def writes_without_an_image(patch):
    """A copy becomes the writer without saving its file."""
    patch.setattr(HistoryRecorder, "detach", noop)


@caught_by(SEEDS, "uncommitted or late")
def includes_the_time(patch):
    """A state that was published at the very time counts as earlier."""
    wrap(patch, reader.HistoryReader, "last_before", lambda find, it, before_ms: find(it, before_ms + 1))


@caught_by(Seeded(play, range(2, 60, 3)), "offered")
def trusts_every_mark(patch):
    """A state counts as recoverable whatever its checksum."""
    wrap(patch, reader.HistoryReader, "_marks", lambda marks, it: ((*mark[:2], True) for mark in marks(it)))


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The model test notices each deliberate bug."""
    mutant.assert_caught()


@pytest.fixture
def copy(tmp_path, monkeypatch):
    with closing(Copy(tmp_path, monkeypatch)) as made:
        yield made


@pytest.mark.long
def test_small_commits_share_a_private_file_and_its_syncs(copy):
    """The size follows the changes, and pages that change repeatedly are synced once in an edition."""
    apply(copy, insert(300))
    syncs = copy.syncs
    for number in range(100):
        apply(copy, f"UPDATE t SET n = {number + 2} WHERE rowid = 1")
    [segment] = copy.path.iterdir()
    assert copy.syncs - syncs <= 4 and segment.stat().st_size < 100 * 1024
    assert [it.stat().st_mode & 0o077 for it in (segment, copy.path)] == [0, 0]


@pytest.mark.long
def test_small_commits_are_saved_as_differences_with_whole_pages_in_between(copy, monkeypatch):
    """A damaged difference costs the states back to the last whole page, and yields no wrong state."""
    monkeypatch.setattr(recorder, "WHOLE_INTERVAL_PAGES", 16)
    apply(copy, insert(40))
    for number in range(40):
        apply(copy, f"UPDATE t SET n = {number + 2} WHERE rowid = 1", 60)
    [segment] = copy.path.iterdir()
    saved = [
        it
        for it in segments.read_segment(copy.path, segment.name)
        if isinstance(it[1], records.ReplacedPages)
    ]
    offsets = [at for at, it in saved if it.bases and len(it.content) < 50]
    assert len(offsets) >= 37
    with segment.open("r+b") as file:
        os.pwrite(file.fileno(), b"\xff" * 4, offsets[-3] + 20)
    (first, _), (status, lost), (last, _) = copy.statuses()
    assert (first, status, last) == ("recoverable", "lost", "recoverable") and lost <= 16
    assert all(copy.recover(at_ms + 1) in copy.had for at_ms, _ in copy.had[::4])


def test_an_update_of_every_row_is_saved_as_differences(copy, monkeypatch):
    """It takes little space, and its states survive a kill before an update, and a power cut after a later one."""
    monkeypatch.setattr(recorder, "RECORD_BYTES", 8192)
    apply(copy, insert(200))
    for number in range(2, 6):
        copy.commit(f"UPDATE t SET n = {number}", 10)
        copy.follow(is_killed=number == 4)
    assert sum(segments.list_segments(copy.path).values()) < 2 * 200 * 200
    apply(copy, "UPDATE t SET n = 9 WHERE rowid = 100")
    copy.cut_power(SimpleNamespace(randint=min))
    assert [copy.recover(at_ms + 1) for at_ms, _ in copy.had[:-1]] == copy.had[:-1]


@pytest.mark.long
@pytest.mark.parametrize("has_wal", [False, True])
def test_a_large_file_keeps_its_history_as_the_writer(copy, monkeypatch, has_wal):
    """The image is saved in steps, while the application replaces every page and asks for a checkpoint."""
    for name, value in (("IMAGE_FILE_BYTES_MAX", 0), ("RECORD_BYTES", 1024), ("IMAGE_STEP_RECORDS", 2)):
        monkeypatch.setattr(recorder, name, value)
    apply(copy, insert(100))
    with closing(sqlite3.connect(copy.file.path, isolation_level=None)) as reading:
        reading.executescript("BEGIN; SELECT * FROM t" * has_wal)
        apply(copy, "UPDATE t SET n = 2 WHERE rowid > 90")
    copy.history.prepare_for_writes()
    copy.file.set_read_only(False)
    assert sum(segments.list_segments(copy.path).values()) < 100 * 100
    with closing(sqlite3.connect(copy.file.path, isolation_level=None)) as application:
        for _ in range(20):
            application.executescript("UPDATE t SET pad = randomblob(200); PRAGMA wal_checkpoint")
            copy.file.refresh()
            copy.history.step()
        assert application.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall() == [(0, 0, 0)]
    assert [copy.recover(at_ms + 1) for at_ms, _ in copy.had] == copy.had


def test_a_state_ages_from_its_replacement(copy):
    """After an idle month and a restart, the state before a mistake is kept for a week, and then expires."""
    apply(copy, insert(3))
    copy.now_s += 30 * DAY_S
    copy.restart()
    copy.history.step()
    apply(copy, "DELETE FROM t")
    for days, expected in ((6.9, copy.had[1]), (0.6, None)):
        copy.now_s += days * DAY_S
        copy.history.step()
        assert copy.recover(copy.head.at_ms) == expected
        copy.file.refresh()
    assert copy.statuses() == [("recoverable", 1)]
    copy.now_s += 8 * DAY_S
    segments.expire_others(copy.path.with_name("other.history"))
    assert not list(copy.path.iterdir())


def test_outages_and_steps_of_the_clock_end_a_period(copy):
    """A quiet hour is no gap, an outage is one, and a step back hides neither the states before it nor after."""
    apply(copy, insert(1), 3600)
    copy.commit(insert(1), 60)
    apply(copy, insert(1), 60)
    copy.head = copy.head._replace(at_ms=1000)
    apply(copy, insert(1))
    assert copy.statuses() == [("recoverable", 2), ("missed", 0), ("recoverable", 1), ("recoverable", 1)]
    assert [copy.recover(at_ms + 1) for at_ms, _ in copy.had] == copy.had


def test_a_change_that_exceeds_the_size_limit_is_skipped(copy, monkeypatch):
    """The history stays within its size, says what is lost, and goes on."""
    monkeypatch.setattr(segments, "FILE_HISTORY_BYTES_MAX", 20_000)
    for sql in (insert(200), "UPDATE t SET n = 2", "UPDATE t SET n = 3 WHERE rowid = 1"):
        copy.now_s += recorder.PRUNE_INTERVAL_S
        copy.history.step()
        apply(copy, sql)
    assert "does not fit" in copy.log[0] and sum(segments.list_segments(copy.path).values()) < 20_000
    assert copy.statuses() == [("recoverable", 1), ("lost", 1), ("recoverable", 2)]


@pytest.mark.slow
def test_damage_spares_later_states_and_those_before_an_image(copy):
    """A flipped bit costs one record, and the states before the last image need neither it nor the file."""
    apply(copy, insert(8))
    for number in range(120):
        apply(copy, f"UPDATE t SET n = {number + 2} WHERE rowid = 1")
    apply(copy, "UPDATE t SET n = 2 WHERE rowid = 8")
    [segment] = copy.path.iterdir()
    saved = segments.read_segment(copy.path, segment.name)
    offset = max(at for at, it in saved if isinstance(it, records.ReplacedPages))
    apply(copy, "UPDATE t SET n = 0 WHERE rowid = 1")
    with segment.open("r+b") as file:
        os.pwrite(file.fileno(), b"\xff" * 4, offset + 4)
    assert [status for status, _ in copy.statuses()] == ["recoverable", "lost", "recoverable"]
    copy.file.path.unlink()
    assert copy.recover(copy.had[50][0] + 1) == copy.had[50]


def test_an_unusable_directory_is_reported_and_stops_nothing(copy):
    """The copy goes on, and the problem ends with its cause."""
    shutil.rmtree(copy.path)
    copy.path.touch()
    copy.restart()
    apply(copy, insert(1))
    assert "--keep-history 0" in copy.history.problem and len(copy.log) == 1
    copy.path.unlink()
    apply(copy, insert(1))
    assert not copy.history.problem and copy.recover(copy.head.at_ms + 1) == copy.had[-1]


@pytest.mark.slow
def test_history_gives_way_on_a_full_disk(tmp_path, monkeypatch):
    """A copy that finds its disk full takes space from the history, and then goes on."""
    with small_disk(disk := tmp_path / "disk", 8), closing(Copy(disk, monkeypatch)) as copy:
        apply(copy, insert(10, 10_000))
        for _ in range(15):
            apply(copy, "UPDATE t SET pad = randomblob(10000)")
        copy.commit("UPDATE t SET pad = randomblob(10000)")
        fill_up(disk / "ballast")
        failures = 0
        while copy.file.checksums.total != copy.head.total:
            try:
                with copy.history.giving_way():
                    copy.follow()
            except OSError:
                failures += 1
                assert failures < 5
        assert failures and not copy.history.problem
