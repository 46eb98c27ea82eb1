"""The channels of the leaf link. An end ignores the channels that it does not know."""

from collections.abc import Callable
from functools import partial

from ...api.api import Api
from .blob_channel import BlobChannel
from .core_channel import CoreChannel
from .member_news import NewsReceiver, NewsSender
from .request_channel import RequestForwarder, RequestReceiver
from .sender_reports import ReportReceiver, ReportSender
from .summary_channel import HealthCheck, SummaryReceiver, SummarySender
from .switchboard import SWITCHBOARD, ChannelHandler

Create = Callable[[Api, int], ChannelHandler]


def open_channels(api: Api, check_health: HealthCheck) -> None:
    """Create this node's handler for each channel of the leaf link. Members and leaves use different classes."""
    channels: dict[int, tuple[Create, Create]] = {
        0: (CoreChannel, CoreChannel),
        1: (NewsSender, NewsReceiver),
        2: (SummaryReceiver, partial(SummarySender, check_health=check_health)),
        3: (BlobChannel, BlobChannel),
        4: (RequestForwarder, RequestReceiver),
        5: (ReportReceiver, ReportSender),
    }
    SWITCHBOARD.get(api).handlers = {
        number: (on_leaf if api.node.config.is_leaf else on_member)(api, number)
        for number, (on_member, on_leaf) in channels.items()
    }
