"""Versions before 0.3 do not know the journal, so they must not open a data directory that has commits in it."""

from __future__ import annotations

import pytest

from ..e2e.harness.daemons import Daemons
from ..e2e.harness.journal import KEEPS_JOURNAL, journal_bytes
from ..e2e.harness.patched_daemon import patched
from . import BEFORE_0_3
from .released import released, released_code


@pytest.mark.slow
def test_each_release_before_0_3_refuses_a_pending_journal(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Each of them exits with an error, and the current version then still has all data, and reports no loss."""
    a = daemons("a").start(prefix=patched(KEEPS_JOURNAL))
    with a.connect() as node:
        node.put("k", "only in the journal")
    a.kill()
    journal = journal_bytes(a)
    assert b"only in the journal" in journal
    for commit in BEFORE_0_3:
        a.log.write_text("")
        with released(released_code(commit, tmp_path_factory)):
            a.launch()
            assert a.wait() == 1
        assert "in schema 6" in a.log.read_text()
        assert journal_bytes(a) == journal
    with a.start().connect() as node:
        assert node.get("k").value == b"only in the journal"
    assert "store.loss" not in a.log.read_text()
