"""A member tells a quiet site from a broken one by the reports of its sender."""

import json
import signal
import time
from types import SimpleNamespace

import pytest

from peernode.bridges.sql_keep.later_versions import CopyPositions
from peernode.bridges.sql_keep.shared import sender_reports
from peernode.bridges.sql_keep.shared.sent_store import SentStore
from peernode.features.leaves import sender_reports as daemon_side

from ..bridges.running import BridgeProcess
from ..harness.patched_daemon import patched
from ..harness.wrong_clock import Clock
from .fleets import database, fleet, query  # noqa: F401 (a fixture)

EAGER_LEAF = patched(f"""
import {daemon_side.__name__} as reports
reports.PING_LEAD_S = 1000
note_own = reports.SenderReports.note_own
def note_twice(self, params):
    note_own(self, reports.BridgeSent("till/b", params.version))
    note_own(self, params)
reports.SenderReports.note_own = note_twice
""")
"""Makes a leaf pass on each report at once, and repeat it for a keyspace that it may not write."""
EAGER_SENDER = patched(f"import {sender_reports.__name__} as reports\nreports.REPORT_INTERVAL_S = 0.1")


class Shop:
    """A leaf that sends a till, and a collector on the hub that also awaits the till of an absent shop."""

    def __init__(self, fleet, prefix=EAGER_LEAF):  # noqa: F811
        self.fleet, root = fleet, fleet.directory
        self.leaf = fleet.leaf("shop", "write till/a", prefix=prefix, **{"till/a": "lww", "till/b": "lww"})
        self.till = database(root / "till.db", "CREATE TABLE sale (n); INSERT INTO sale VALUES (1)")
        words = ["sql", "keep", str(self.till), "-k", "till/a", "--send-only"]
        home = "env", f"PEERNODE_HOME={fleet.daemons.home}"
        self.sender = BridgeProcess(root / "sender.log", "shop", words, prefix=(*home, *EAGER_SENDER))
        fleet.bridges.append(self.sender)
        (root / "tills").mkdir()
        fleet.start("hub", "sql", "keep", root / "tills", "-k", "till/*", "--receive-only")

    def statuses(self, node="hub"):
        listed = json.loads(self.fleet.command(node, "sql", "status", "--json").stdout)["keep"]
        return {it["file"].rpartition("/")[2]: it for it in listed}

    def await_report(self, *files, node="hub"):
        """Wait until these copies equal a report from after this call."""
        began_s = time.monotonic()

        def is_confirmed():
            waited_ms, found = 1000 * (time.monotonic() - began_s), self.statuses(node)
            copies = [found.get(it, {}) for it in files]
            return all(it.get("report_equal") and it["report_age_ms"] + 1000 < waited_ms for it in copies)

        self.fleet.wait_for(is_confirmed)

    def await_age(self, age_ms):
        self.fleet.wait_for(lambda: self.statuses()["a.db"]["report_age_ms"] > age_ms)


def test_a_quiet_shop_is_told_from_a_hung_one(fleet):  # noqa: F811
    """Reports stay fresh without writes, age while the sender hangs, and count only from a leaf that may write."""
    shop = Shop(fleet)
    fleet.start("hub", "sql", "keep", fleet.directory / "single.db", "-k", "till/a", "--receive-only")
    shop.await_report("a.db", "single.db")
    query(shop.till, "INSERT INTO sale VALUES (2)")
    shop.await_report("a.db", "single.db")
    assert query(fleet.directory / "tills/a.db", "SELECT n FROM sale") == [(1,), (2,)]
    found = shop.statuses()
    assert [found["a.db"][it] for it in ("sender", "has_sender", "equal", "checked")] == [
        "shop",
        True,
        False,
        False,
    ]
    assert (found["b.db"]["has_sender"], found["b.db"]["report_equal"]) == (False, None)
    lines = {it.split()[0]: it for it in fleet.command("hub", "sql", "status").stdout.splitlines()}
    assert " yes " in lines["a.db"] and "equal, " in lines["a.db"] and "no sender" in lines["b.db"]
    shop.sender.process.send_signal(signal.SIGSTOP)
    shop.await_age(3000)


@pytest.mark.long
def test_a_report_ages_while_the_file_cannot_be_read_or_the_leaf_is_silent(fleet):  # noqa: F811
    """A sender that runs but cannot look vouches for nothing. Another member shows the same report."""
    shop = Shop(fleet)
    shop.await_report("a.db")
    fleet.daemons("other").start("--seed", fleet.hub.address)
    shop.await_report("a.db", node="other")
    (journal := shop.till.with_name("till.db-journal")).write_bytes(b"interrupted")
    shop.await_age(3000)
    journal.unlink()
    shop.await_report("a.db")
    shop.leaf.process.send_signal(signal.SIGSTOP)
    shop.await_age(3000)


def test_the_report_reveals_that_the_last_records_are_gone(fleet):  # noqa: F811
    """`sql status`, `sql verify` and `sql recover` all notice a version that only the sender has had."""
    shop = Shop(fleet)
    shop.await_report("a.db")
    shop.sender.process.send_signal(signal.SIGSTOP)
    with fleet.hub.connect() as hub, shop.leaf.connect() as leaf:
        head = SentStore(hub, "till/a").head()
        leaf.call("bridge.sent", keyspace="till/a", version=[head.fence, head.end + 1, 7])
    fleet.wait_for(lambda: shop.statuses()["a.db"]["report_equal"] is False)
    recovered = fleet.command("hub", "sql", "recover", "-k", "till/a", "--to", fleet.directory / "new.db")
    verified = fleet.command("hub", "sql", "verify", fleet.directory / "tills/a.db")
    for result in (recovered, verified):
        assert result.returncode == 8 and "shop has reported a later version" in result.stdout + result.stderr


@pytest.mark.long
def test_a_sender_that_makes_no_reports_is_known_but_not_vouched_for(fleet):  # noqa: F811
    """Only the leaf's summary names the sender, as after a restart of the member."""
    shop = Shop(
        fleet, patched(f"import {daemon_side.__name__} as it\nit.ReportSender.__init__ = lambda *_: None")
    )
    fleet.wait_for(lambda: (it := shop.statuses().get("a.db")) and it["current"] and it["has_sender"])
    assert shop.statuses()["a.db"]["report_equal"] is None
    (line,) = (
        it for it in fleet.command("hub", "sql", "status").stdout.splitlines() if it.startswith("a.db")
    )
    assert " unknown " in line and "no report" in line


@pytest.mark.long
def test_a_shop_with_a_wrong_clock_reports_in_place_of_a_ping(fleet):  # noqa: F811
    """With its real pacing and a clock that is a day behind, a leaf renews its report, and the age is right."""
    Shop(fleet, Clock(fleet.directory, "shop", -86400).prefix).await_report("a.db")


@pytest.mark.long
def test_a_collected_copy_is_evidence_of_a_later_version(fleet):  # noqa: F811
    """A node that holds only an earlier version learns of the later one from a collector elsewhere."""
    shop = Shop(fleet)
    shop.await_report("a.db")
    with fleet.hub.connect() as hub:
        earlier = SentStore(hub, "till/a").head()
        query(shop.till, "INSERT INTO sale VALUES (2)")
        shop.await_report("a.db")
        found = CopyPositions(hub, "till/a").later_than(earlier, SimpleNamespace(editions=list))
    assert "the copy a.db on hub has the state of" in found
