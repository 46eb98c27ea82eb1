"""A malformed address from a member, a ticket or a user causes at most a failed dial."""

import pytest
import trio

from peernode.net.address import DialError, connect, split_address
from peernode.protocol.core.effects import DialOutcome


@pytest.mark.parametrize("address", ["a..b:1", "host:port", "host:99999", "\0:1", f"{'x' * 64}:1", ""])
def test_unresolvable_address_is_unreachable(address: str) -> None:
    """Whatever a member announces as its address, dialling it ends in `unreachable`, not in a crash."""
    with pytest.raises(DialError) as failed:
        trio.run(connect, address)

    assert failed.value.outcome is DialOutcome.UNREACHABLE


@pytest.mark.parametrize(
    ("address", "meant"),
    [
        ("10.0.0.5:1", ("10.0.0.5", 1)),
        ("host", ("host", 7755)),
        ("[fe80::1]:2", ("fe80::1", 2)),
        ("[fe80::1]", ("fe80::1", 7755)),
        ("::1", ("::1", 7755)),
    ],
)
def test_an_address_may_have_no_port(address: str, meant: tuple[str, int]) -> None:
    """The port defaults to 7755. The last group of an IPv6 address is not mistaken for a port."""
    assert split_address(address) == meant


@pytest.mark.parametrize("address", ["", ":", "host:", "host:http", "two words", "a\nb:1", "[::1]:x"])
def test_malformed_address_is_rejected(address: str) -> None:
    """A malformed address raises an error that shows the expected format."""
    with pytest.raises(ValueError, match="write host:port"):
        split_address(address)
