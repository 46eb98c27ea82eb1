"""The judgement of whether a user's SQLite database is damaged."""

import signal
from contextlib import closing

import pytest

from peernode.bridges import sqlite_damage
from peernode.bridges.sql_sync.backend import SyncedTable
from peernode.bridges.sql_sync.sqlite import SqliteBackend
from peernode.bridges.sqlite_damage import Verdict, judge_file

from ...damaged_databases import (
    REPORTED,
    SALES,
    UNSUPPORTED,
    lose_an_index_update,
    lose_an_index_write,
    migrate,
    zero_a_sector,
)


@pytest.fixture
def till(tmp_path):
    migrate(path := tmp_path / "till.db", SALES)
    return path


@pytest.mark.parametrize("name", [*REPORTED, *UNSUPPORTED])
def test_a_sound_file_is_never_damaged(till, name):
    """Findings about values leave a file sound, and what SQLite cannot examine leaves it unchecked."""
    migrate(till, (REPORTED | UNSUPPORTED)[name])
    judgement = judge_file(till)
    assert judgement.verdict == (Verdict.SOUND if name in REPORTED else Verdict.UNCHECKED)
    assert judgement.is_finished


@pytest.mark.parametrize("damage", [zero_a_sector, lose_an_index_write, lose_an_index_update])
@pytest.mark.parametrize("name", ["plain", *REPORTED])
def test_damage_is_found_behind_any_number_of_false_findings(till, name, damage):
    """A zeroed sector and a stale page of an index are damage, also after more than SQLite's 100 findings."""
    migrate(till, REPORTED.get(name, ""))
    damage(till)
    assert judge_file(till).verdict == Verdict.DAMAGED


@pytest.mark.parametrize("name", ["own_function", "newer_syntax"])
def test_the_pages_are_checked_even_if_the_indexes_cannot_be(till, name):
    """An application's own function, or the syntax of a newer SQLite, does not hide a zeroed sector."""
    migrate(till, UNSUPPORTED[name])
    zero_a_sector(till)
    assert judge_file(till).verdict == Verdict.DAMAGED


@pytest.mark.parametrize("text", [b"SQLite format 3", b"PRIMARY KEY, item"])
def test_zeros_in_the_header_or_the_schema_are_damage(till, text):
    """They are not taken for the work of a newer SQLite."""
    till.write_bytes(till.read_bytes().replace(text, bytes(len(text))))
    assert judge_file(till).verdict == Verdict.DAMAGED


def test_sql_sync_doubts_a_table_only_if_it_is_damaged(till):
    """False findings do not make `sql sync` hold back the delete of a missing row."""
    table = SyncedTable("sale", "sale", {}, (), {}, {}, {})
    migrate(till, REPORTED["redefined_function"])
    with closing(SqliteBackend(till)) as backend:
        assert backend.is_intact(table)
    lose_an_index_write(till)
    with closing(SqliteBackend(till)) as backend:
        assert not backend.is_intact(table)


def test_a_check_can_be_ended(till, monkeypatch):
    """Cancellation and the time limit give no verdict, and Ctrl-C is not swallowed."""
    monkeypatch.setattr(sqlite_damage, "STEPS_PER_POLL", 500)
    unfinished = Verdict.UNCHECKED, "interrupted", False
    assert judge_file(till, lambda: True) == unfinished
    signals = [signal.SIGINT]
    with pytest.raises(KeyboardInterrupt):
        judge_file(till, lambda: signals and signal.default_int_handler(signals.pop(), None))
    monkeypatch.setattr(sqlite_damage, "CHECK_S_MIN", -1)
    assert judge_file(till) == unfinished
