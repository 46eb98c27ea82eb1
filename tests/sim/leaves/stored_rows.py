"""Starts members with a leaf, and shows how a member has stored a key."""

from peernode.protocol.keyspaces.definitions import define

from ..cluster.checks import require
from ..cluster.fakes import Disk
from .corrupt_disk import corrupt
from .fleet import KEYSPACES
from .scripts import OTHER
from .world import World


class DamagedWorld(World):
    """The scripts check for rollbacks themselves, because reads may fail here."""

    def _check_rollback(self, leaf):
        pass

    def damage(self, hub, *full_keys):
        """Corrupt rows while the hub is stopped, and give the leaves time to return."""
        self.advance(0.5)
        corrupt(hub.disk, *full_keys)
        self.restart(hub)
        self.redials = True
        self.advance(5)

    def go_away(self, leaf):
        self.advance(0.5)
        self.crash(leaf)

    def come_back(self, leaf, *, is_new=False):
        if is_new:
            leaf.disk = Disk()
        self.boot(leaf)
        self.connect(leaf, self.members[0])
        self.advance(5)

    def require_service(self, hub):
        sale, price = self.put(self.a, OTHER), self.put(hub, other_price := ("data", b"prices/2"))
        self.advance(5)
        is_served = (self.shown(hub, OTHER), self.shown(self.a, other_price)) == ({sale}, {price})
        require(is_served, "served: intact keys do not travel")

    def require_not_current(self, leaf):
        hub = self.members[0]
        known = {it.client: it for it in hub.node.queries.known_leaves(self.instant(hub))}
        is_current = self.is_settled(leaf) or known[leaf.keys.node_id].is_current
        require(not is_current, f"claims: {leaf.name} is current")


def stored_as(key):
    return define(key[0], KEYSPACES[key[0]]).id, key[1]


def start(members=1):
    world = DamagedWorld(members=members)
    return world, *world.members
