"""Serves the requests of one HTTP connection: checks who may send them, and passes them to their routes."""

from contextlib import suppress
from http import HTTPStatus
from urllib.parse import parse_qsl, unquote_to_bytes

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...api.access.control import ACCESS, ClientOrigin, Login
from ...api.api import Api
from ...limits import (
    HTTP_HEARTBEAT_S,
    HTTP_JSON_BYTES_MAX,
    HTTP_LARGE_RESPONSES_MAX,
    HTTP_STREAMS_BYTES_MAX,
    HTTP_STREAMS_MAX,
    REPLY_BYTES_ALWAYS,
)
from ...runtime.client_memory import Account
from ...runtime.connection_limit import Permits, Slot, host_client, user_client
from ..request_guard import REQUEST_GUARD
from .authentication import HttpAuthenticator, HttpCredentials, unauthorized
from .conditions import conditional_response, failed_precondition, precondition_error
from .config import HttpConfig
from .connection import HANG_UP_POLL_S, HttpConnection, HttpDisconnected
from .cross_origin import CROSS_ORIGIN, is_cross_origin
from .local_users import check_local_user
from .messages import JSON, HttpError, HttpRequest, HttpResponse, invalid
from .node_status import response_without_node
from .parser import RequestHead
from .routes import KEY, ROUTES, HttpRoute
from .streams import empty_stream, is_event_source

TOO_MANY_LARGE_RESPONSES = RequestError(
    "overloaded",
    f"this large response cannot be sent while {HTTP_LARGE_RESPONSES_MAX} clients are still reading large responses",
    "try again later, or ask for a smaller page with `limit`",
    retryable=True,
)
TOO_MANY_LARGE_REQUESTS = RequestError(
    "overloaded",
    f"this large request cannot be read while {HTTP_LARGE_RESPONSES_MAX} large requests or responses are in progress",
    "try again later, or send smaller requests",
    retryable=True,
)
HTTP_STREAM_BYTES = HTTP_STREAMS_BYTES_MAX // HTTP_STREAMS_MAX
"""What a stream counts towards the memory of all clients: its share of what the streams can leave unread."""
VARIABLE_PATHS = {route.path.partition("{")[0]: route.path for route in ROUTES if "{" in route.path}
"""The paths that end in a variable, by their fixed beginning."""
ROUTES_BY_PATH = {
    path: {route.verb: route for route in ROUTES if route.path == path}
    for path in {route.path for route in ROUTES}
}
HANG_UP_CHECK_S = 0.01
"""How long a POST runs before its connection is watched for a disconnect. Most end sooner, and save that cost."""


