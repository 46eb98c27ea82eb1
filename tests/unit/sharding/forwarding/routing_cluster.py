"""A cluster of routers for the tests of forwarding."""

from peernode.protocol.core.effects import Send
from peernode.protocol.features.sharding.forwarding.inputs import RequestServed, RouteRequest, ServeRequest
from peernode.protocol.inputs import Put, ShardInput

from ...fixtures.node import effects_of
from ..placement.cluster import PlacedCluster


class RoutingCluster(PlacedCluster):
    """One shard on `primary` and `backup`, and an `entry` node without a replica. Tests play the shell."""

    def __init__(self):
        self.started, self.outcomes, self.largest_frame, self.muted = [], [], 0, None
        super().__init__("abc")
        self.create(replicas=2)
        self.advance(5)
        self.shard = (self.definition.id, 0)
        rigs = {rig.keys.node_id: rig for rig in self.rigs.values()}
        self.primary, self.backup = map(rigs.pop, self.first.node.queries.shards.map.servers(self.shard))
        (self.entry,) = rigs.values()

    def route(self, body, is_write=False, via=None, **options):
        self.handle(
            via or self.entry, RouteRequest(self.outcomes.append, self.shard, body, is_write, **options)
        )

    def serve(self, decline=False):
        """Echo or decline the requests that have started, and return their members and bodies."""
        started, self.started = self.started, []
        for rig, request in started:
            self.handle(rig, RequestServed(request.ticket, None if decline else request.body))
        return [(rig, request.body) for rig, request in started]

    def write_only_at_primary(self):
        self._break(
            next(link for link, ends in self._link_ends.items() if ends[:2] == (self.primary, self.backup))
        )
        self.request(self.primary, lambda ref: ShardInput(self.shard, Put(ref, "big", b"k", b"v")))

    def _drain(self):
        while self._pending:
            rig, event = self._pending.popleft()
            if rig is self.muted:
                continue
            rig.now_s = self.now_s
            effects = rig.handle(event)
            while rig.staged:
                effects += rig.commit()
            self.started += [(rig, it) for it in effects_of(effects, ServeRequest)]
            self.largest_frame = max(
                [self.largest_frame, *(len(it.frame) for it in effects_of(effects, Send))]
            )
            self._perform(effects)
