"""Sessions in the cache. Django's own engine takes any error for an unknown session, and logs its visitor out."""

from __future__ import annotations

from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends import cache

from .cache import Cache
from .middleware import TOKEN_WAIT_S
from .visit import VISIT, patiently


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
        data: dict[str, Any] | None = self._cache.get(self.cache_key)
        if data is None and (visit := VISIT.get()) is not None and visit.awaited_token is not None:
            # The session may be among the writes that have not arrived, so its absence proves nothing yet.
            patiently(lambda: self._cache.node.token(after=visit.awaited_token, wait=TOKEN_WAIT_S))
            data = self._cache.get(self.cache_key)
        if data is None:
            self._session_key, self._was_missing = None, True
        return data or {}

    async def aload(self) -> dict[str, Any]:
        return await sync_to_async(self.load)()

    def is_empty(self) -> bool:
        """Keep the cookie of an unknown session, because a machine that is cut off may still have that session."""
        return bool(super().is_empty()) and not (self._was_missing and not self.modified)
