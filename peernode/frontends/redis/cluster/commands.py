"""The CLUSTER command, and the command table of the Redis Cluster port.

Replicas are not listed. A member is the primary of some shards and a replica of others, which Redis Cluster cannot
express: clients would take such a member for a replica only, and leave its keys out of their scans.
"""

from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import HASH_SLOTS, hash_slot

from ....features.sharding.redis_addresses import Master, find_masters
from ....features.sharding.routing import shards_of
from ..commands.command_info import introspection_command
from ..commands.info import reply_ok
from ..commands.table import COMMANDS
from ..resp.encoder import EMPTY_ARRAY, ZERO, CommandError, array, bulk, excerpt, number, simple
from ..session import Command, RedisSession, command_group
from .client_maps import GIVEN_MAPS
from .topology import not_sharded_error, redis_id, slots_by_master


def sharded_keyspace(session: RedisSession) -> KeyspaceDefinition:
    if (keyspace := session.context.api.node.shards.find(session.database.name)) is None:
        raise not_sharded_error(session.database.name)
    return keyspace


def masters_of(session: RedisSession) -> dict[Master, list[range]]:
    return slots_by_master(session.context.api, sharded_keyspace(session))


def give_map(session: RedisSession, *, lists_idle: bool) -> dict[Master, list[range]]:
    """Return the masters that a client is to learn of, and remember that it has. Idle ones have no slots."""
    masters = {master: ranges for master, ranges in masters_of(session).items() if ranges or lists_idle}
    GIVEN_MAPS.get(session.context.api).record(session, (master.node for master in masters))
    return masters


def slots(session: RedisSession, _: list[bytes]) -> bytes:
    def describe(master: Master) -> bytes:
        return array(
            [
                bulk(master.host.encode()),
                number(master.port),
                bulk(redis_id(master.node)),
                session.encode_map({}),
            ]
        )

    masters = give_map(session, lists_idle=False)
    rows = sorted((span[0], span[-1], master) for master, ranges in masters.items() for span in ranges)
    return array([array([number(first), number(last), describe(master)]) for first, last, master in rows])


def shards(session: RedisSession, _: list[bytes]) -> bytes:
    def encode(**fields: bytes) -> bytes:
        return session.encode_map(
            {bulk(name.replace("_", "-").encode()): value for name, value in fields.items()}
        )

    def describe(master: Master, ranges: list[range]) -> bytes:
        host = bulk(master.host.encode())
        node = encode(
            id=bulk(redis_id(master.node)),
            port=number(master.port),
            **({} if session.context.api.shared.certificate is None else {"tls_port": number(master.port)}),
            ip=host,
            endpoint=host,
            role=bulk(b"master"),
            replication_offset=ZERO,
            health=bulk(b"online"),
        )
        return encode(
            slots=array([number(slot) for span in ranges for slot in (span[0], span[-1])]),
            nodes=array([node]),
        )

    return array([describe(*slot_range) for slot_range in give_map(session, lists_idle=True).items()])


def nodes(session: RedisSession, _: list[bytes]) -> bytes:
    """List the masters, and as failed, the absent members that would take shards back.

    Lettuce follows a MOVED only to a node that it has seen here.
    """
    shard_map, masters = session.context.api.node.shards.map, give_map(session, lists_idle=True)

    def describe(master: Master) -> str:
        flags, link = ("master", "connected") if master in masters else ("master,fail", "disconnected")
        address = f"{master.host}:{master.port}@{master.peer_port}"
        served = "".join(f" {span[0]}-{span[-1]}" for span in masters.get(master, ()))
        myself = "myself," if master.node == shard_map.me else ""
        return f"{redis_id(master.node).decode()} {address} {myself}{flags} - 0 0 0 {link}{served}\n"

    shards = shards_of(sharded_keyspace(session))
    expected = find_masters(shard_map, {node for shard in shards for node in shard_map.assigned(shard)})
    taken = {master.address for master in masters}  # a replaced member has the address of its successor
    failed = [master for master in expected if master.address not in taken]
    return session.encode_verbatim("".join(map(describe, [*masters, *failed])))


def info(session: RedisSession, _: list[bytes]) -> bytes:
    masters = masters_of(session) if session.database.is_sharded else {}
    served = sum(len(span) for ranges in masters.values() for span in ranges)
    fields = {
        "state": "ok" if served == HASH_SLOTS else "fail",
        "slots_assigned": served,
        "slots_ok": served,
        "slots_pfail": 0,
        "slots_fail": 0,
        "known_nodes": len(masters) or 1,
        "size": sum(map(bool, masters.values())),
        "current_epoch": 0,
        "my_epoch": 0,
        "stats_messages_sent": 0,  # these two count messages of Redis's cluster bus, which is not used
        "stats_messages_received": 0,
    }
    return session.encode_verbatim("".join(f"cluster_{name}:{value}\r\n" for name, value in fields.items()))


def keyslot(_: RedisSession, arguments: list[bytes]) -> bytes:
    return number(hash_slot(arguments[2]))


def myid(session: RedisSession, _: list[bytes]) -> bytes:
    return bulk(redis_id(session.context.api.node.node_id))


def replicas(session: RedisSession, arguments: list[bytes]) -> bytes:
    if all(redis_id(master.node) != arguments[2] for master in masters_of(session)):
        raise CommandError(f"ERR Unknown node {excerpt(arguments[2])}")
    return EMPTY_ARRAY


def help_(_: RedisSession, __: list[bytes]) -> bytes:
    lines = (
        "CLUSTER <subcommand> [<arg> ...]. Subcommands are:",
        *sorted(name.decode().upper() for name in CLUSTER_COMMANDS[b"cluster"].subcommands),
        "peernode assigns the slots itself; see: peernode keyspace rebalance --help",
    )
    return array(list(map(simple, lines)))


CLUSTER_COMMANDS: dict[bytes, Command] = dict(COMMANDS)

for _command in (
    introspection_command(CLUSTER_COMMANDS),
    command_group(
        "cluster",
        Command("cluster|slots", 2, slots),
        Command("cluster|shards", 2, shards),
        Command("cluster|nodes", 2, nodes),
        Command("cluster|info", 2, info),
        Command("cluster|keyslot", 3, keyslot),
        Command("cluster|myid", 2, myid),
        Command("cluster|myshardid", 2, myid),  # to Redis, a master without replicas is one shard
        Command("cluster|replicas", 3, replicas),
        Command("cluster|slaves", 3, replicas),
        Command("cluster|help", 2, help_),
        # The router replies to these two (slot_keys.py).
        Command("cluster|countkeysinslot", 3, may_block=True),
        Command("cluster|getkeysinslot", 4, may_block=True),
    ),
    *(Command(name, 1, reply_ok) for name in ("readonly", "readwrite", "asking")),
):
    CLUSTER_COMMANDS[_command.name.encode()] = CLUSTER_COMMANDS[_command.name.upper().encode()] = _command
