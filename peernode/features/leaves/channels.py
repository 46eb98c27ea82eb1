"""The channels of the leaf link. An end ignores the channels that it does not know."""

from __future__ import annotations

from collections.abc import Callable

from ...api.api import Api
from .blob_channel import BlobChannel
from .core_channel import CoreChannel
from .member_news import NewsReceiver, NewsSender
from .request_channel import RequestForwarder, RequestReceiver
from .summary_channel import SummaryReceiver, SummarySender
from .switchboard import SWITCHBOARD, ChannelHandler

Create = Callable[[Api, int], ChannelHandler]

CHANNELS: dict[int, tuple[Create, Create]] = {
    0: (CoreChannel, CoreChannel),
    1: (NewsSender, NewsReceiver),
    2: (SummaryReceiver, SummarySender),
    3: (BlobChannel, BlobChannel),
    4: (RequestForwarder, RequestReceiver),
}
"""The handlers of each channel on a member and on a leaf."""


def open_channels(api: Api) -> None:
    SWITCHBOARD.get(api).handlers = {
        number: (on_leaf if api.node.config.is_leaf else on_member)(api, number)
        for number, (on_member, on_leaf) in CHANNELS.items()
    }
