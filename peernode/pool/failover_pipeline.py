"""Pipelined reads of a blocking `Cluster`, which continue on other nodes if the first one fails."""

from collections.abc import Callable, Iterable
from itertools import count
from typing import Any

from ..client.calls.requests import RpcRequest
from ..client.errors import NoDaemon, PeernodeError, TimedOut
from ..client.session_token import SESSION_RESET
from ..client.transport.channel import Channel
from .route import is_turned_away


class FailoverPipeline:
    """A `ReadPipeline` on `channel`. Once that has failed, each read is passed to `call`, which chooses a node."""

    def __init__(self, channel: Channel, call: Callable[[RpcRequest[Any]], Any]) -> None:
        self._channel, self._call = channel, call
        self._has_failed = False
        self._numbers = count()
        self._requests: dict[int, RpcRequest[Any]] = {}
        self._msgids: dict[int, int] = {}
        """The message id of each request that the channel has sent, by the number that `send` has returned."""

    def send(self, request: RpcRequest[Any]) -> int:
        number = next(self._numbers)
        self._requests[number] = request
        try:
            if not self._has_failed:
                self._msgids[number] = self._channel.send(request)
        except NoDaemon, TimedOut:
            self._fail()
        return number

    def wait_response(self, msgid: int) -> Any:
        request = self._requests.pop(msgid)
        if msgid in self._msgids:
            try:
                response = self._channel.wait_response(self._msgids.pop(msgid))
                if not is_turned_away(response):
                    return response
            except (NoDaemon, TimedOut) as failure:
                if SESSION_RESET in failure.details:
                    raise
            self._fail()
        try:
            return self._call(RpcRequest(request.method, request.params))
        except PeernodeError as error:
            return error

    def discard(self, msgids: Iterable[int]) -> None:
        self._channel.discard([self._msgids.pop(number) for number in msgids if number in self._msgids])

    def check_usable(self) -> None:
        self._channel.check_usable()

    def _fail(self) -> None:
        self._has_failed = True
        self.discard([*self._msgids])
