"""The methods `cut.open` and `cut.read`, which list keyspaces with voters as of one moment."""

from functools import partial
from typing import Annotated, TypedDict

import msgspec

from peernode.protocol.commit.cuts.component import CloseCut, CutOpened, OpenCut, ReadCut
from peernode.protocol.commit.cuts.scan import CutItem, CutPage
from peernode.protocol.errors import Outcome
from peernode.protocol.limits import KEYSPACES_MAX

from ..api.api import Api
from ..api.rpc_types import NoParams, Params, Responder
from ..api.subscriptions import NotificationSink

Names = Annotated[tuple[str, ...], msgspec.Meta(max_length=KEYSPACES_MAX)]


class CutOpen(Params, frozen=True):
    """Parameters of `cut.open`. Without `keyspaces`, it takes all except `skip`. `hold` lets it pause writers."""

    keyspaces: Names | None = None
    skip: Names = ()
    prefix: bytes = b""
    hold: bool = False


class CutOpenResponse(TypedDict):
    """The keyspaces of the cut, and the reason for each one that is left out."""

    keyspaces: list[str]
    failed: dict[str, str]


class CutReadResponse(TypedDict):
    """A page of (keyspace, key, value), in no order. The value of a damaged key is None."""

    items: list[CutItem]
    more: bool


def open_cut(api: Api, params: CutOpen, respond: Responder[CutOpenResponse], sink: NotificationSink) -> None:
    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, CutOpened):
            respond({"keyspaces": outcome.names, "failed": outcome.left_out})
        else:
            respond(outcome)

    if api.node.uplink is not None:  # a leaf has no keys that voters decide
        on_outcome(CutOpened([], {}))
        return
    api.dispatch(OpenCut(on_outcome, sink, params.keyspaces, params.skip, params.prefix, params.hold))
    sink.call_on_close(CloseCut, partial(api.dispatch, CloseCut(sink)))


def read_cut(api: Api, _: NoParams, respond: Responder[CutReadResponse], sink: NotificationSink) -> None:
    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, CutPage):
            respond({"items": outcome.items, "more": not outcome.is_last})
        else:
            respond(outcome)

    api.dispatch(ReadCut(on_outcome, sink))
