"""The channels of the leaf link. An end ignores the channels that it does not know."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ..api.api import Api
from .blob_channel import BlobChannel
from .core_channel import CoreChannel
from .member_news import NewsReceiver, NewsSender
from .request_channel import RequestForwarder, RequestReceiver
from .summary_channel import SummaryReceiver, SummarySender
from .switchboard import SWITCHBOARD, ChannelHandler


class Channel(NamedTuple):
    """The handlers of a channel at both ends. Each is created once, with the number of its channel."""

    on_member: Callable[[Api, int], ChannelHandler]
    on_leaf: Callable[[Api, int], ChannelHandler]


CHANNELS = {
    0: Channel(CoreChannel, CoreChannel),
    1: Channel(NewsSender, NewsReceiver),
    2: Channel(SummaryReceiver, SummarySender),
    3: Channel(BlobChannel, BlobChannel),
    4: Channel(RequestForwarder, RequestReceiver),
}


def open_channels(api: Api) -> None:
    SWITCHBOARD.get(api).handlers = {
        number: (channel.on_leaf if api.node.config.is_leaf else channel.on_member)(api, number)
        for number, channel in CHANNELS.items()
    }
