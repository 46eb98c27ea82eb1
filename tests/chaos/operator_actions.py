"""The only manual repairs that a chaos run may perform.

A node is permanently lost if its whole data directory, including its keys, is gone. As the README describes, the
operator then replaces it in explicit voter lists and forgets it. If both sides of a partition defined a keyspace
differently, the operator keeps one definition. Everything else, such as a restored voter, must recover
automatically.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from peernode.client import Client, PeernodeError
from peernode.responses import Keyspace

from .coordinated_clients import BANK, VAULT

KEEP = re.compile(r"peernode keyspace keep (\S+) --id (\w+)")


def perform_repairs(client: Client, ids: Mapping[str, str]) -> Iterator[str]:
    """Perform the operator's repairs and yield a line for each. `ids` maps the existing nodes' names to ids."""
    for name in (BANK, VAULT):
        if voters := next_voters(client.keyspace(name), ids):
            yield attempt(f"name voters of {name}", partial(client.set_voters, name, voters))
    for member in client.members():
        if member["id"] not in ids.values() and member["state"] == "dead":
            yield attempt(
                f"forget {member['name']}", partial(client.call, "cluster.forget", name=member["id"])
            )
    for name, id_ in set(KEEP.findall(" ".join(client.health()["reasons"]))):
        if name != "locks":  # peernode creates that keyspace, and has to choose by itself
            yield attempt(f"keep {name} {id_}", partial(client.keep_keyspace, name, id_))


def attempt(what: str, act: Callable[[], object]) -> str:
    try:
        act()
    except PeernodeError as error:
        return f"{what}: {error.message}"
    return f"{what}: done"


def next_voters(keyspace: Keyspace, ids: Mapping[str, str]) -> list[str]:
    """Return a voter list with lost nodes replaced by spare ones, or an empty list if no voter is lost."""
    named = [voter["id"] for voter in keyspace["voters"]]
    staying = [voter for voter in named if voter in ids.values()]
    spare = sorted(set(ids.values()) - set(named))
    return [] if staying == named else (staying + spare)[: len(named)]
