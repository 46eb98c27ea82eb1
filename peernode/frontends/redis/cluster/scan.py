"""SCAN of a sharded database, which visits the shards one after the other.

From its lowest bits up, a cursor consists of the index of a shard, the primary's cursor within it, and a flag.
A replica does not recognize the cursor of another one, so the scan of a shard starts over if its primary changes.
"""

import re
from collections.abc import Awaitable, Callable

from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.limits import SHARDS_MAX

from ....features.sharding.routing import shards_of
from ....features.sharding.services import UNKNOWN_RESULT
from ..database import to_command_error
from ..resp.encoder import EMPTY_ARRAY, CommandError, array, bulk
from ..scan_cursors import SHARD_CURSOR_END, parse_cursor
from .forwarder import ShardClient

EXTENDED = SHARD_CURSOR_END * SHARDS_MAX
"""The flag of a scan that covers shards of other members, for a client that does not know those (client_maps.py)."""
REPLY = re.compile(rb"\*2\r\n\$\d+\r\n(\d{1,20})\r\n(\*\d{1,20}\r\n.*)", re.DOTALL)


class ShardScanner:
    """Runs the SCAN commands of one client."""

    def __init__(self, client: ShardClient) -> None:
        self._client = client
        self._started_with: dict[int, list[ShardId]] = {}
        """The shards with which the client's last scan started, by its flag. It covers them even if they move."""

    async def scan(
        self,
        keyspace: KeyspaceDefinition,
        own: list[ShardId],
        extend: Callable[[], Awaitable[list[ShardId]]],
        arguments: list[bytes],
    ) -> bytes:
        """Return a page of the shards `own`, and of the further ones that `extend` returns when a scan starts."""
        cursor, every = parse_cursor(arguments[1]), shards_of(keyspace)
        flag, (position, index) = cursor & EXTENDED, divmod(cursor % EXTENDED, SHARDS_MAX)
        if index >= len(every):
            raise CommandError("ERR invalid cursor")
        if not cursor:
            shards = await extend()
            flag = EXTENDED if shards != own else 0
            self._started_with[flag] = shards
        # A client with a pool may continue on another connection. It may get keys twice, but must miss none.
        covered = {*own, *self._started_with.get(flag, every if flag else ())}
        remaining = [shard for shard in every[index:] if shard in covered or (cursor and shard[1] == index)]
        if not remaining:
            return array([bulk(b"0"), EMPTY_ARRAY])
        shard, *later = remaining
        position, keys = await self._read_page(shard, position, arguments[2:])
        if position:
            cursor = flag + position * SHARDS_MAX + shard[1]
        else:
            cursor = flag + later[0][1] if later else 0
        return array([bulk(b"%d" % cursor), keys])

    async def _read_page(self, shard: ShardId, position: int, options: list[bytes]) -> tuple[int, bytes]:
        """Return the next position in a shard, and the array of keys before it."""
        (reply,) = await self._client.run_checked([(shard, [b"scan", b"%d" % position, *options])])
        if (page := REPLY.match(reply)) is None:
            raise to_command_error(UNKNOWN_RESULT)
        return int(page[1]), page[2]
