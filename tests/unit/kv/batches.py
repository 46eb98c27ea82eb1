"""Builds batches of writes."""

from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, define
from peernode.protocol.limits import VALUE_BYTES_MAX
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch

from ..fixtures.node import EPOCH_MS

VALUE = bytes(VALUE_BYTES_MAX)
KEYSPACE = define(DEFAULT_KEYSPACE).id


def batch(seq: int) -> Batch:
    return Batch(1, seq, seq, [WireEntry(seq, KEYSPACE, b"%d" % seq, EPOCH_MS << 16, VALUE)])
