"""Lets a visitor read their own writes on any machine, by a session token in a cookie."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from http import HTTPStatus
from typing import Any

from django.conf import settings
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpResponse
from django.utils.deprecation import MiddlewareMixin

from ..client import Client, PeernodeError
from .cache import Cache
from .visit import VISIT, Visit

COOKIE = "peernode_token"
COOKIE_AGE_S = 300
"""How long a visitor's writes are awaited. If they have died with their machine, a new login then works."""
TOKEN_WAIT_S = 0.25
SAFE_METHODS = ("GET", "HEAD", "OPTIONS", "TRACE")


class ReadYourWrites(MiddlewareMixin):
    """Waits briefly for the visitor's last writes, and answers 503 if a view fails because of an outage.

    It must come before Django's middleware for sessions, so that its cookie covers the saved session.
    """

    @cached_property
    def _node(self) -> Client:
        for alias in (settings.SESSION_CACHE_ALIAS, *caches):
            if isinstance(cache := caches[alias], Cache):
                return cache.node
        raise ImproperlyConfigured("ReadYourWrites needs a cache with the backend peernode.django.Cache")

    def process_request(self, request: Any) -> None:
        VISIT.set(visit := Visit())
        if token := request.COOKIES.get(COOKIE):
            try:
                self._node.token(after=token, wait=TOKEN_WAIT_S)
            except PeernodeError as error:
                visit.awaited_token = token if error.retryable else None

    def process_exception(self, request: Any, error: Exception) -> Any:
        if not (isinstance(error, PeernodeError) and error.retryable) or settings.DEBUG:
            return None
        text = "The service is unavailable. Please try again.\n"
        return HttpResponse(text, "text/plain", HTTPStatus.SERVICE_UNAVAILABLE, headers={"Retry-After": "1"})

    def process_response(self, request: Any, response: Any) -> Any:
        visit = VISIT.get() or Visit()
        VISIT.set(None)
        may_have_written = visit.has_written or request.method not in SAFE_METHODS
        # A token that is still awaited stays, because this node's token would not cover its writes.
        if may_have_written and visit.awaited_token is None:
            with suppress(PeernodeError):  # the work is done, so the request must not fail now
                response.set_cookie(
                    COOKIE,
                    self._node.token(),
                    max_age=COOKIE_AGE_S,
                    path=settings.SESSION_COOKIE_PATH,
                    domain=settings.SESSION_COOKIE_DOMAIN,
                    secure=settings.SESSION_COOKIE_SECURE,
                    httponly=True,
                    samesite=settings.SESSION_COOKIE_SAMESITE,
                )
        return response
