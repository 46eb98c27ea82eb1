"""Constructs the components of sharding and connects them to the root store."""

from itertools import count
from typing import TYPE_CHECKING

from ...core.component import Component
from ...kv.keyspace_admin import KeyspaceAdmin
from ...membership.membership import Membership
from ...store_wiring import StoreComponents
from .forwarding import messages as forwarding_messages
from .forwarding.router import ShardRequestRouter
from .placement.assignments import Assignments
from .placement.creation import ShardedCreation
from .placement.departure import Departure
from .placement.initial_replicas import InitialReplicas
from .placement.jobs import PlanJobs
from .placement.move_monitor import MoveMonitor
from .placement.planner import Planner
from .replicas import messages as replica_messages
from .replicas.local_replicas import LocalReplicas
from .replicas.pull_scheduler import PullScheduler
from .replicas.replica import ShardHost
from .replicas.replica_links import ReplicaLinks
from .replicas.room import ReplicaRoom
from .replicas.shard_map import ShardMap
from .replicas.supervisor import ShardSupervisor

if TYPE_CHECKING:
    from random import Random

ROUTES = (*replica_messages.ROUTES, *forwarding_messages.ROUTES)


class Sharding:
    """The components that hold this node's shard replicas, route requests to shards, and place their replicas."""

    def __init__(
        self, root: StoreComponents, membership: Membership, keyspace_admin: KeyspaceAdmin, rng: Random
    ) -> None:
        self.map = ShardMap(membership, root.keyspaces, root.replica.origin[0], root.identity.run)
        host = ShardHost(root, membership, self.map, PullScheduler(), ReplicaRoom(root.disk), count(1), rng)
        self.replicas = LocalReplicas(host.pulls, root.time.steps)
        self.replica_links = ReplicaLinks(membership.dialer.overlay, self.map, self.replicas)
        self.router = ShardRequestRouter(membership, root.keyspaces, self.map, self.replicas)
        self.supervisor = ShardSupervisor(host, self.replicas)

        assignments = Assignments(root, self.map)
        self.plan_jobs = PlanJobs(root)
        self.creation = ShardedCreation(root, keyspace_admin, assignments, self.plan_jobs)
        self.planner = Planner(root, assignments, self.plan_jobs, self.supervisor, self.creation)
        self.departure = Departure(root, assignments, self.replicas, self.supervisor)
        self.move_monitor = MoveMonitor(root.keyspaces, self.map, self.replicas)
        self.initial_replicas = InitialReplicas(root, assignments, self.replicas)

    def in_order(self) -> tuple[Component, ...]:
        """Return the components in the order in which their hooks are called."""
        return (
            self.router,  # ends its turn after the replicas, so that it sees their new roles
            self.replicas,
            self.supervisor,
            self.replica_links,
            self.planner,
            self.plan_jobs,
            self.creation,
            self.departure,
            self.move_monitor,
            self.initial_replicas,
        )
