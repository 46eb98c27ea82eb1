"""The overlay network: which members this node links to and observes.

With up to `mesh_max` live members, all link to and observe each other in a full *mesh*. In a larger cluster, a node
keeps links to its ring neighbors (see rings.py), and temporary links to members that it needs for other work. It
returns to a mesh only after the cluster has been small for `mesh_again_s`. This hysteresis prevents flapping near
the threshold.

A dead member is no longer a neighbor, but is still observed. After a failed dial, a neighbor is skipped for a
while: the next member on that ring replaces it at once, long before it is declared dead. If several neighbors fail
together, twice as many replacements are tried, because few will answer in a cluster that has just lost four fifths
of its members.

A change of neighbors does not itself close a link. A link that is no longer needed is closed after it has been idle
for a long time. Links between the replicas of a shard are *pinned*: they stay open, and do not count towards the
limit on temporary links.
"""

from math import inf

from ...config import Config
from ...limits import NEEDED_LINKS_MAX
from ...types import NodeId
from ..table import GONE_STATES, Member, MemberState
from .rings import RINGS, Rings

NO_NODES: frozenset[NodeId] = frozenset()
MASS_FAILURE_THRESHOLD = RINGS // 2
IDLE_ROUTE_MAX_S = 600.0
"""The longest that an unused relayed link stays open."""


