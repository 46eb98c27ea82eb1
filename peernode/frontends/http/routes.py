"""The table of HTTP routes, and the OpenAPI document that is generated from it and the handlers' types."""

from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any, NamedTuple

import msgspec

from peernode.protocol.access.rights import Level
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from ...admin.method_needs import METHOD_NEEDS
from ...api.access.needs import READ_STATUS, key_need
from ...api.api import Api
from ...api.rpc_types import Needs
from ...method_table import METHOD_TABLE
from ...version import VERSION
from ..dispatch import METHODS
from ..params import scalar_fields
from . import catalog_routes, kv_routes, lock_routes, metrics, node_status, rpc_routes, streams
from .answer_schemas import SHARED_TYPES, handler_answer, method_answer, with_added_fields
from .api_adapter import DURATION_PARAMS
from .conditions import PRECONDITIONS
from .dashboard import assets, clients, cluster, keys, leaves
from .dashboard.grants import page_needs
from .json_forms import SCHEMA_REFERENCE, json_schemas
from .messages import BYTES, EVENTS, JSON, PROBLEM, TEXT, HttpRequest, HttpResponse, encode_json

KEY = "{key}"
Handler = Callable[[Api, HttpRequest], Awaitable[HttpResponse]]


class HttpRoute(NamedTuple):
    """One HTTP endpoint and its handler.

    `query` lists the parameters of the API method `method` that it accepts, and `body_type` is the media type of its
    request body. Routes with `is_probe` skip all access checks. Those with `is_for_metrics` are open to all Unix
    users, unless the port requires credentials.

    A user must have `needs` before the handler runs, and each API method that the handler calls checks its own needs
    as well. A route that declares none is refused to all users.
    """

    verb: str
    path: str
    handler: Handler
    media_type: str = JSON
    method: str = ""
    query: tuple[str, ...] = ()
    body_type: str = ""
    is_probe: bool = False
    is_for_metrics: bool = False
    needs: Needs | Callable[[Api, HttpRequest], Needs] = None

    @property
    def name(self) -> str:
        return f"{self.verb} {self.path}"


def key_write(api: Api, request: HttpRequest) -> Needs:
    """Require write access before any precondition is evaluated, so that a refusal does not depend on the key."""
    keyspace = request.query.get("keyspace", DEFAULT_KEYSPACE.encode()).decode(errors="replace")
    return [key_need(api, Level.WRITE, keyspace, request.key)]


async def openapi(api: Api, request: HttpRequest) -> HttpResponse:
    """Return the OpenAPI description of this API."""
    return HttpResponse(openapi_document())


STATUS = (READ_STATUS,)
QUERY_HELP = {"ask": "A metered member to include.", "prefix": "The beginning of the users' names."}
FLAG_HELP = "A flag, whose value is ignored."
CONDITIONS = [name.title() for name in sorted(PRECONDITIONS)]
RAW_BODY = {"type": "string", "format": "binary"}
BY_METHOD = ()
"""The needs of a route that touches only what its API method has checked."""
WRITE_PARAMS = ("keyspace", "acks", "acks_wait_ms", "after", "history")
PAGE_PARAMS = ("keyspace", "prefix", "after", "limit")


def method_route(
    verb: str, path: str, handler: Handler, method: str, query: tuple[str, ...] = (), **fields: Any
) -> HttpRoute:
    """Return the route of a handler that calls `method`. Unless `fields` has `needs`, that method checks access."""
    return HttpRoute(verb, path, handler, method=method, query=query, needs=BY_METHOD)._replace(**fields)


