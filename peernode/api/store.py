"""store.check: whether this node's disk hides keys. store.seen: a person knows what it has lost."""

from __future__ import annotations

from typing import TypedDict

from peernode.protocol.errors import Refused
from peernode.protocol.keyspaces.names import MEMBERS

from ..engine.checks import Finding
from .api import Api
from .names import name_of
from .params import Answer, Empty, NoParams, Params


class StoreCheck(Params, frozen=True):
    """`fresh`: also where a check is so recent, for the time that it took, that it would do."""

    fresh: bool = False


class Seen(TypedDict):
    """What `node.health` said of the store, and says no more."""

    seen: list[str]


def check(api: Api, params: StoreCheck, answer: Answer[Empty]) -> None:
    """Answer when it is known that lists leave out no key, but for damaged ones, which they name."""

    def reply(found: Finding) -> None:
        differing = [name_of(api, node) for node, is_mended in api.node.differing.items() if not is_mended]
        if not isinstance(found, int):
            answer(may_be_short(f"its store is damaged ({found})", "it mends that now"))
        elif found:
            answer(may_be_short(f"{found} keys are gone from its disk", "peernode health tells more soon"))
        elif differing:
            answer(may_be_short(f"{differing[0]} holds other entries", "they exchange what differs"))
        else:
            answer({})

    if api.node.why_blank is not None:
        answer(api.node.why_blank)
    elif api.runtime.checks is None:  # on a full disk, where a backup is wanted most
        answer({})
    else:
        api.runtime.checks.ask(reply, is_fresh=params.fresh)


def may_be_short(why: str, then: str) -> Refused:
    text = f"what this node lists may be short: {why}"
    return Refused("internal", text, f"{then}; ask again later, or another node: --node", retryable=True)


def seen(api: Api, _: NoParams, answer: Answer[Seen]) -> None:
    told = troubles(api)
    api.runtime.losses.seen()
    api.runtime.damage_seen |= api.runtime.damaged
    answer({"seen": told})


def troubles(api: Api) -> list[str]:
    """What is wrong with the disk, for people."""
    found = list(api.runtime.losses.told)
    unseen = api.runtime.damaged - api.runtime.damage_seen
    if any(keyspace == MEMBERS for keyspace, _ in unseen):
        found.append(
            "members of hashes, sets or sorted sets are damaged on the disk; peernode backup names their keys. "
            "Another node that has them repairs them, and so does replacing or deleting those keys"
        )
    if damaged := {slot for slot in unseen if slot[0] != MEMBERS}:
        key = min(damaged)[1].decode(errors="backslashreplace")
        found.append(
            f"entries are damaged on the disk, such as {key!r}; a write mends one, as does a member that has it"
        )
    return found
