"""Starts a watch over when its keyspace's name has come to mean another keyspace.

A watch reads one keyspace id. A name gets another id when its keyspace is created with a policy or with shards, or is
dropped. An application that starts before that would otherwise watch the wrong keys in silence.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from peernode.protocol.core.effects import NewChanges
from peernode.protocol.errors import RequestError
from peernode.protocol.tokens.watch import RESYNC_TOKEN

from ..api.api import Api, FeatureState
from ..api.data.watch import KvWatch, WatchResponse
from ..api.rpc_types import Responder
from ..api.subscriptions import NotificationSink, Subscription

StartWatch = Callable[[Api, KvWatch, Responder[WatchResponse], NotificationSink], None]
"""Handles `kv.watch` for any kind of keyspace."""


class NamedWatch(msgspec.Struct):
    """A client's watch, and the id of the keyspace that it reads."""

    start: StartWatch
    params: KvWatch
    sink: NotificationSink
    keyspace: int | None


def following_name(start: StartWatch) -> StartWatch:
    """Return a handler of `kv.watch` whose watches send `resync` and a new listing when their name changes hands."""

    def watch(api: Api, params: KvWatch, respond: Responder[WatchResponse], sink: NotificationSink) -> None:
        def on_response(response: Any) -> None:
            if isinstance(response, dict) and (subscription := sink.find(response["watch"])):
                restart = replace(params, token=RESYNC_TOKEN, changes_only=False, after=None)
                named = NamedWatch(start, restart, sink, keyspace_id(api, params.keyspace))
                WATCH_NAMES.get(api).add(subscription, named)
            respond(response)

        start(api, params, on_response, sink)

    return watch


class WatchNames:
    """The watches of this node's clients, by their subscriptions."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._watches: dict[Subscription, NamedWatch] = {}
        self._checked_version = -1
        api.runtime.subscribe(NewChanges, lambda _: self.check())

    def add(self, subscription: Subscription, watch: NamedWatch) -> None:
        self._watches[subscription] = watch
        watch.sink.call_on_close(subscription, lambda: self._watches.pop(subscription))

    def check(self) -> None:
        """Restart the watches whose keyspace has changed. This costs nothing unless a definition has changed."""
        if (version := self._api.store.queries.keyspaces_version) == self._checked_version:
            return
        self._checked_version = version
        for subscription, watch in list(self._watches.items()):
            if (keyspace := keyspace_id(self._api, watch.params.keyspace)) not in (None, watch.keyspace):
                self._restart(subscription, watch, keyspace)

    def _restart(self, subscription: Subscription, watch: NamedWatch, keyspace: int | None) -> None:
        close_previous = subscription.on_close

        def on_response(response: object) -> None:
            if not isinstance(response, RequestError):
                watch.keyspace = keyspace
                close_previous()
            elif response.retryable:
                self._checked_version = -1

        with watch.sink.reusing(subscription):
            watch.start(self._api, watch.params, on_response, watch.sink)


WATCH_NAMES = FeatureState(WatchNames)


def keyspace_id(api: Api, name: str) -> int | None:
    """Return the id of the keyspace with this name, or None while the name cannot be used."""
    resolved = api.node.shards.find(name) or api.store.queries.resolve(name)
    return None if isinstance(resolved, RequestError) else resolved.id
