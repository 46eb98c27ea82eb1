"""A node returns over a slow link after a file was deleted, purged and written again."""

import json
import os
from contextlib import closing

import pytest

from ...soak.store_growth import tombstone_gc_prefix
from ...waiting import wait_until
from ..bridges.directories import write
from ..bridges.forgetful_sites import Site, await_files
from ..harness.daemons import Daemons, cut

pytestmark = pytest.mark.long


def test_a_deleted_file_does_not_return_as_a_conflict_copy(daemons: Daemons, tmp_path) -> None:
    """The new version arrives in the first of many chunks, and the manifest after the last."""
    for name in "ab":
        daemons(name).faults.write_text("{}")
        seed = ("--seed", daemons.all[0].address) if name == "b" else ()
        daemons.all[-1].start(*seed, prefix=tombstone_gc_prefix(0, 4.0))
    daemons.await_links()
    a, b = daemons.all
    one, two = tmp_path / "one", tmp_path / "two"
    with closing(Site(daemons)) as site, b.connect() as returning:
        write(one, {"kept": "kept", "cert.pem": "revoked"})
        site.start("a", "files", one)
        site.start("b", "files", two)
        await_files(two, {"kept": "kept", "cert.pem": "revoked"})
        cut(a, b)
        cut(b, a)
        wait_until(lambda: a.state_of("b") != "alive", 60, "the link to be given up")
        (one / "cert.pem").unlink()
        site.await_keys(b"kept")
        wait_until(lambda: site.node.status()["markers"] == 0, 60, "the purge")
        write(one, {"cert.pem": "new"})
        site.await_keys(b"kept", b"cert.pem")
        site.node.put_many((f"backlog/{number}", os.urandom(40_000)) for number in range(100))
        cut(a)
        b.faults.write_text(json.dumps({"late_ms": {a.address: 300}}))
        returning.call("faults.reload")
        wait_until(lambda: returning.get("backlog/10"), 60, "a part of the backlog")
        is_half_synced = returning.keyspace(site.keyspace).get("half_synced")
        wait_until(lambda: not returning.sync_status()["peers"][0]["behind"], 60, "the rest")
        write(two, {"last": "last"})
        for root in (one, two):
            await_files(root, {"kept": "kept", "cert.pem": "new", "last": "last"})
        assert is_half_synced
        assert returning.keyspace(site.keyspace)["half_synced"] is False
