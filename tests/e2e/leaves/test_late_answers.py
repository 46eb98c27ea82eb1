"""A shop's bridges keep sending while a large download delays the answers of its server."""

from pathlib import Path

from peernode.bridges.sql_keep.shared.sent_format import IMAGE_PREFIX

from ..harness.daemons import Daemons
from .recipe import TILL, chain_in

LATE_ANSWERS = """
import os
from peernode.protocol.features.leaves.leaf.uplink import Uplink
def answer_to(uplink, number, answer_to=Uplink.answer_to):
    return None if os.path.exists({path!r}) else answer_to(uplink, number)
Uplink.answer_to = answer_to
"""
"""While a file exists, a leaf never learns in time whether its member is up to date."""


def test_bridges_start_while_the_server_answers_late(daemons: Daemons, tmp_path: Path) -> None:
    """A proxy can queue more than 5 s of a large file. Sales and new files are sent, and nothing is retried."""
    with chain_in(daemons, tmp_path) as chain:
        server, late = chain.add_server(), tmp_path / "late"
        shop = chain.add_shop(server, "write notes", patch=LATE_ANSWERS.format(path=str(late)))
        with server.daemon.connect() as owner:
            owner.create_keyspace("notes", "manual")
        with shop.daemon.connect() as node:
            chain.wait_for(lambda: len([*node.scan(IMAGE_PREFIX, keyspace=TILL)]) == 1)
        late.touch()
        shop.reboot()
        (shop.srv / "notes").mkdir()
        (shop.srv / "notes" / "a").write_text("a")
        shop.install("files", shop.srv / "notes", "-k", "notes")
        for _ in range(3):
            chain.sell(server)
        with server.daemon.connect() as node:
            chain.wait_for(lambda: node.get("a", keyspace="notes"))
        chain.await_health()
        assert "no answer" not in shop.bridges[0].output
