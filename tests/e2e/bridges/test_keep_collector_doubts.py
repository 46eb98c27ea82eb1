"""What `sql status` says about collected copies while a member is away, and after a log was repaired."""

from peernode.bridges.sql_keep.shared import sent_store

from ..harness.patched_daemon import patched
from ..leaves.fleets import fleet  # noqa: F401 (a fixture)
from .collected_tills import chain  # noqa: F401 (a fixture)
from .failover_pairs import TABLE, wait_for_values
from .keep import write

LONG_REST = patched(f"import {sent_store.__name__} as store\nstore.AUDITED_RECORDS_PER_S = 0.001")
"""Makes a copy treat a log of a few records like one that takes long to read."""


def test_status_names_a_member_that_may_have_later_changes(fleet, tmp_path):  # noqa: F811
    """Sites may have uploaded to another hub, so `current` alone would mislead while that hub is away."""
    other = fleet.daemons("other").start("--seed", fleet.hub.address)
    write(till := tmp_path / "till.db", TABLE)
    (copies := tmp_path / "copies").mkdir()
    fleet.start("hub", "sql", "keep", till, "-k", "till/one", "--send-only")
    fleet.start("hub", "sql", "keep", copies, "-k", "till/*", "--receive-only")

    def notices():
        return fleet.command("hub", "sql", "status").stderr

    fleet.wait_for(lambda: "1 of 1" in (text := notices()) and "other" not in text)
    other.kill()
    fleet.wait_for(lambda: "only on absent members: other" in notices())


def test_a_repaired_log_is_no_longer_reported(chain, bridges):  # noqa: F811
    """The pause between two searches of a long log with a gap ends when a new version arrives."""
    sender = chain.send("one")
    collector = chain.collect(prefix=LONG_REST)
    wait_for_values(chain.copy("one"), "first")
    chain.sell("one", "second")
    wait_for_values(chain.copy("one"), "first", "second")
    assert sender.stop() == 0
    chain.forge("one", skipping=1)
    collector.wait_for_output("may be outdated")
    chain.sell("one", "third")
    chain.start(chain.till("one"), "one", "--send-only")
    wait_for_values(chain.copy("one"), "first", "second", "third")
    chain.await_current(one=True)
    assert chain.statuses()["one"]["problems"] == []
