"""Bundles the messages of all shard replicas, so that a turn costs one signature per peer rather than per shard."""

from collections.abc import Iterable, Iterator

import msgspec

from ....core.turn import Outgoing
from ....keyspaces.placement import ShardId
from ....limits import BATCH_BYTES_MAX
from ....types import LinkId, Payload
from .messages import ITEM_REGISTRY, ShardBulk, ShardControl, ShardItem

ITEM_OVERHEAD_BYTES = 32


class ShardOutbox:
    """Collects messages of shard replicas by link, and packs them into `ShardControl` and `ShardBulk` messages."""

    def __init__(self) -> None:
        self._items: dict[tuple[bool, LinkId], list[ShardItem]] = {}

    def add(self, shard: ShardId, links: Iterable[LinkId], payload: Payload) -> None:
        route = ITEM_REGISTRY.route_of(payload)
        item = (*shard, route.number, msgspec.msgpack.encode(payload))
        for link in links:
            self._items.setdefault((route.bulk, link), []).append(item)

    def messages(self) -> Iterator[Outgoing]:
        """Yield the bundles, control messages first. Links with the same items share a message and its signature."""
        links_by_items: dict[tuple[bool, tuple[ShardItem, ...]], list[LinkId]] = {}
        for (is_bulk, link), queued in sorted(self._items.items()):
            links_by_items.setdefault((is_bulk, tuple(queued)), []).append(link)
        for (is_bulk, items), links in links_by_items.items():
            for part in _split_into_frames(items):
                yield Outgoing(tuple(links), ShardBulk(part) if is_bulk else ShardControl(part))


def _split_into_frames(items: Iterable[ShardItem]) -> Iterator[list[ShardItem]]:
    part: list[ShardItem] = []
    size = 0
    for item in items:
        item_bytes = len(item[-1]) + ITEM_OVERHEAD_BYTES
        if part and size + item_bytes > BATCH_BYTES_MAX:
            yield part
            part, size = [], 0
        part.append(item)
        size += item_bytes
    yield part
