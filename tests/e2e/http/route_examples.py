"""A valid request for each HTTP route, for the tests that cover all routes."""

from typing import NamedTuple

from peernode.client import Client
from peernode.frontends.http.routes import KEY, HttpRoute

BANK = "bank"
"""The coordinated keyspace that the transaction writes. The caller creates it."""
DRAFTS = "drafts"


class RouteExample(NamedTuple):
    """The arguments of `HttpClient.ask`."""

    verb: str
    target: str
    body: bytes


def prepare_example(node: Client, route: HttpRoute) -> RouteExample:
    """Create what a route works on, and return a request that uses only names that begin with `app`."""
    node.put("app/k", "v")
    target, body = route.path.replace(KEY, "app/k"), b"v"
    match route.name:
        case "GET /modules/{name}":
            target = "/modules/api.js"
        case "GET /v1/overview/key":
            target += "?key=app/k"
        case "GET /v1/history" | "DELETE /v1/history" | "DELETE /v1/kv":
            target += "?prefix=app/"
        case "GET /v1/kv" | "GET /v1/watch" | "GET /v1/overview/prefixes":
            target += "?keyspace=default&prefix=app/"
        case "GET /v1/conflicts":
            node.create_keyspace(DRAFTS, "manual")
            target += f"?keyspace={DRAFTS}&prefix=app/"
        case "GET /v1/catalog" | "GET /v1/sd/prometheus/services":
            target += "?service=app"
        case "GET /v1/locks":
            target += "?prefix=app/"
        case "GET /v1/events":
            target += "?pattern=app/*"
        case "POST /v1/events":
            target += "?topic=app/t"
        case "POST /v1/txn":
            target, body = f"/v1/txn?keyspace={BANK}", b'{"writes": [{"key": "app/k", "value": "v"}]}'
        case "PUT /v1/locks/{name}":
            target = "/v1/locks/app/free"
        case "DELETE /v1/locks/{name}":
            target = f"/v1/locks/app/held?fence={node.call('lock.acquire', name='app/held')['fence']}"
        case "POST /v1/rpc/{method}":
            target, body = "/v1/rpc/kv.incr", b'{"key": "app/n"}'
    return RouteExample(route.verb.replace("GET", "HEAD"), target, body)
