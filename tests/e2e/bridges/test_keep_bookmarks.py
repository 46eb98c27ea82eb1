"""A restarted receive-only copy continues from its bookmark, on real daemons."""

import json

from peernode.bridges.sql_keep.shared import sent_store
from peernode.bridges.sql_keep.shared.preconditions import sidecar_path
from peernode.bridges.sql_keep.shared.sent_format import pack, parse_bookmark, record_key, unpack_record
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from .fixed_roles import start_roles, wait_for_equal
from .keep import write


def test_a_killed_copy_continues_from_its_bookmark(bridges, monkeypatch):
    """The daemon's answers to a probe show no gap in a whole log, and show a log that has no image."""
    till, copy, sender, receiver = start_roles(bridges)
    for number in range(6):
        if number == 4:
            receiver.process.kill()
            receiver.process.wait()
            assert parse_bookmark(json.loads(sidecar_path(copy).read_text())["bookmark"]).records >= 3
            bridges.start("n2", "sql", "keep", copy, "--receive-only")
        write(till, f"INSERT INTO t VALUES ('sale {number}')")
        wait_for_equal(till, copy)
    assert sender.stop() == 0
    monkeypatch.setattr(sent_store, "LONG_LOG_RECORDS", 0)
    with bridges.cluster.connect("n1") as node:
        store = SentStore(node, bridges.keyspace)
        edition = store.editions()[0]
        monkeypatch.setattr(store, "gap", lambda: "scanned")
        assert not store.look_for_gap(0)
        record = unpack_record(next(store.values(edition, 0, 1)))
        store.put(record_key(b"zz", 7), pack(record._replace(fence=edition.fence + 1)))
        assert store.look_for_gap(0) == "scanned"