RPC_ROUTE = HttpRoute("POST", "/v1/rpc/{method}", rpc_routes.rpc, body_type=JSON, needs=BY_METHOD)
ROUTES = (
    HttpRoute("GET", "/", assets.page, assets.HTML, needs=page_needs),
    HttpRoute("GET", "/page.css", assets.style, assets.CSS, needs=page_needs),
    HttpRoute("GET", "/page.js", assets.script, assets.SCRIPT, needs=page_needs),
    HttpRoute("GET", "/modules/{name}", assets.script_module, assets.SCRIPT, needs=page_needs),
    HttpRoute("GET", "/v1/overview", cluster.overview, needs=STATUS),
    HttpRoute("GET", "/v1/overview/others", cluster.others, query=("ask",), needs=STATUS),
    HttpRoute("GET", "/v1/overview/leaves", leaves.leaves, query=("prefix", "search"), needs=STATUS),
    HttpRoute("GET", "/v1/overview/clients", clients.clients, needs=page_needs),
    method_route("GET", "/v1/overview/prefixes", keys.prefixes, "kv.scan", ("keyspace", "prefix", "after")),
    method_route("GET", "/v1/overview/key", keys.key_details, "kv.get", ("keyspace", "key", "after")),
    HttpRoute("GET", "/livez", node_status.livez, TEXT, is_probe=True, needs=()),
    HttpRoute("GET", "/readyz", node_status.readyz, TEXT, query=("reads",), is_probe=True, needs=()),
    HttpRoute("GET", "/metrics", metrics.metrics, TEXT, is_for_metrics=True, needs=STATUS),
    HttpRoute("GET", "/openapi.json", openapi, needs=()),
    HttpRoute("GET", "/v1/status", node_status.status, needs=STATUS),
    HttpRoute("GET", "/v1/health", node_status.health, needs=STATUS),
    HttpRoute("GET", "/v1/members", node_status.members, needs=STATUS),
    HttpRoute("GET", "/v1/roster", node_status.roster, needs=STATUS),
    HttpRoute(
        "GET", "/v1/sd/prometheus", node_status.targets, query=("ask",), is_for_metrics=True, needs=STATUS
    ),
    method_route("GET", "/v1/catalog", catalog_routes.catalog, "catalog.list", ("service",)),
    method_route(
        "GET",
        "/v1/sd/prometheus/services",
        catalog_routes.service_targets,
        "catalog.list",
        ("service",),
        is_for_metrics=True,
    ),
    method_route("GET", "/v1/keyspaces", rpc_routes.keyspaces, "keyspace.list"),
    method_route("GET", "/v1/kv", kv_routes.list_keys, "kv.scan", PAGE_PARAMS),
    method_route(
        "DELETE",
        "/v1/kv",
        kv_routes.delete_prefix,
        "kv.delete_prefix",
        ("keyspace", "prefix", "all", "after", "history"),
    ),
    method_route("GET", "/v1/history", kv_routes.history, "kv.history", (*PAGE_PARAMS, "key", "since_ms")),
    method_route(
        "DELETE", "/v1/history", kv_routes.erase, "kv.erase", ("keyspace", "key", "prefix", "after")
    ),
    method_route(
        "GET",
        "/v1/kv/{key}",
        kv_routes.get,
        "kv.get",
        ("keyspace", "level", "max_lag_ms", "after"),
        media_type=BYTES,
    ),
    method_route(
        "PUT",
        "/v1/kv/{key}",
        kv_routes.put,
        "kv.put",
        ("ttl", *WRITE_PARAMS),
        body_type=BYTES,
        needs=key_write,
    ),
    method_route("DELETE", "/v1/kv/{key}", kv_routes.delete, "kv.delete", WRITE_PARAMS, needs=key_write),
    method_route("GET", "/v1/conflicts", kv_routes.conflicts, "kv.conflicts", PAGE_PARAMS),
    method_route(
        "PUT",
        "/v1/conflicts/{key}",
        kv_routes.resolve,
        "kv.resolve",
        ("keyspace", "take", "context", "history"),
        body_type=BYTES,
        needs=key_write,
    ),
    method_route(
        "GET",
        "/v1/watch",
        streams.watch,
        "kv.watch",
        ("keyspace", "prefix", "changes_only", "from"),
        media_type=EVENTS,
    ),
    method_route("GET", "/v1/events", streams.events, "event.subscribe", ("pattern",), media_type=EVENTS),
    method_route(
        "POST", "/v1/events", rpc_routes.publish, "event.publish", ("topic", "acks"), body_type=BYTES
    ),
    method_route("POST", "/v1/txn", rpc_routes.transact, "txn.commit", ("keyspace",), body_type=JSON),
    method_route("GET", "/v1/locks", lock_routes.list_locks, "kv.scan", ("prefix", "after", "limit")),
    method_route("PUT", "/v1/locks/{name}", lock_routes.acquire_lock, "lock.renew", ("ttl", "fence", "wait")),
    method_route("DELETE", "/v1/locks/{name}", lock_routes.release_lock, "lock.release", ("fence",)),
    RPC_ROUTE,
)
RPC_METHODS = tuple(
    name
    for name in METHODS
    if (METHOD_TABLE[name].is_shared or name in METHOD_NEEDS) and not METHOD_TABLE[name].http_alternative
)
"""The methods that an HTTP client with sufficient rights can call."""


