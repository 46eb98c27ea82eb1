"""Sessions in the cache. Django's own engine takes any error for an unknown session, and logs its visitor out."""

from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends import cache

from ..client import Client, PeernodeError
from ..client.locations import patiently
from ..responses import CaughtUp
from .cache import Cache
from .visit import TOKEN_WAIT_S, UNKNOWN_TOKEN, VISIT

ENDED = ".ended"
"""The suffix of a key that marks a session as ended. A machine that is cut off may write the session itself again."""


class SessionStore(cache.SessionStore):
    """Uses the keys and values of `django.contrib.sessions.backends.cache`. An outage fails the request."""

    _cache: Any
    _session_key: str | None
    _was_missing = False

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        if isinstance(self._cache, Cache):
            self._cache = self._cache.for_sessions()

    def load(self) -> dict[str, Any]:
        data, visit = self._read(), VISIT.get()
        if data is None and visit is not None and visit.session_token and isinstance(self._cache, Cache):
            # The session may be among the writes that have not arrived, so its absence proves nothing yet.
            patiently(partial(catch_up, self._cache.node, visit.session_token))
            data = self._read()
        if data is None:
            self._session_key, self._was_missing = None, True
        return data or {}

    def _read(self) -> dict[str, Any] | None:
        found = self._cache.get_many([key := self.cache_key, key + ENDED])
        return None if key + ENDED in found else found.get(key)

    def delete(self, session_key: str | None = None) -> None:
        if ended := session_key or self.session_key:
            self._cache.set(self.cache_key_prefix + ended + ENDED, 1, 2 * settings.SESSION_COOKIE_AGE)
        super().delete(session_key)

    async def adelete(self, session_key: str | None = None) -> None:
        await sync_to_async(self.delete)(session_key)

    async def aload(self) -> dict[str, Any]:
        return await sync_to_async(self.load)()

    def is_empty(self) -> bool:
        """Keep the cookie of an unknown session, because a machine that is cut off may still have that session."""
        return bool(super().is_empty()) and not (self._was_missing and not self.modified)


def catch_up(node: Client, token: str) -> None:
    """Wait for the writes of a token. Raise `PeernodeError` if they may exist, but have not arrived."""
    if token != UNKNOWN_TOKEN:
        try:
            node.token(after=token, wait=TOKEN_WAIT_S)
            return
        except PeernodeError as error:
            if not error.retryable:
                return
    # If this node has all that all members have, the writes are lost, or the token is from another cluster.
    if (state := node.call("sync.wait", keyspaces=[]))["unreachable"] or is_behind(state):
        text = "the session may be on a member whose writes have not arrived"
        raise PeernodeError(text, code="unavailable", retryable=True)


def is_behind(state: CaughtUp) -> bool:
    return any(part["state"] == "behind" for part in state["missing"])
