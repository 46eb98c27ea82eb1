"""Counts the keys of users from the totals that each store maintains, without reading any key."""

import re

from peernode.protocol.core.completeness import Completeness
from peernode.protocol.keyspaces.definitions import id_text

from ..api.api import Api
from ..features.sharding.local_shards import complete_replicas, key_count

INTERNAL_NAME = re.compile(r"locks|bridges|files|sql|sql/.*")
"""Matches the keyspaces that peernode maintains for locks and bridges, as `isInternal` in the dashboard does."""

ShardCounts = dict[str, dict[int, int]]
"""Numbers of keys, by the id of the keyspace and the index of the shard."""


def user_key_count(api: Api) -> int | None:
    """Return the number of users' keys on this node, sharded or not, or None until its store has been counted."""
    if (counts := api.store.queries.keys_by_keyspace()) is None:
        return None
    for replica in complete_replicas(api):
        counts[replica.definition.name] += key_count(api, replica)
    return sum(count for name, count in counts.items() if not INTERNAL_NAME.fullmatch(name))


def shard_counts(api: Api) -> ShardCounts:
    """Return the number of keys in each of this node's shard replicas that is not known to lack anything."""
    counts: ShardCounts = {}
    for (keyspace, index), replica in api.node.shards.replicas.items():
        if api.node.store_of(replica).completeness is Completeness.CURRENT:
            counts.setdefault(id_text(keyspace), {})[index] = key_count(api, replica)
    return counts
