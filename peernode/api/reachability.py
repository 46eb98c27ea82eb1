"""Decides whether the address that a member advertises leads to that member from this node's machine.

Two sites may both have 192.168.1.10, so an address that is handed to a client here may belong to another machine.
Where there is no sign of NAT, every address counts as reachable: a broken link between two daemons says nothing about
the other ports of their machines.
"""

from peernode.protocol.membership.aliases import host_of, is_private
from peernode.protocol.types import NodeId

from ..net.address import is_own_machine
from .api import Api


def is_reachable_here(api: Api, node: NodeId) -> bool:
    """Return whether programs on this machine reach a member, which may be this node, at its advertised host."""
    member = api.node.members.get(node)
    if member is None:
        return True
    record, host = member.record, host_of(member.record.address)
    was_reached = member.reached is not None and member.reached[1] == record.address
    if was_reached and not (record.is_behind_nat and node in api.node.indirect_peers):
        return True
    linked_host = api.runtime.links.remote_host(api.node.direct_link(node))
    if linked_host == host:  # only a firewall keeps this node from dialing it
        return True
    if member.is_dialable is False:
        return False
    if not api.node.is_mesh:  # most pairs have never had a link
        return True
    is_translated = linked_host is not None and is_private(host) and not is_own_machine(host)
    return not (is_translated or record.aliases or record.is_behind_nat or api.node.record.is_behind_nat)