class Overlay:
    """Decides which members this node links to and observes.

    `update_member` and `avoid` record changes, and `recompute` derives the new neighbors from them.
    """

    def __init__(self, config: Config, me: NodeId) -> None:
        self._config, self._me = config, me
        self._rings = Rings()
        self._rings.add(me)
        self._live: set[NodeId] = set()
        self._avoided_until_s: dict[NodeId, float] = {}
        self._last_needed_s: dict[NodeId, float] = {}
        self._pinned = NO_NODES
        self._pinned_by_purpose: dict[str, frozenset[NodeId]] = {}
        self._reported: set[NodeId] = set()
        self._observer_cache: dict[tuple[NodeId, int], frozenset[NodeId]] = {}
        """Cached results of `observers_of`, by (member, depth).

        Cleared whenever the set of eligible observers changes.
        """
        self._small_since_s = inf
        self.is_stale = True
        """Whether the neighbors may be out of date, because something has changed since the last `recompute`."""
        self.is_mesh = True
        self.has_mass_failure = False
        """Whether several neighbors have failed at once. Their replacements are then dialed without delay."""
        self.neighbors = self.observed = NO_NODES
        self.routes: dict[NodeId, NodeId] = {}
        """The relay of each indirect peer: see relays/routes.py."""
        self._route_needed_s: dict[NodeId, float] = {}
        self.has_new_demand = False
        """Whether the routes have changed, or an indirect peer is needed that was not before."""

    @property
    def live_count(self) -> int:
        """The number of other members that are neither dead nor have left."""
        return len(self._live)

    @property
    def save_interval_s(self) -> float:
        """The minimum interval between writes of the member table.

        It batches the bursts of changes in a large cluster.
        """
        return 0.0 if self.is_mesh else self._config.heartbeat_s

    def needs_relay(self) -> bool:
        """Return whether broadcasts must be relayed from node to node, because there is no full mesh."""
        return not self.is_mesh

    def should_link(self, node: NodeId) -> bool:
        """Return whether this node should maintain a link to `node`."""
        return (
            self.is_mesh
            or node in self.neighbors
            or node in self.observed
            or node in self._pinned
            or node in self._last_needed_s
        )

    def links_on_demand(self, node: NodeId) -> bool:
        """Return whether it is normal that this node has no link to a live member until it needs one."""
        return not self.is_mesh or node in self.routes

    def is_neighbor(self, node: NodeId) -> bool:
        """Return whether this node should have a direct link to a member."""
        return self.should_link(node) and node not in self.routes

    def needed_routes(self, now_s: float) -> set[NodeId]:
        """Return the indirect peers that are pinned, or were needed recently.

        A node renews its leases within the outage that it tolerates, and a handshake for each would cost more.
        """
        idle_s = max(self._config.idle_link_s, min(self._config.outage_s, IDLE_ROUTE_MAX_S))
        self._route_needed_s = {
            node: at_s for node, at_s in self._route_needed_s.items() if now_s < at_s + idle_s
        }
        return self.routes.keys() & (self._route_needed_s.keys() | self._pinned)

    def observes(self, node: NodeId) -> bool:
        return self.is_mesh or node in self.observed

    def subjects[M](self, members: dict[NodeId, M]) -> list[M]:
        """Return the values in `members` for the nodes that this node monitors for failure."""
        if self.is_mesh:
            return list(members.values())
        return [members[node] for node in sorted(self.observed) if node in members]

    def needs_direct_dial(self, node: NodeId) -> bool:
        """Return whether only this node's own dials can restore contact with `node`.

        Otherwise the member is reachable through ring neighbors.
        """
        return self.is_mesh or node not in self._live or not self.neighbors

    def observers_of(self, node: NodeId, depth: int = 1) -> frozenset[NodeId]:
        """Return the members that monitor `node` according to the local table, possibly including this node."""
        observers = self._observer_cache.get((node, depth))
        if observers is None:
            observers = self._observer_cache[node, depth] = self._rings.neighborhood(
                node, self._is_reported_or_gone, depth
            ).neighbors
        return observers

    def dialer_count(self, node: NodeId) -> int:
        """Return how many members, including this node, dial a dead member to see whether it is back."""
        return len(self._live) + 1 if self.is_mesh else len(self.observers_of(node))

    def update_member(self, member: Member) -> None:
        """Update the live set and the rings from a member's current state."""
        is_live = member.state not in GONE_STATES
        if (member.node in self._live) is not is_live:
            self._observer_cache.clear()
        (self._live.add if is_live else self._live.discard)(member.node)
        (self._rings.discard if member.state is MemberState.LEFT else self._rings.add)(member.node)
        self.is_stale = True

    def observed_by(self, node: NodeId, depth: int) -> frozenset[NodeId]:
        """Return the ring neighbors of `node`, including those skipped as dead or reported as failed."""
        nearest = self._rings.neighborhood(node, self._is_reported_or_gone, depth)
        return nearest.neighbors | nearest.skipped

    def set_reported(self, node: NodeId, *, is_reported: bool) -> bool:
        """Record whether a member is reported as failed, which disqualifies it as an observer.

        Returns whether the value changed.
        """
        if (node in self._reported) is is_reported:
            return False
        (self._reported.add if is_reported else self._reported.discard)(node)
        self._observer_cache.clear()
        return True

    def purge(self, node: NodeId) -> None:
        """Remove a member that was purged from the member table."""
        self._rings.discard(node)
        self._reported.discard(node)
        self.is_stale = True

    def avoid(self, node: NodeId, now_s: float) -> None:
        """Skip `node` for a while when choosing ring neighbors, because a dial to it has failed."""
        if not self.is_mesh:
            self._avoided_until_s[node] = now_s + self._config.avoid_s
            self.is_stale = True

    def mark_reached(self, node: NodeId) -> None:
        if self._avoided_until_s.pop(node, None) is not None:
            self.is_stale = True

    def mark_needed(self, node: NodeId, now_s: float) -> None:
        """Keep a link to a non-neighbor for a while, because a direct message was exchanged with it."""
        if node in self.routes:
            self.has_new_demand |= node not in self._route_needed_s
            self._route_needed_s[node] = now_s
        elif not self.is_mesh and node not in self.neighbors and node not in self._pinned:
            self._last_needed_s.pop(node, None)
            self._last_needed_s[node] = now_s
            while len(self._last_needed_s) > NEEDED_LINKS_MAX:
                del self._last_needed_s[next(iter(self._last_needed_s))]

    def pin(self, purpose: str, nodes: frozenset[NodeId], now_s: float) -> None:
        """Replace the set of members whose links stay open while idle, for one purpose.

        A link that is no longer pinned becomes a temporary one, because requests may still be in flight on it.
        """
        self._pinned_by_purpose[purpose] = nodes
        pinned = NO_NODES.union(*self._pinned_by_purpose.values())
        unpinned, self._pinned = self._pinned - pinned, pinned
        for node in nodes:
            self.release(node)
        for node in sorted(unpinned):
            self.mark_needed(node, now_s)

    def release(self, node: NodeId) -> None:
        """Stop keeping a temporary link to `node`, because that peer no longer needs it."""
        self._last_needed_s.pop(node, None)
        self._route_needed_s.pop(node, None)

    def recompute(self, now_s: float) -> frozenset[NodeId]:
        """Choose the neighbors again if anything has changed. Return the members that newly need a link."""
        if not self.is_stale:
            return NO_NODES
        self.is_stale = False
        before = self.neighbors | self.observed
        was_mesh, self.is_mesh = self.is_mesh, self._is_small(now_s)
        if self.is_mesh:
            self.neighbors = self.observed = NO_NODES
            return NO_NODES if was_mesh else frozenset(self._live)
        nearest = self._rings.neighborhood(self._me, self._is_gone)
        self.observed = nearest.neighbors | nearest.skipped
        avoided = sum(node in self._avoided_until_s for node in nearest.neighbors)
        self.has_mass_failure = avoided > MASS_FAILURE_THRESHOLD
        depth = 2 if self.has_mass_failure else 1
        reachable = self._rings.neighborhood(self._me, self._is_avoided, depth) if avoided else nearest
        self.neighbors = reachable.neighbors
        self.observed |= reachable.neighbors | reachable.skipped
        return (self.neighbors | self.observed) - before

    def tick(self, now_s: float) -> None:
        """Expire temporary link requirements, and the exclusion of members after failed dials."""
        for times, ttl_s in ((self._avoided_until_s, 0.0), (self._last_needed_s, self._config.idle_link_s)):
            for node in [node for node, at_s in times.items() if now_s >= at_s + ttl_s]:
                del times[node]
                self.is_stale = True
        self.is_stale = self.is_stale or self._small_since_s < inf

    def _is_small(self, now_s: float) -> bool:
        if len(self._live) + 1 > self._config.mesh_max:
            self._small_since_s = inf
            return False
        self._small_since_s = min(self._small_since_s, now_s)
        if self.is_mesh or now_s >= self._small_since_s + self._config.mesh_again_s:
            self._small_since_s = inf
            return True
        return False

    def _is_gone(self, node: NodeId) -> bool:
        return node not in self._live and node != self._me

    def _is_reported_or_gone(self, node: NodeId) -> bool:
        return node in self._reported or self._is_gone(node)

    def _is_avoided(self, node: NodeId) -> bool:
        return node in self._avoided_until_s or self._is_gone(node)