class HttpSession:
    """The request loop of one connection. `api` is None while the node starts or stops, when only the probes work.

    `large` has the permits to hold a large request or response.
    """

    def __init__(
        self, config: HttpConfig, api: Api | None, connection: HttpConnection, slot: Slot, large: Permits
    ) -> None:
        self._config = config
        self._api = api
        self._connection = connection
        self._large = large
        self._slot, self._host = slot, connection.client_host
        self._scope = trio.CancelScope()
        self._authenticator = (
            None if api is None else HttpAuthenticator(api, config.token, self._host, self._scope.cancel)
        )
        self._needs_local_check = config.token is None
        self._held_bytes = 0
        self._account = (
            None
            if api is None
            else Account(
                api.shared.client_memory, lambda: slot.client, self._scope.cancel, lambda: self._held_bytes
            )
        )

    async def serve(self) -> None:
        """Serve requests until the connection closes or its login ends, which also abandons the current request."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._close_on_timeout)
                    with suppress(HttpDisconnected):
                        while await self._serve_request():
                            self._large.release(self._connection)
                            self._hold(0)
                    nursery.cancel_scope.cancel()
        finally:
            if self._account is not None:
                self._account.close()
            self._large.release(self._connection)
            if self._authenticator is not None:
                self._authenticator.log_out()

    async def _close_on_timeout(self) -> None:
        await self._connection.wait_for_timeout()
        self._scope.cancel()

    async def _serve_request(self) -> bool:
        headers: dict[str, str] = {}
        try:
            head = await self._connection.read_head()
            headers = head.headers
            response = await self._handle_request(head)
            if len(response.body) > REPLY_BYTES_ALWAYS:
                self._reserve_large(TOO_MANY_LARGE_RESPONSES)
        except HttpError as problem:
            response = problem.response()
            if response.status == HTTPStatus.SERVICE_UNAVAILABLE and is_event_source(headers):
                response = empty_stream(problem.error.message)
        if self._authenticator is not None:
            response = self._authenticator.with_user_headers(response)
        self._hold(HTTP_STREAM_BYTES if response.stream else len(response.body))
        self._slot.is_idle = response.stream is None
        try:
            return await self._connection.respond(response)
        finally:
            response.on_end()

    async def _handle_request(self, head: RequestHead) -> HttpResponse:
        """Return the response of a request's route. The body is read only after the client is admitted."""
        api, headers = self._api, head.headers
        if api is not None:
            api.runtime.notice_suspend()
        path, _, query = head.target.partition("?")
        route, key = match_route(head.verb, path)
        login = None if route.is_probe else await self._admit(route, headers)
        self._hold(VALUE_BYTES_MAX if head.length is None else min(head.length, HTTP_JSON_BYTES_MAX))
        body = await self._connection.read_body(
            HTTP_JSON_BYTES_MAX if route.body_type == JSON else VALUE_BYTES_MAX,
            lambda: self._reserve_large(TOO_MANY_LARGE_REQUESTS),
        )
        self._slot.is_idle = False
        if route.is_probe:
            self._slot.login_checks = 0  # a load balancer keeps its connection, and never logs in
        if api is None:
            return response_without_node(route.path, self._config.activity)
        request = HttpRequest(key, parse_query(route, query), headers, body, login)
        check_needs(api, route, request)
        if route.verb == "GET":
            return conditional_response(headers, await route.handler(api, request))
        if not route.path.endswith(KEY) and (failed := failed_precondition(headers, None)) is not None:
            raise precondition_error(failed, hint="only the keys at /v1/kv/ have an ETag")
        if route.verb == "POST" or "wait" in request.query:
            if key.removesuffix(b"/") == b"event.request":  # a write, by contrast, needs no client that waits
                await self._connection.check_still_waiting()
            return await self._run_while_connected(api, route, request)
        return await route.handler(api, request)

    async def _admit(self, route: HttpRoute, headers: dict[str, str]) -> Login | None:
        """Check a request's host, origin and credentials, so that a forged request causes no password prompt."""
        check_host(self._config, headers)
        if self._api is None or self._authenticator is None:
            return None
        if route.verb != "GET" and is_cross_origin(headers):
            access, address = ACCESS.get(self._api), self._connection.client_host
            access.refusals["http", "cross_origin"] += 1
            access.log.audit(
                "audit.denied", frontend="http", address=address, method=route.name, why="cross_origin"
            )
            raise HttpError(CROSS_ORIGIN)
        login = self._authenticator.authenticate(headers.get("authorization", ""))
        if login is None and self._needs_local_check and not route.is_for_metrics:
            await self._admit_local_user(self._api, headers)
        if refusal := self._slot.log_in(user_client(login.user) if login else host_client(self._host)):
            raise HttpError(refusal)
        self._slot.is_idle = True  # until the body has arrived
        return login

    async def _admit_local_user(self, api: Api, headers: dict[str, str]) -> None:
        """Raise `HttpError` (401) unless the client's Unix user needs no credentials. One success is enough."""
        if refusal := await check_local_user(api, self._connection, self._config.socket_group):
            ACCESS.get(api).refuse_login(ClientOrigin("http", self._host), "unix_user")
            raise unauthorized(
                refusal, HttpCredentials.parse(headers.get("authorization", "").encode("latin-1"))
            )
        self._needs_local_check = False

    async def _run_while_connected(self, api: Api, route: HttpRoute, request: HttpRequest) -> HttpResponse:
        """Run a handler that can wait for hours, such as `event.request`, and stop if its client has left."""

        async def close_on_disconnect() -> None:
            await trio.sleep(HANG_UP_CHECK_S)
            await self._connection.wait_closed()
            with trio.move_on_after(HTTP_HEARTBEAT_S):  # some clients close their sending side and still read
                while True:
                    for sink in request.sinks:
                        if sink.on_hang_up and await self._connection.has_hung_up():
                            sink.hang_up()
                    await trio.sleep(HANG_UP_POLL_S)
            self._scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(close_on_disconnect)
            try:
                response = await route.handler(api, request)
            except HttpError as problem:
                response = problem.response()
            nursery.cancel_scope.cancel()
        return response

    def _hold(self, size: int) -> None:
        """Set the size of the request or response that is in progress."""
        before, self._held_bytes = self._held_bytes, size
        if self._account is not None and size != before:
            self._account.update()

    def _reserve_large(self, refusal: RequestError) -> None:
        if not self._large.take(self._connection, self._slot.sharer):
            raise HttpError(refusal)


