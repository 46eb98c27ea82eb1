"""What may fail in a cluster with a witness, in words: whoever has set one up wants to know that it is of use."""

from __future__ import annotations

from peernode.protocol.commit.transaction import majority
from peernode.protocol.keyspaces.picking import pick
from peernode.protocol.membership.table import State
from peernode.protocol.types import NodeId

from .api import Api
from .names import name_of

KEYSPACES_NAMED_MAX = 5


def may_fail(api: Api) -> list[str]:
    """Empty where there is no witness."""
    candidates = api.node.candidates()
    witnesses = sorted(it.name for it in candidates if it.is_witness)
    if not witnesses:
        return []
    served: dict[tuple[NodeId, ...], list[str]] = {}
    for keyspace in api.node.keyspaces():
        if voters := tuple(sorted(it.node for it in api.node.voters(keyspace.id))):
            served.setdefault(voters, []).append(keyspace.name)
    if not served and isinstance(picked := pick(candidates), tuple):
        served[tuple(it.node for it in picked)] = ["locks and transactions"]
    return [
        *(margin(api, voters, sorted(names)) for voters, names in served.items()),
        *(
            f"{name} is a witness: it votes, and holds no keys but those that voters decide"
            for name in witnesses
        ),
    ]


def margin(api: Api, voters: tuple[NodeId, ...], keyspaces: list[str]) -> str:
    members = api.node.members
    here = [
        it for it in voters if it == api.node.node_id or (it in members and members[it].state is State.ALIVE)
    ]
    spare, names = len(here) - majority(len(voters)), ", ".join(sorted(name_of(api, it) for it in here))
    more = len(keyspaces) - KEYSPACES_NAMED_MAX
    what = ", ".join(keyspaces[:KEYSPACES_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
    if spare < 0:
        return f"{what}: nothing is decided, as only {len(here)} of {len(voters)} voters are here"
    return (
        f"{what}: any {spare} of {names} may fail" if spare else f"{what}: no voter may fail; here: {names}"
    )
