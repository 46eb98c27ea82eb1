"""Tests that the rows about leaves cause no work that grows with the number of keyspaces."""

import pytest

from peernode.protocol.features.leaves.member.presence import PRESENCE_PREFIX
from peernode.protocol.features.leaves.member.receipts import RECEIPT_PREFIX
from peernode.protocol.features.leaves.member.space import ACCOUNT_PREFIX
from peernode.protocol.keyspaces.index import Keyspaces


@pytest.mark.parametrize("prefix", [PRESENCE_PREFIX, RECEIPT_PREFIX, ACCOUNT_PREFIX])
def test_leaf_row_keeps_the_version_of_the_index(prefix: bytes) -> None:
    """A leaf's link or upload does not make the components that follow `version` read all definitions again."""
    keyspaces = Keyspaces()

    keyspaces.apply_entry(prefix + bytes(64), b"row")

    assert keyspaces.version == 0
