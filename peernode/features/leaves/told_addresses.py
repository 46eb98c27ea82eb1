"""Remembers the addresses that this member has given its leaves, to find leaves that know only an old one.

A member cannot connect to a leaf. So if the only member changes its host name or port, a leaf that is disconnected at
that time never learns the new address.
"""

from collections.abc import Iterator
from contextlib import suppress

import msgspec

from peernode.protocol.features.claims.wording import short_list

from ...api.api import Api, FeatureState
from ...api.findings import problem
from ...net.address import split_address
from ...responses import NodeFinding

MOVES_KEPT_MAX = 32
LINK_AGE_MS = 60_000
"""How far the recorded time of a change of this member's address is backdated.

A leaf's connection is recorded before the leaf asks for the members' addresses. Without backdating, the first leaf to
receive the new address would seem to know only the old one.
"""


class Endpoint(msgspec.Struct, frozen=True):
    """The `address` that the member has advertised from `since_ms` on, and the `port` on which it has listened."""

    address: str
    port: int
    since_ms: int


class ToldAddresses:
    """The endpoints at which this member has served leaves, oldest first. They are kept in the data directory."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._endpoints: list[Endpoint] = []
        with suppress(OSError, msgspec.DecodeError):
            self._endpoints = msgspec.json.decode(api.runtime.data_dir.told_addresses(), type=list[Endpoint])

    def note_told(self) -> None:
        """Record that this member's current address is being sent to a leaf."""
        api = self._api
        address, port = api.node.record.address, api.shared.listen[1]
        if [(endpoint.address, endpoint.port) for endpoint in self._endpoints[-1:]] != [(address, port)]:
            since_ms = api.node.time_ms(api.now()) - min(api.uptime_ms, LINK_AGE_MS)
            self._endpoints = [*self._endpoints, Endpoint(address, port, since_ms)][-MOVES_KEPT_MAX:]
            with suppress(OSError):  # a full disk must not keep leaves away
                api.runtime.data_dir.save_told_addresses(msgspec.json.encode(self._endpoints))

    def left_behind(self) -> dict[Endpoint, list[str]]:
        """Map each outdated address of this member to the users of the disconnected leaves that know no newer one."""
        node, found = self._api.node, dict[Endpoint, list[str]]()
        has_other_way = any(
            node.may_serve(member) and not member.record.witness for member in node.members.values()
        )
        if has_other_way or not any(map(self._is_outdated, self._endpoints)):
            return found
        leaves = sorted(node.known_leaves(self._api.now()), key=lambda leaf: leaf.last_contact_ms)
        present = {leaf.user for leaf in leaves if leaf.is_connected}
        for user, leaf in {leaf.user: leaf for leaf in leaves if leaf.user not in present}.items():
            earlier = [endpoint for endpoint in self._endpoints if endpoint.since_ms <= leaf.last_contact_ms]
            if self._is_outdated(known := (earlier or self._endpoints[:1])[-1]):
                found.setdefault(known, []).append(user)
        return found

    def _is_outdated(self, endpoint: Endpoint) -> bool:
        """Return whether a leaf that was given `endpoint` may no longer reach this member.

        That is so if the advertised address has changed, or if the member now listens on another port, which is not
        the port in that address either.
        """
        address, port = self._api.node.record.address, self._api.shared.listen[1]
        return endpoint.address != address or port not in (endpoint.port, split_address(address)[1])


TOLD_ADDRESSES = FeatureState(ToldAddresses)


def check_moves(api: Api) -> Iterator[NodeFinding]:
    """Yield a `health` finding for each old address of this member that absent leaves still dial."""
    for known, users in TOLD_ADDRESSES.get(api).left_behind().items():
        text = (
            f"this node now advertises {api.node.record.address} and listens on port {api.shared.listen[1]}, "
            f"but these leaves have not connected since, and still dial {known.address}: "
            f"{short_list(sorted(users))}; "
            "keep that address working until they have"
        )
        if known.port != api.shared.listen[1]:
            text += f", with --listen :{known.port} and the new --advertise"
        yield problem("members", known.address, text)
