"""Finds out whether a `sql sync` bridge lacks changes that this node has, from the watch token in its report."""

from contextlib import closing, suppress
from typing import Any

import trio

from ....api.api import Api, FeatureState
from ....api.subscriptions import NotificationSink
from ....limits import DASHBOARD_BRIDGES_MAX
from ..api_adapter import call_method
from ..messages import HttpError

CATCH_UP_S = 1.5
"""How long one check reads this node's changes. The next one continues from there."""


class IncomingChanges:
    """Checks whether this node has changes after a bridge's watch token, by resuming that watch here.

    Each check continues where the last one for the same token has ended.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self._checked: dict[str, str] = {}

    async def exist(self, keyspace: str, token: str) -> bool | None:
        """Return whether the keyspace has changed after `token`, or None if that is unknown."""
        if any(
            definition.name == keyspace and definition.placement for definition in self._api.node.keyspaces()
        ):
            return None  # no bridge uses a sharded keyspace, and its watch would poll other members
        send, notifications = trio.open_memory_channel[dict[str, Any]](1)

        def on_notification(method: str, params: dict[str, Any], always: bool) -> bool:
            with suppress(trio.WouldBlock):
                send.send_nowait(params)
            return True

        params = {"keyspace": keyspace, "from": self._checked.get(token, token)}
        with (
            closing(NotificationSink(on_notification)) as sink,
            trio.move_on_after(CATCH_UP_S),
            suppress(HttpError),
        ):
            watch = await call_method(self._api, "kv.watch", params, sink)
            async for batch in notifications:
                if "events" not in batch or batch["events"]:  # the first is a `resync`
                    return True if "events" in batch else None
                self._remember(token, batch["token"])
                if not batch["more"]:
                    return False
                await trio.lowlevel.checkpoint()
                if subscription := sink.find(watch["watch"]):
                    subscription.on_drained()
        return None

    def _remember(self, token: str, checked: str) -> None:
        self._checked.pop(token, None)
        self._checked[token] = checked
        if len(self._checked) > DASHBOARD_BRIDGES_MAX:
            del self._checked[next(iter(self._checked))]


INCOMING_CHANGES = FeatureState(IncomingChanges)
