"""Answers to `kv.get` that are sent again as they are (see api/ready.py)."""

from __future__ import annotations

from typing import Any, cast

import msgspec

from peernode.protocol.effects import Entry
from peernode.protocol.keyspaces.names import DEFAULT_KEYSPACE

from ...api.api import Api
from ...api.kv import Item
from ...api.ready import Answers
from .rpc import encode


class ReadyGets:
    """Takes part where `kv.get` has an answer, and finds it when it is asked the same again."""

    def __init__(self, api: Api) -> None:
        self._answers: Answers[msgspec.Raw] = Answers(api)
        api.on_read = self._keep
        self._api = api

    def find(self, message: Any) -> msgspec.Raw | None:
        """The answer to a request, where it is ready: as our own clients ask, without a word too many."""
        try:
            kind, _, method, (asked,) = message
            if method != "kv.get" or kind != 0:
                return None
            if len(asked) > 2:
                return None
            found = self._answers.find(
                DEFAULT_KEYSPACE if len(asked) == 1 else asked["keyspace"], asked["key"]
            )
        except (TypeError, ValueError, KeyError, AttributeError):
            return None  # the method will see what was meant
        if found is not None:
            self._api.requests += 1
            if self._api.meter is not None:
                self._api.meter.answered_at_once(method)
        return found

    def _keep(self, keyspace: str, entry: Entry, view: Item) -> Item:
        packed = encode(view)
        answer = msgspec.Raw(packed)
        self._answers.keep(keyspace, entry, answer, len(packed))
        return cast("Item", answer)  # it is sent as it is
