"""Steps of transactions are packed into messages that fit a frame."""

import msgspec
import pytest

from peernode.protocol.commit.messages import Forget, OutcomeAck, ReadRequest, Step, Steps, Vote
from peernode.protocol.commit.outbox import max_step_bytes
from peernode.protocol.commit.role_wiring import check_key_count
from peernode.protocol.commit.transaction import TxnId
from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.limits import (
    COMMIT_STEPS_MAX,
    KEY_BYTES_MAX,
    READ_KEYS_MAX,
    REQUEST_ID_BYTES_MAX,
    TXN_OPS_MAX,
)
from peernode.protocol.types import NodeId
from peernode.protocol.wire.fields import COUNTER_MAX

TXID = TxnId(NodeId(bytes(32)), COUNTER_MAX, COUNTER_MAX)
VOTER_GROUP = (COUNTER_MAX, COUNTER_MAX)


@pytest.mark.parametrize(
    "step",
    [
        ReadRequest(
            COUNTER_MAX, VOTER_GROUP, [bytes(KEY_BYTES_MAX)] * READ_KEYS_MAX, bytes(REQUEST_ID_BYTES_MAX)
        ),
        Vote(TXID, 255, False, "x" * 16, ((TXN_OPS_MAX, (1 << 62) - 1),) * TXN_OPS_MAX),
        OutcomeAck([TXID] * COMMIT_STEPS_MAX),
        Forget([TXID] * COMMIT_STEPS_MAX),
    ],
    ids=lambda step: type(step).__name__,
)
def test_no_step_exceeds_its_size_estimate(step: Step) -> None:
    """An underestimated step size would overfill a frame and crash the daemon."""
    assert len(msgspec.msgpack.encode(Steps([step]))) <= max_step_bytes(step)


def test_a_message_has_no_more_keys_than_the_largest_transaction() -> None:
    """The keys per message are limited, because a full frame of tiny keys would block a voter for seconds."""
    read = ReadRequest(1, VOTER_GROUP, [b""] * READ_KEYS_MAX)
    check_key_count(Steps([read] * 16))
    with pytest.raises(ProtocolViolation) as refused:
        check_key_count(Steps([read] * 17))
    assert refused.value.reason == CloseReason.TOO_LARGE
