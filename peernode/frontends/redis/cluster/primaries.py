"""Keeps a Redis database open for each shard whose primary this node is."""

from peernode.protocol.features.sharding.replicas.supervisor import ShardRolesChanged
from peernode.protocol.keyspaces.placement import ShardId

from ....features.sharding.shard_store import ShardStore
from ..database import RedisDatabase
from ..shared_services import FrontendState

REDIRECT_DELAY_S = 0.25
"""How long a former primary holds commands back before it redirects them.

Its successor may learn of the change later, and would send the client back until the client gives up.
"""


class LocalPrimaries:
    """Opens and closes the databases of shards as this node gains and loses the role of their primary."""

    def __init__(self, state: FrontendState) -> None:
        self.state = state
        self._changes = state.changes
        self._runtime = state.context.api.runtime
        self._shards = self._runtime.node.shards
        self._redirect_at_s: dict[ShardId, float] = {}
        self._sharded_names: set[str] = set()
        self.started_at_s = self.no_master_until_s = state.context.now_s
        """When this frontend started, and when this node last became the primary of its first shard of database 0."""
        self._is_master = False
        self._runtime.subscribe(ShardRolesChanged, self._on_roles_changed)

    def close(self) -> None:
        self._runtime.unsubscribe(ShardRolesChanged, self._on_roles_changed)

    def database(self, shard: ShardId) -> RedisDatabase | None:
        """Return a shard's database if commands may run on it now, otherwise None. Needs an open input batch."""
        if self._runtime.node.has_stalled(self.state.context.now_s):
            return None
        database = self._refresh(shard)
        return database if database and database.shard and database.shard.may_write_at_once() else None

    def has_just_resigned(self, shard: ShardId) -> bool:
        return shard in self._redirect_at_s and self.state.context.now_s < self._redirect_at_s[shard]

    def _refresh(self, shard: ShardId) -> RedisDatabase | None:
        if (database := self._changes.shards.get(shard)) is not None:
            if database.shard is not None and database.shard.replica.role.is_acting:
                return database
            self._changes.close_shard(shard)
            self._redirect_at_s[shard] = self.state.context.now_s + REDIRECT_DELAY_S
        replica = self._shards.ready(shard)
        if replica is None or not replica.role.is_acting:
            return None
        return self._changes.open_shard(ShardStore(self._runtime.root_store, replica))

    def _on_roles_changed(self, _: ShardRolesChanged) -> None:
        """Open the shards of database 0 before their first command, because other clients' writes cause events."""
        self._redirect_at_s = {
            shard: at_s for shard, at_s in self._redirect_at_s.items() if self.has_just_resigned(shard)
        }
        name = self.state.database(0).name
        served = [
            shard for shard, replica in self._shards.replicas.items() if replica.definition.name == name
        ]
        for shard in (*self._changes.shards, *served):
            self._refresh(shard)
        if not self._is_master:
            self.no_master_until_s = self.state.context.now_s
        self._is_master = any(self._shards.replicas[shard].role.is_preferred for shard in served)
        names = {database.name for database in self.state.databases if database.is_sharded}
        if names != self._sharded_names:
            self._sharded_names = names
            self._changes.tracking.invalidate_all()
