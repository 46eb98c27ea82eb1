"""The method `kv.keepalive`, which deletes the ephemeral keys of a client that has stopped running.

A paused process keeps its connection open, and with it a key that says that its health check passes. A keepalive
does not pass through the store, so a client that keeps running causes no writes.
"""

from typing import Annotated, Any, TypedDict

import msgspec
import trio

from peernode.protocol.inputs import OwnerDisconnected

from ..api import Api, FeatureState
from ..rpc_types import Params, Responder
from ..subscriptions import NotificationSink

READ_DELAY_S = 0.1
"""How long a timer that has expired waits for a request that arrived while the daemon itself was paused."""


class KvKeepalive(Params, frozen=True):
    within_ms: Annotated[int, msgspec.Meta(ge=1)]


class KeepaliveResponse(TypedDict):
    """`renewed` is false on a connection's first call, and if its keys were deleted since its previous call."""

    renewed: bool


class KeepaliveTimer:
    """Deletes the ephemeral keys of one connection if it has not been restarted in time.

    After that, the timer is inactive until it is restarted, or until the connection writes another ephemeral key.
    """

    def __init__(self) -> None:
        self.is_running = self._is_resting = False
        self.lifetime, self._waiting = trio.CancelScope(), trio.CancelScope()

    def restart(self, within_s: float) -> None:
        self.is_running, self._within_s = True, within_s
        self._waiting.cancel()

    def wake(self) -> None:
        if self._is_resting:
            self._waiting.cancel()

    async def run(self, api: Api, owner: NotificationSink) -> None:
        with self.lifetime:
            while True:
                self._is_resting = False
                with trio.CancelScope() as self._waiting:
                    await trio.sleep(self._within_s)
                    await trio.sleep(READ_DELAY_S)
                    self.is_running, self._is_resting = False, True
                    api.dispatch(OwnerDisconnected(owner))
                    await trio.sleep_forever()


TIMERS: FeatureState[dict[NotificationSink, KeepaliveTimer]] = FeatureState(lambda _: {})


def keepalive(
    api: Api, params: KvKeepalive, respond: Responder[KeepaliveResponse], sink: NotificationSink
) -> None:
    timers = TIMERS.get(api)
    if (timer := timers.get(sink)) is None:
        timer = timers[sink] = KeepaliveTimer()
        api.runtime.nursery.start_soon(timer.run, api, sink)
        sink.call_on_close(KeepaliveTimer, lambda: timers.pop(sink).lifetime.cancel())
    renewed = timer.is_running
    timer.restart(params.within_ms / 1000)
    respond({"renewed": renewed})


def with_timer(api: Api, owner: NotificationSink, respond: Responder[Any]) -> Responder[Any]:
    """Activate the keepalive timer of a connection that writes an ephemeral key, and return a wrapped `respond`.

    The wrapper activates the timer again, because the write may have had to wait.
    """

    def wake() -> None:
        if (timer := TIMERS.get(api).get(owner)) is not None:
            timer.wake()

    def wake_and_respond(outcome: Any) -> None:
        wake()
        respond(outcome)

    wake()
    return wake_and_respond
