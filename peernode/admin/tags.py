"""`node.tags`: read or change the key-value labels that this node advertises to all members."""

from typing import TypedDict
from unicodedata import normalize

import msgspec

from peernode.protocol.errors import Outcome
from peernode.protocol.membership.tags import ChangeTags
from peernode.protocol.outcomes import Done

from ..api.api import Api
from ..api.rpc_types import Params, Responder


class NodeTags(Params, frozen=True):
    """Parameters of `node.tags`. The tags in `remove` are removed before those in `set` are applied."""

    set: dict[str, str] = msgspec.field(default_factory=dict)
    remove: tuple[str, ...] = ()


class TagsResponse(TypedDict):
    tags: dict[str, str]


def tags(api: Api, params: NodeTags, respond: Responder[TagsResponse]) -> None:
    def on_outcome(outcome: Outcome) -> None:
        respond({"tags": dict(api.node.record.tags)} if isinstance(outcome, Done) else outcome)

    if not params.set and not params.remove:
        on_outcome(Done())
        return
    new_tags = tuple((to_nfc(key), to_nfc(value)) for key, value in params.set.items())
    api.dispatch(ChangeTags(on_outcome, new_tags, tuple(map(to_nfc, params.remove))))


def to_nfc(text: str) -> str:
    """Normalize text to Unicode NFC, so that different encodings of accented letters compare equal."""
    return normalize("NFC", text)
