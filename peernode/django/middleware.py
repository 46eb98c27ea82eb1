"""Lets a visitor read their own writes on any machine, by session tokens in cookies."""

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
from .visit import TOKEN_WAIT_S, UNKNOWN_TOKEN, VISIT, Visit

RECENT_COOKIE = "peernode_token"
"""Covers the visitor's last write. Every request waits briefly for it."""
RECENT_S = 300
SESSION_COOKIE = "peernode_session_token"
"""Covers the last write of the session, and lasts as long. Only a request whose session is missing waits for it."""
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
        VISIT.set(visit := Visit(request.COOKIES.get(SESSION_COOKIE)))
        if token := request.COOKIES.get(RECENT_COOKIE):
            try:
                self._node.token(after=token, wait=TOKEN_WAIT_S)
            except PeernodeError as error:
                visit.is_behind = error.retryable

    def process_exception(self, request: Any, error: Exception) -> Any:
        if not (isinstance(error, PeernodeError) and error.retryable) or settings.DEBUG:
            return None
        text = "The service is unavailable. Please try again.\n"
        return HttpResponse(text, "text/plain", HTTPStatus.SERVICE_UNAVAILABLE, headers={"Retry-After": "1"})

    def process_response(self, request: Any, response: Any) -> Any:
        visit = VISIT.get() or Visit()
        VISIT.set(None)
        session = response.cookies.get(settings.SESSION_COOKIE_NAME)
        ages = {} if session is None else {SESSION_COOKIE: session["max-age"]}
        # A token that is still awaited stays, because this node's token would not cover its writes.
        if (visit.has_written or request.method not in SAFE_METHODS) and not visit.is_behind:
            ages[RECENT_COOKIE] = RECENT_S
        try:
            token = self._node.token() if ages else ""
        except PeernodeError:  # the work is done, so the request must not fail now
            token = UNKNOWN_TOKEN
            ages.pop(RECENT_COOKIE, None)
        for name, age_s in ages.items():
            response.set_cookie(
                name,
                token,
                max_age=None if age_s == "" else age_s,
                path=settings.SESSION_COOKIE_PATH,
                domain=settings.SESSION_COOKIE_DOMAIN,
                secure=settings.SESSION_COOKIE_SECURE,
                httponly=True,
                samesite=settings.SESSION_COOKIE_SAMESITE,
            )
        return response
