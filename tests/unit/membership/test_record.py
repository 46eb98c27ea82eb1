"""Tests of member record validation."""

import msgspec
import pytest

from peernode.protocol.membership.record import MemberRecord


@pytest.mark.parametrize("name", ["", "A", "a b", "a\n", "a.b", "é", "a" * 64])
def test_invalid_member_name_is_rejected(name: str) -> None:
    """A member name has 1 to 63 lower-case letters, digits or hyphens, and no trailing newline."""
    record = MemberRecord(name, "h:1", "", 1, 1, 0, False, [], [], [], bytes(16), True)
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode(record), type=MemberRecord)
