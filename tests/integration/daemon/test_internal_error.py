"""An unexpected exception in the protocol core stops the daemon without persisting partial state."""

import pytest

from peernode import PeernodeError

from ...e2e.harness.daemons import Daemons
from ...e2e.harness.patched_daemon import patched

RAISE_IN_CORE = """
from peernode.frontends import poll_loop
poll_loop.CLIENTS_BATCH_S = 60  # a pause must not put the two requests into separate batches
from peernode.protocol.node import Node
take = Node.handle_input
def take_and_fail(self, turn, event):
    take(self, turn, event)
    assert b"bad" not in getattr(event, "keys", ()), "a bug"
Node.handle_input = take_and_fail
"""


def test_input_batch_that_raises_is_not_stored(daemons: Daemons) -> None:
    """If handling an input raises, no write of its batch is stored or acknowledged: the state is unknown."""
    a = daemons("a").start(prefix=patched(RAISE_IN_CORE))
    with a.connect() as node:
        node.put("before", "")
        with pytest.raises(PeernodeError):
            node.call_many(("kv.put", {"key": key, "value": ""}) for key in ("good", "bad"))
    assert a.wait() == 1
    assert "AssertionError: a bug" in a.log.read_text()

    a.start()
    with a.connect() as node:
        assert [item.key for item in node.scan()] == [b"before"]
