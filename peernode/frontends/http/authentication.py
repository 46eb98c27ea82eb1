"""Decides who has sent an HTTP request, from Bearer (RFC 6750) or Basic (RFC 7617) credentials.

Each request is judged by its own Authorization header, because a proxy sends the requests of many users over one
connection. The connection keeps the login of its latest request, and is closed when that login ends.
"""

import re
from base64 import b64decode
from collections.abc import Callable
from dataclasses import replace
from hmac import compare_digest
from http import HTTPStatus
from typing import NamedTuple

from peernode.protocol.access.rows import PASSWORD_PREFIX, UserCredential
from peernode.protocol.errors import RequestError

from ...api.access.control import ACCESS, ClientOrigin, Login
from ...api.api import Api
from .messages import HttpError, HttpResponse

BASIC_CHALLENGE, BEARER_CHALLENGE = 'Basic realm="peernode", charset="UTF-8"', 'Bearer realm="peernode"'
PASSWORD_START = re.compile(rb"\b" + PASSWORD_PREFIX)

WRONG_TOKEN = RequestError(
    "not_allowed",
    "the token is missing or wrong",
    "send the token from --http-token-file in this header: Authorization: Bearer TOKEN",
)
PASSWORD_HINT = (
    "send a password from `peernode user password NAME` in this header: Authorization: Bearer PASSWORD"
)


class HttpCredentials(NamedTuple):
    """The content of an Authorization header. Only the scheme Basic has a user name."""

    scheme: bytes
    name: bytes
    secret: bytes

    @classmethod
    def parse(cls, header: bytes) -> HttpCredentials:
        scheme, _, secret = header.partition(b" ")
        if scheme.lower() != b"basic":
            return cls(scheme.lower(), b"", secret.strip())
        try:
            name, _, secret = b64decode(secret).partition(b":")
        except ValueError:
            name = secret = b""
        return cls(b"basic", name, secret)


class HttpAuthenticator:
    """Authenticates the requests of one connection, and calls `close` when its user loses a grant or the password.

    `token` is the shared token of --http-token-file, if there is one.
    """

    def __init__(self, api: Api, token: bytes | None, address: str, close: Callable[[], None]) -> None:
        self._api = api
        self._access = ACCESS.get(api)
        self._close = close
        self._token, self._origin = token, ClientOrigin("http", address)
        self._login: Login | None = None
        self._login_header = b""

    def authenticate(self, authorization: str) -> Login | None:
        """Return a request's login, or None if it is admitted without a user. Raises `HttpError` (401 or 503)."""
        header = authorization.encode("latin-1")
        if not self._can_reuse_login(header):
            self.log_out()
            if (login := self._identify(header)) is not None:
                self._login, self._login_header = login, header
                self._access.track(login, self._close)
        return self._login

    def log_out(self) -> None:
        """End the login, so that a request that is still waiting cannot outlive a later revocation."""
        if self._login is not None:
            self._access.untrack(self._login)
            self._login.end_reason = self._login.end_reason or "the client has left"
            self._login, self._login_header = None, b""

    def with_user_headers(self, response: HttpResponse) -> HttpResponse:
        """Keep a user's response out of all caches, and add the Bearer challenge to a refusal (RFC 6750, 3)."""
        if self._login is None:
            return response
        headers = {**response.headers, "cache-control": "no-store"}
        if response.status == HTTPStatus.FORBIDDEN:
            headers["www-authenticate"] = f'{BEARER_CHALLENGE}, error="insufficient_scope"'
        return replace(response, headers=headers)

    def _can_reuse_login(self, header: bytes) -> bool:
        node = self._api.node
        return (
            self._login is not None
            and compare_digest(header, self._login_header)
            and node.users_error is None
            and not self._login.credential.is_expired(node.time_ms(self._api.now()))
        )

    def _identify(self, header: bytes) -> Login | None:
        requires_user = self._api.node.config.requires_user
        if not (header or requires_user or self._token is not None):
            return None
        credentials = HttpCredentials.parse(header)
        name, secret = credentials.name.decode(errors="replace"), credentials.secret
        is_token = bool(secret) and self._token is not None and compare_digest(secret, self._token.strip())
        # The shared token is valid with any user name, even that of a user.
        names_user = self._is_password(secret) or (not is_token and self._mentions_user(header, credentials))
        if not (names_user or requires_user):
            if is_token or self._token is None:
                return None
            self._access.refuse_login(self._origin, "wrong_password" if header else "no_password")
            raise unauthorized(WRONG_TOKEN, credentials)
        outcome = self._access.authenticate(secret, self._origin, name) if header else None
        if outcome is None:
            error = self._access.refuse_login(self._origin, "wrong_password" if header else "no_password")
            raise unauthorized(RequestError(error.code, error.message, PASSWORD_HINT), credentials)
        if isinstance(outcome, RequestError):
            raise unauthorized(outcome, credentials) if outcome.code == "not_allowed" else HttpError(outcome)
        return outcome

    def _is_password(self, secret: bytes) -> bool:
        users = self._api.node.users
        return secret.startswith(PASSWORD_PREFIX) or users.has_seen_credential(
            UserCredential.of_password(secret).id
        )

    def _mentions_user(self, header: bytes, credentials: HttpCredentials) -> bool:
        """Return whether a client has tried to log in, even with a misplaced or quoted password.

        On a port without a token, such a client would otherwise silently get more rights than its user has.
        """
        parts = (header, credentials.name, credentials.secret)
        return self._api.node.users.user(credentials.name.decode(errors="replace")) is not None or any(
            PASSWORD_START.search(part) or self._is_password(part.strip(b"\"' \r\n")) for part in parts
        )


def unauthorized(error: RequestError, credentials: HttpCredentials) -> HttpError:
    """Return a 401 error that offers both schemes. Basic comes first, because browsers read only one challenge."""
    reason = ', error="invalid_token"' if credentials.scheme == b"bearer" else ""
    challenges = f"{BASIC_CHALLENGE}, {BEARER_CHALLENGE}{reason}"
    return HttpError(error, HTTPStatus.UNAUTHORIZED, {"www-authenticate": challenges})
