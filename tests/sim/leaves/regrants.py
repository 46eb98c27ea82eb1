"""Changes the grants of a leaf, and shows the keys that it keeps."""

from peernode.protocol.access.rights import Level
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE

from .world import World

COUNTER, SET, DOCUMENT = ("data", b"a/c"), ("data", b"a/s"), ("both", b"a/1")
WITHOUT_OWN = {b"prices/": Level.READ, b"shared/": Level.WRITE}


def shown(world: World) -> dict[bytes, bytes]:
    page = world.a.node.queries.root_store.scan(REFUSED_KEYSPACE, b"", None, 100, world.instant(world.a))
    return {entry.key: entry.value for entry in page.items}


def regrant(world: World, grants: dict[bytes, Level]) -> None:
    world.set_grants("a", grants)
    world.connect(world.a, world.members[0])
    world.advance(2)
