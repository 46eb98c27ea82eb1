"""What a history promises with a short age, and for states whose arrival it has not recorded."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from peernode.bridges.sql_keep.copies.history import records, segments
from peernode.bridges.sql_keep.copies.history.recorder import HistoryRecorder
from peernode.bridges.sql_keep.shared.transfer import ignore_progress
from peernode.cli.commands import sql_history

from .aged_histories import check_old_state, copy_on_disk, rewrite, wait
from .recorded_copies import DAY_S, apply, insert


@pytest.mark.slow
def test_a_history_of_one_day_keeps_its_pinned_state_until_a_later_one_is_that_old():
    """That state is a day old already when large changes displace the others. It still expires in the end."""
    with copy_on_disk(history_bytes_max=250_000) as copy:
        copy.history.close()
        copy.history = HistoryRecorder(copy.file, DAY_S, copy.log.append, copy)
        for _ in range(30):
            apply(copy, "UPDATE t SET n = n + 1 WHERE rowid = 1")
            wait(copy, 3600)
        rewrite(copy, 5)
        for _ in range(23):
            wait(copy, 3600)
            check_old_state(copy)
        wait(copy, DAY_S * 1.25)
        assert not segments.list_pinned(copy.path)


def test_a_state_without_an_arrival_time_does_not_pass_for_one_that_had_arrived(
    monkeypatch: pytest.MonkeyPatch,
):
    """Version 0.5 has recorded a state that a thief dated back. A restart with this version does not vouch for it."""
    with copy_on_disk() as copy:
        wait(copy, 3600)
        theft_ms = copy.now_ms()
        context = SimpleNamespace(connect=nullcontext)
        monkeypatch.setattr(sql_history, "read_time", lambda *_: theft_ms)

        def recover(name):
            copy.file.close()
            result = sql_history.recover_earlier(
                context, copy.file.path, "", copy.directory / name, ignore_progress, by_arrival=True
            )
            return result["degraded"], any("no arrival time" in it for it in result["warnings"])

        assert recover("honest.db") == (False, False)
        copy.commit(insert(1), 60)
        copy.head = copy.head._replace(at_ms=theft_ms - 1000)
        with pytest.MonkeyPatch.context() as old:
            encode = records.encode

            def encode_as_before(record, segment):
                is_forged = isinstance(record, records.Mark) and record.at_ms == copy.head.at_ms
                return encode(record, segment)[len(records.encode_arrival(0, segment)) * is_forged :]

            old.setattr(segments, "encode", encode_as_before)
            copy.follow()
        assert recover("forged.db") == (True, True)
        copy.restart()
        copy.follow()
        rewrite(copy, 1)
        assert recover("after-upgrade.db") == (True, True)
