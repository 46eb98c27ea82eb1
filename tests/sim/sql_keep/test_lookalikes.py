"""A restored cluster does not pass for another sender, nor a shortened log for a whole one."""

import pytest

from peernode.bridges.sql_keep.shared import sent_format
from peernode.bridges.sql_keep.shared.sent_store import SentStore
from peernode.limits import WRITER_TERMS_KEPT

from .nodes import KEYSPACE
from .simulation import LOG_BYTES_MIN, read, simulated
from .tills import started

pytestmark = pytest.mark.fast


@pytest.fixture
def simulation():
    """A simulation whose logs have room for all changes. It restores that limit when it ends."""
    with simulated() as simulation:
        sent_format.SENT_LOG_BYTES_MIN = 1 << 20
        yield simulation


@pytest.mark.long(except_for=["member-recent backup-False"])
@pytest.mark.parametrize("is_new_cluster", [False, True])
@pytest.mark.parametrize("starts", [1, WRITER_TERMS_KEPT + 2], ids=["recent backup", "forgotten backup"])
def test_a_sender_continues_after_its_cluster_was_restored(place, simulation, starts, is_new_cluster):
    """The file has since lost a row. A version that the sender has forgotten may be a clone's, and is saved."""
    shop, hq = simulation.shop, simulation.offices[0]
    sent_format.SENT_LOG_BYTES_MIN = LOG_BYTES_MIN
    for _ in range(2):
        shop.write(size=5)
    simulation.end()
    old, backup = read(shop.path), hq.node.disk()
    for sql in "INSERT INTO sale (item) VALUES (zeroblob(20000))", "DELETE FROM sale WHERE id > 1", "VACUUM":
        shop.write(sql)
        simulation.settle()
    for _ in range(starts):
        shop.write(size=5)
        simulation.settle()
        shop.kill()
    shop.remove_saved_versions()
    for node in simulation.cluster.nodes:
        node.boot((*backup, ()) if hasattr(node, "outbox") else backup)
    if is_new_cluster:
        state = shop.files.load()
        state.of = f"old {KEYSPACE}"
        shop.files.save(state)
    simulation.settle()
    assert shop.refusal is None and simulation.version_on(hq) == read(shop.path)
    assert shop.saved_versions() == [old] * (starts > 1) and not shop.problems


@pytest.mark.parametrize("count", [1, 3, 8])
@pytest.mark.parametrize("evidence", ["tombstones", "history"])
def test_a_recovery_admits_that_the_last_records_are_gone(place, simulation, monkeypatch, count, evidence):
    """The sender is stopped. Without tombstones, as after a purge or damage, a copy's history shows it."""
    simulation.history_s, hq = 86400 * (evidence == "history"), simulation.offices[0]
    with monkeypatch.context() as patch:
        edition = started(simulation, patch)
        simulation.shop.kill()
        first, second = simulation.add_shop("first"), simulation.add_shop("second")
        simulation.sync()
        assert not first.recover()["degraded"]
        for key in map(edition.key, range(edition.records - count, edition.records)):
            if evidence == "tombstones":
                simulation.delete_record(hq, key)
            else:
                for node in simulation.cluster.nodes:
                    node.rows.pop(key, None)
        simulation.sync()
        assert not SentStore(hq.node, KEYSPACE).gap()
        assert second.recover()["degraded"] and read(second.path) != read(first.path)


def test_the_tombstones_of_an_earlier_log_are_no_evidence():
    """The logs are short, so their keys are soon reused."""
    with simulated() as simulation:
        shop, new, reused = simulation.shop, simulation.add_shop("new"), 0
        for _ in range(45):
            shop.write(size=5)
            shop.run()
            simulation.sync()
            edition = SentStore(shop.node, KEYSPACE).editions()[0]
            if edition.key(edition.records) in shop.node.rows:
                reused += 1
                assert not new.recover()["degraded"]
                for path in new.path.parent.iterdir():
                    path.unlink()
        assert reused