def check_needs(api: Api, route: HttpRoute, request: HttpRequest) -> None:
    """Raise `HttpError` (403) if a user lacks a grant that the route needs, or the route declares no needs.

    On a leaf, the needs must also lie within its ranges.
    """
    if request.login is None and not api.node.config.is_leaf:
        return
    needs = route.needs(api, request) if callable(route.needs) else route.needs
    if refusal := REQUEST_GUARD.get(api).check(request.login, route.method or route.name, needs):
        raise HttpError(refusal)


def match_route(verb: str, path: str) -> tuple[HttpRoute, bytes]:
    """Return the matching route, and the key in the path if it has one. Raises `HttpError` (404 or 405)."""
    key = b""
    for prefix, template in VARIABLE_PATHS.items():
        if path.startswith(prefix) and path != prefix:
            path, key = template, unquote_to_bytes(path.removeprefix(prefix))
    if (routes := ROUTES_BY_PATH.get(path.rstrip("/") or "/")) is None:
        raise HttpError(
            RequestError("not_found", f"unknown path {path[:100]}", "/openapi.json lists the available paths")
        )
    if (route := routes.get("GET" if verb == "HEAD" else verb)) is None:
        allowed = ", ".join([*routes, "HEAD"] if "GET" in routes else routes)
        error = RequestError("invalid", f"{path} supports only these methods: {allowed}")
        raise HttpError(error, HTTPStatus.METHOD_NOT_ALLOWED, {"allow": allowed})
    return route, key


def check_host(config: HttpConfig, headers: dict[str, str]) -> None:
    if not config.is_allowed_host(host := headers.get("host", "localhost")):
        hint = "use the daemon's IP address in the URL, or start the daemon with --http-host NAME"
        error = RequestError(
            "not_allowed", f"this daemon does not accept requests for the host name {host[:100]}", hint
        )
        raise HttpError(error, HTTPStatus.MISDIRECTED_REQUEST)


def parse_query(route: HttpRoute, query: str) -> dict[str, bytes]:
    """Parse a query string, and reject unknown parameters, so that a misspelt `ttl` cannot store a key forever.

    Probes and GET routes without parameters ignore unknown ones, because scrapers and probes add their own.
    """
    if not query:
        return {}
    pairs = parse_qsl(query, keep_blank_values=True, encoding="latin-1")
    for name, _ in pairs:
        if name not in route.query and not route.is_probe and (route.query or route.verb != "GET"):
            hint = (
                f"valid parameters: {', '.join(route.query)}"
                if route.query
                else "send parameters in the body"
            )
            raise invalid(f"unknown query parameter {name[:100]!r}", hint)
    return {name: value.encode("latin-1") for name, value in pairs if name in route.query}
