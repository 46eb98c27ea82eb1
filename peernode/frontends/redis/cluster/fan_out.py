"""The commands that consist of several steps on shards: KEYS, DBSIZE, FLUSHDB, RANDOMKEY and WATCH.

If a shard is unavailable, the command fails. It never returns a partial result.
"""

from collections.abc import Callable

import msgspec

from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.keyspaces.placement import ShardId

from ....features.sharding.services import UNKNOWN_RESULT
from ..commands.keys import check_flush
from ..database import to_command_error
from ..resp.encoder import OK, bulk, number
from .forwarder import ShardClient
from .shard_commands import Page

PARALLEL_SHARDS_MAX = 32
"""How many shards are asked for a page at a time."""


async def keys(client: ShardClient, shards: list[ShardId], arguments: list[bytes]) -> bytes:
    body = bytearray()

    def append(page: Page) -> int:
        body.extend(b"".join(map(bulk, page.keys)))
        client.session.context.budget.check_reply(len(body))
        return len(page.keys)

    count = await sum_pages(client, shards, [b"keys", arguments[1]], append)
    return b"*%d\r\n" % count + body


async def dbsize(client: ShardClient, shards: list[ShardId], _: list[bytes]) -> bytes:
    return number(await sum_pages(client, shards, [b"count"], lambda page: page.count))


async def flush(client: ShardClient, shards: list[ShardId], arguments: list[bytes]) -> bytes:
    check_flush(arguments)
    await sum_pages(client, shards, [b"flush"], lambda _: 0, is_write=True)
    return OK


async def randomkey(client: ShardClient, shards: list[ShardId], arguments: list[bytes]) -> bytes:
    for shard in client.session.frontend.rng.sample(shards, len(shards)):
        (reply,) = await client.run_checked([(shard, arguments)])
        if reply != client.session.null:
            return reply
    return client.session.null


async def watch(client: ShardClient, shard: ShardId, names: list[bytes]) -> bytes:
    """Fetch the versions of keys from their primary. EXEC sends them back to be compared."""
    session = client.session
    new = [key for key in dict.fromkeys(names) if (session.database, key) not in session.watched]
    session.reserve(new)
    replies = await client.run_checked([(shard, [b"shard", b"version", key]) for key in new])
    for key, reply in zip(new, replies, strict=True):
        session.watched[session.database, key] = decode(reply, bytes)
    return OK


async def sum_pages(
    client: ShardClient,
    shards: list[ShardId],
    step: list[bytes],
    on_page: Callable[[Page], int],
    *,
    is_write: bool = False,
) -> int:
    """Repeat a subcommand of SHARD until it has covered all keys, and return the sum of the results of `on_page`."""
    total, positions = 0, dict.fromkeys(shards, b"")
    while group := list(positions)[:PARALLEL_SHARDS_MAX]:
        requests = [(shard, [b"shard", *step, positions.pop(shard)]) for shard in group]
        for shard, reply in zip(group, await client.run_checked(requests, is_write=is_write), strict=True):
            total += on_page(page := decode(reply, Page))
            if page.next is not None:
                positions[shard] = page.next
    return total


def decode[T](reply: bytes, result_type: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(reply, type=result_type)
    except DECODE_ERRORS:
        raise to_command_error(UNKNOWN_RESULT) from None


DATABASE_COMMANDS = {
    "keys": keys,
    "dbsize": dbsize,
    "flushdb": flush,
    "flushall": flush,
    "randomkey": randomkey,
}
