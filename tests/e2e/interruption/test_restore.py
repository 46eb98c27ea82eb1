"""`restore` on a node whose catch-up broke half way."""

import json
import os

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut


def test_restore_does_not_trust_half_of_a_sync(daemons: Daemons, tmp_path) -> None:
    """The node lacks a newer value. A selection is refused, and a whole restore warns."""
    for name in "ab":
        daemons(name).faults.write_text("{}")
        daemons.all[-1].start(*(("--seed", daemons.all[0].address) if name == "b" else ()))
    daemons.await_links()
    a, b = daemons.all
    file = tmp_path / "keys.jsonl"
    file.write_text('{"keyspace": "notes", "key": "backlog/500", "value": "old"}')
    with a.connect() as node, b.connect() as returning:
        node.create_keyspace("notes", "manual")
        wait_until(lambda: returning.keyspace("notes")["defined"])
        cut(a, b)
        cut(b, a)
        wait_until(lambda: a.state_of("b") != "alive", 60, "the link to be given up")
        node.put_many(((f"backlog/{number}", os.urandom(40_000)) for number in range(600)), keyspace="notes")
        cut(a)
        b.faults.write_text(json.dumps({"late_ms": {a.address: 300}}))
        returning.call("faults.reload")
        wait_until(lambda: returning.keyspace("notes")["half_synced"], 60, "a part of the backlog")
        cut(b, a)
        a.kill()
        refused = daemons.command("--node", "b", "restore", str(file), "--keyspace", "notes")
        assert (refused.returncode, returning.get("backlog/500", keyspace="notes")) == (5, None)
        whole = daemons.command("--node", "b", "restore", str(file))
        assert whole.returncode == 0
        assert "not up to date" in whole.stderr and "could not reach a" in whole.stderr
