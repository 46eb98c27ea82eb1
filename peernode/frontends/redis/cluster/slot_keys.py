"""CLUSTER COUNTKEYSINSLOT and CLUSTER GETKEYSINSLOT.

The store has no index by hash slot, so both commands scan the slot's shard. They do so one page at a time, and other
clients are served between the pages. As in Redis, a slot that another member serves has no keys.
"""

from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import HASH_SLOTS, ShardId

from ..resp.encoder import ZERO, CommandError, bulk, number
from ..resp.numbers import parse_int
from .fan_out import decode, sum_pages
from .forwarder import ShardClient
from .shard_commands import Page
from .topology import master_of


async def count_keys(client: ShardClient, keyspace: KeyspaceDefinition, arguments: list[bytes]) -> bytes:
    if not 0 <= (slot := parse_int(arguments[2])) < HASH_SLOTS:
        raise CommandError("ERR Invalid slot")
    if (shard := own_shard(client, keyspace, slot)) is None:
        return ZERO
    return number(await sum_pages(client, [shard], [b"slot", arguments[2]], lambda page: len(page.keys)))


async def get_keys(client: ShardClient, keyspace: KeyspaceDefinition, arguments: list[bytes]) -> bytes:
    slot, limit = map(parse_int, arguments[2:])
    if not 0 <= slot < HASH_SLOTS or limit < 0:
        raise CommandError("ERR Invalid slot or number of keys")
    shard, page = own_shard(client, keyspace, slot), Page(next=b"")
    count, body = 0, bytearray()
    while shard is not None and page.next is not None and count < limit:
        (reply,) = await client.run_checked([(shard, [b"shard", b"slot", arguments[2], page.next])])
        page = decode(reply, Page)
        keys = page.keys[: limit - count]
        count += len(keys)
        body += b"".join(map(bulk, keys))
        client.session.context.budget.check_reply(len(body))
    return b"*%d\r\n" % count + body


def own_shard(client: ShardClient, keyspace: KeyspaceDefinition, slot: int) -> ShardId | None:
    """Return a slot's shard, or None if another member serves it. Raises CLUSTERDOWN if no member does."""
    shard_map = client.session.context.api.node.shards.map
    shard = keyspace.id, slot * placement_of(keyspace).shards // HASH_SLOTS
    return shard if master_of(shard_map, shard).node == shard_map.me else None


SLOT_COMMANDS = {"cluster|countkeysinslot": count_keys, "cluster|getkeysinslot": get_keys}
