"""Finds the member to which a leaf is connected, from the presence rows, for the open requests of this node."""

from __future__ import annotations

from ..core.component import Component
from ..core.turn import Turn
from ..events.selected import LeafPlace
from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..store_wiring import StoreComponents
from ..types import CommitNumber, NodeId
from .presence import PRESENCE_PREFIX, client_of, decode_presence

CACHE_S = 10.0
"""How long places are remembered. A request asks twice a second for each leaf that has not started."""


class LeafLocator(Component):
    """Caches the places of leaves. It does nothing while no request waits for one."""

    def __init__(self, root: StoreComponents) -> None:
        self._root = root
        self._places: dict[NodeId, LeafPlace | None] = {}
        self._expires_s = 0.0

    def locate(self, leaf: NodeId, now_s: float) -> LeafPlace | None:
        """Return the latest link of a leaf, or None if that has ended or its member is gone."""
        if now_s >= self._expires_s:
            self._places, self._expires_s = {}, now_s + CACHE_S
        if leaf not in self._places:
            self._places[leaf] = self._read(leaf)
        place = self._places[leaf]
        return None if place is None or self._root.cluster.is_gone(place.member) else place

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if turn.now.mono_s < self._expires_s:
            for entry in self._root.replica.committed_entries:
                if entry.keyspace == SYSTEM_KEYSPACE and entry.key.startswith(PRESENCE_PREFIX):
                    self._places.pop(client_of(entry), None)

    def _read(self, leaf: NodeId) -> LeafPlace | None:
        entries = self._root.store.scan(SYSTEM_KEYSPACE, PRESENCE_PREFIX + leaf, None, corrupt=[])
        links = [(it, NodeId(entry.key[-32:])) for entry in entries if (it := decode_presence(entry))]
        if not links:
            return None
        presence, member = max(links, key=lambda link: link[0].opened)
        is_up = presence.is_connected and not self._root.cluster.has_later_run((member, presence.member_run))
        return LeafPlace(member, presence.opened) if is_up else None
