"""A simulated cluster with one sharded keyspace, for the tests of placement."""

from peernode.protocol.features.sharding.placement.departure import HandOffShards
from peernode.protocol.features.sharding.placement.planner import Rebalance
from peernode.protocol.inputs import CreateKeyspace, Put, ShardInput
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.outcomes import KeyspaceCreated

from ....sim.churn.simulation import ChurnCluster


class PlacedCluster(ChurnCluster):
    """Starts a member for each letter of `names`. Requests go to the first member that is still running."""

    def __init__(self, names, **config):
        super().__init__()
        self._config, self._names = config, {}
        for name in names:
            self.add(name)
        self.advance(3)

    @property
    def first(self):
        return next(iter(self.rigs.values()))

    def add(self, name, disk=None, **config):
        rig = self.start(name, disk, **self._config, **config)
        self._names[rig.keys.node_id] = name
        return rig

    def kill(self, name):
        self.isolate(self.rigs[name])
        return self.rigs.pop(name)

    def stop(self, name):
        self.handle(self.rigs[name], Leave(5, 5))
        self.advance(1)
        return self.kill(name)

    def leave(self, name, force=False):
        """Ask a member to leave. Return a list that receives the decision, and later the final outcome."""
        outcomes = []
        self.handle(self.rigs[name], HandOffShards(outcomes.append, outcomes.append, force))
        return outcomes

    def create(self, name="big", policy="lww", **placement):
        outcome = self.request(
            self.first, lambda ref: CreateKeyspace(ref, name, policy, placement=Placement(**placement))
        )
        if isinstance(outcome, KeyspaceCreated):
            self.definition = outcome.definition
        return outcome

    def put(self, key):
        """Write a key to the first member's replica of the first shard."""
        shard, name = (self.definition.id, 0), self.definition.name
        return self.request(self.first, lambda ref: ShardInput(shard, Put(ref, name, key, b"v")))

    def rebalance(self, force=False):
        return self.request(self.first, lambda ref: Rebalance(ref, self.definition, force))

    def assigned(self):
        """Return the sorted names of the assigned members, one letter per replica."""
        return self._letters(self.first.node.queries.shards.map.assigned)

    def ready(self):
        """Return the sorted names of the members that serve the shards, one letter per replica."""
        return self._letters(self.first.node.queries.shards.map.servers)

    def _letters(self, members_of):
        shards = [(self.definition.id, index) for index in range(self.definition.placement.shards)]
        return "".join(sorted(self._names[node] for shard in shards for node in members_of(shard)))