@cache
def openapi_document() -> bytes:
    calls = [RPC_ROUTE._replace(path=RPC_ROUTE.path.format(method=name), method=name) for name in RPC_METHODS]
    answers = {route: answer_type(route) for route in (*ROUTES, *calls)}
    params = [METHODS[name].params for name in RPC_METHODS]
    schema_for, schemas = json_schemas([*params, *answers.values(), *SHARED_TYPES])
    paths: dict[str, dict[str, Any]] = {}
    for route, answer in answers.items():
        schema = with_added_fields(route.method, schema_for[answer], schemas)
        paths.setdefault(route.path, {})[route.verb.lower()] = openapi_operation(route, schema)
    for route in calls:
        summary = f"Call the socket method `{route.method}`."
        paths[route.path]["post"] |= {"operationId": route.method.replace(".", "_"), "summary": summary}
    schemes = {"token": {"type": "http", "scheme": "bearer"}, "basic": {"type": "http", "scheme": "basic"}}
    return encode_json(
        {
            "openapi": "3.1.0",
            "info": {"title": "peernode", "version": VERSION},
            "paths": paths,
            "components": {"securitySchemes": schemes, "schemas": schemas},
        }
    )


def answer_type(route: HttpRoute) -> object:
    """Return the type of a route's answer. That of /v1/rpc/{method} can be anything."""
    if route.media_type != JSON:
        return str
    return handler_answer(route.handler) or (method_answer(route.method) if route.method else Any)


def is_conditional(route: HttpRoute) -> bool:
    """Return whether a route evaluates preconditions: it returns a key's value, or can require its version."""
    fields = METHODS[route.method].params.__struct_fields__ if route.path.endswith(KEY) else ()
    return route.media_type == BYTES or "if_version" in fields


def openapi_operation(route: HttpRoute, answer: dict[str, Any]) -> dict[str, Any]:
    variable = route.path.partition("{")[2].removesuffix("}")
    key = {"name": variable, "in": "path", "required": True, "schema": {"type": "string"}}
    query = [{"name": name, "in": "query", "schema": schema_of(route.method, name)} for name in route.query]
    problem = {"content": {PROBLEM: {"schema": {"$ref": SCHEMA_REFERENCE.format(name="Problem")}}}}
    content = {route.media_type: {"schema": RAW_BODY if route.media_type == BYTES else answer}}
    responses: dict[str, dict[str, Any]] = {
        "200": {"description": "The request succeeded.", "content": content},
        "default": {"description": "The request failed. `code` and `detail` give the reason.", **problem},
    }
    parameters = [key, *query] if variable else query
    if is_conditional(route):
        parameters += [{"name": name, "in": "header", "schema": {"type": "string"}} for name in CONDITIONS]
        responses["412"] = {"description": "A precondition does not hold.", **problem}
        if route.verb != "DELETE":
            responses["200"]["headers"] = {"ETag": {"schema": {"type": "string"}}}
        if route.verb == "GET":
            responses["304"] = {"description": "The key still has a version that If-None-Match lists."}
    return {
        "operationId": route.handler.__name__,
        "summary": " ".join((route.handler.__doc__ or "").split()),
        "parameters": parameters,
        **({"requestBody": {"content": {route.body_type: body_of(route)}}} if route.body_type else {}),
        "responses": responses,
        "security": [] if route.is_probe else [{}, {"token": []}, {"basic": []}],
    }


def body_of(route: HttpRoute) -> dict[str, Any]:
    if route.body_type != JSON:
        return {"schema": RAW_BODY}
    if not route.method:
        return {"schema": {"type": "object", "additionalProperties": True}}
    return {"schema": {"$ref": SCHEMA_REFERENCE.format(name=METHODS[route.method].params.__name__)}}


def schema_of(method: str, name: str) -> dict[str, Any]:
    """Return the JSON schema of a query parameter. Byte strings and durations are strings."""
    if not method:
        return {"type": "string", "description": QUERY_HELP.get(name, FLAG_HELP)}
    params = METHODS[method].params
    if name in (*DURATION_PARAMS, "keyspace") or scalar_fields(params).get(name) in (bytes, str):
        return {"type": "string"}
    (field,) = (field for field in msgspec.structs.fields(params) if field.encode_name == name)
    return msgspec.json.schema(field.type)
