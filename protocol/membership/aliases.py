"""Finds the addresses at which a member accepts connections although it does not advertise them.

A machine whose public address is mapped to a private one knows only the private one. A peer that has reached it as a
seed, and fails to probe its advertised address, tells it the address that works (`DialedAt`). The member publishes
that *alias* in its record, so that every node can put it into tickets, and dial it if it is public.
"""

from ipaddress import ip_address, ip_network

from ..core.effects import DialOutcome
from ..core.turn import Turn
from ..inputs import DialFailed
from .record import DialedAt
from .table import Member
from .topology.dialer import Dialer

PRIVATE_NETWORKS = tuple(
    map(ip_network, ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"))
)
"""The private address ranges of RFC 1918, 6598 and 4193.

`ipaddress` is not asked, because it counts further ranges as private, and these vary with the Python version.
"""


def is_private(host: str) -> bool:
    """Return whether `host` is an IP address that means different machines in different networks."""
    try:
        ip = ip_address(host)
    except ValueError:
        return False
    return ip.is_loopback or ip.is_link_local or any(ip in network for network in PRIVATE_NETWORKS)


def host_of(address: str) -> str:
    """Return the host of a normalized address, `HOST:PORT`, without brackets."""
    return address.rpartition(":")[0].strip("[]")


def public_first(*addresses: str) -> list[str]:
    """Return the addresses without duplicates, with the public ones first, since those work from any network."""
    return sorted(dict.fromkeys(addresses), key=lambda address: is_private(host_of(address)))


def dialed_alias(dialer: Dialer, member: Member) -> str | None:
    """Return the address at which this node has reached a member that has not answered at its advertised one."""
    active = dialer.direct_link(member.node)
    if active is None or member.is_dialable:
        return None
    seeds = (address for address, seed in dialer.seeds.items() if seed.node == member.node)
    return next(
        (address for address in (active.address, *seeds) if address not in (None, member.record.address)),
        None,
    )


def report_alias(turn: Turn, dialer: Dialer, member: Member, failed: DialFailed) -> None:
    """Tell a linked member at which address it was reached, after a probe of its advertised address has failed."""
    if not failed.probe or failed.outcome is DialOutcome.STALLED or failed.address != member.record.address:
        return
    alias, active = dialed_alias(dialer, member), dialer.direct_link(member.node)
    if active is not None and alias is not None and alias not in member.record.aliases:
        turn.send((active.link,), DialedAt(alias))
