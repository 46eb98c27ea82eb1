"""Real daemons whose latest commits are only in the journal, under kills, full disks and corruption."""

from pathlib import Path

import pytest

from ...soak.bit_flips import CONTENTS
from ...soak.killed_writes import run_kills
from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.full_disk import NO_RESERVE, small_disk
from ..harness.journal import KEEPS_JOURNAL, NEVER_APPLIES, journal_bytes, journal_files
from ..harness.patched_daemon import patched
from .corrupt_nodes import filled_node, hide_keys
from .store_files import contents, try_put


def test_digests_equal_a_recount_after_kills(daemons: Daemons) -> None:
    """Run a small case of `python -m tests.soak.killed_writes`."""
    run_kills(daemons, writes=2000, kills=2, seed=1)


def test_corrupt_database_is_rebuilt_with_its_journal(daemons: Daemons) -> None:
    """Journaled writes and deletes survive a rebuild, also those of the keys that a corrupt index hides."""
    a = filled_node(daemons)
    changed = {b"key/%d" % number: b"journaled" for number in range(1200, 1800)}
    with a.start(prefix=patched(NEVER_APPLIES)).connect() as node:
        node.put_many(changed)
        node.delete("key/0007")
        digest = node.status()["digest"]
    a.kill()
    assert all(file.stat().st_size for file in journal_files(a))
    hide_keys(a)
    with a.start().connect() as node:
        assert contents(node) == {key: it for key, it in (CONTENTS | changed).items() if key != b"key/0007"}
        wait_until(lambda: node.status()["markers"] is not None, what="the scrub")
        assert node.status()["digest"] == digest
    assert ("has been rebuilt" in a.log.read_text(), "store.loss" in a.log.read_text()) == (True, False)


def test_journal_outlasts_restarts_on_a_full_disk(daemons: Daemons) -> None:
    """Without a reserve, writes that SQLite has no space for stay readable across restarts, and are applied later."""
    a, values = daemons("a"), {b"%d" % number: b"%d" % number * 40_000 for number in range(10)}
    with small_disk(a.directory, 64):
        try:
            with a.start(prefix=patched(KEEPS_JOURNAL + NO_RESERVE)).connect() as node:
                node.put_many(values)
            fill_disk(ballast := a.directory / "ballast")
            assert (a.terminate(), "store.journal_kept" in a.log.read_text()) == (0, True)
            for _ in range(2):
                a.kill()
                assert values[b"9"] in journal_bytes(a)
                a.log.write_text("")
                a.launch()
                wait_until(lambda: "store.full" in a.log.read_text())
                with a.connect() as node:
                    assert contents(node) == values
                    assert not try_put(node, "0", "refused")
            ballast.unlink()
            with a.await_ready().connect() as node:
                wait_until(lambda: try_put(node, "1", "new"))
                assert contents(node) == values | {b"1": b"new"}
            assert (a.terminate(), journal_bytes(a)) == (0, b"")
            with a.start().connect() as node:
                assert contents(node) == values | {b"1": b"new"}
            assert "store.loss" not in a.log.read_text()
        finally:
            a.kill()


def fill_disk(ballast: Path) -> None:
    with pytest.raises(OSError, match="No space left"), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))


def test_expired_value_leaves_the_journal_of_an_idle_daemon(daemons: Daemons) -> None:
    """The journal is emptied without a further request, and with the default settings."""
    a = daemons("a").start()
    with a.connect() as node:
        node.put("k", "short-lived", ttl=0.1)
    wait_until(lambda: b"short-lived" not in journal_bytes(a))
