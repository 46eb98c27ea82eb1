"""A leaf that reads prices and writes sales."""

from contextlib import suppress

from peernode.client import PeernodeError

from ..e2e.harness.daemons import Daemon, Daemons
from ..e2e.harness.leaves import add_leaf
from ..e2e.harness.ordering import await_in_sync
from ..waiting import wait_until

GRANTS = ("read default prices/", "write default sales/")


def add_shop(daemons: Daemons, hub: Daemon) -> Daemon:
    """Enroll a leaf, and wait until it has the keys of all its grants. Until then, it refuses writes."""
    leaf = add_leaf(daemons, hub, "shop", *GRANTS)
    await_in_sync(leaf)
    return leaf


def put(daemon: Daemon, key: str) -> None:
    with daemon.connect() as node:
        node.put(key, "v")


def await_key(daemon: Daemon, key: str) -> None:
    def is_stored() -> bool:
        with suppress(PeernodeError), daemon.connect() as node:  # a leaf refuses until its range is filled
            return node.get(key) is not None
        return False

    wait_until(is_stored, what=f"{key} on {daemon.name}")


def check_both_directions(member: Daemon, leaf: Daemon, name: str) -> None:
    """Assert that a new price reaches the leaf, and that a new sale reaches the member."""
    put(member, f"prices/{name}")
    await_key(leaf, f"prices/{name}")
    put(leaf, f"sales/{name}")
    await_key(member, f"sales/{name}")


def listed_leaves(member: Daemon, *fields: str) -> list[tuple[object, ...]]:
    with member.connect() as node:
        return [tuple(leaf[field] for field in fields) for leaf in node.call("leaf.list")["items"]]
