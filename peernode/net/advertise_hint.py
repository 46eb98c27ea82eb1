"""Builds the advice to use --advertise, for a member whose own address does not work from other networks."""

from peernode.protocol.membership.aliases import host_of, is_private

from .address import is_own_machine

ADVERTISE_HINT = (
    "if the member is reached through a public address or a forwarded port, "
    "restart it with --advertise HOST:PORT, and create a new ticket"
)


def private_address_hint(address: str) -> str:
    """Return the advice for a cluster's only member, or "" if it advertises no address of a private network."""
    if not is_private(host := host_of(address)) or is_own_machine(host):
        return ""
    return f"{address} is a private address, which works only within its network; {ADVERTISE_HINT}"
