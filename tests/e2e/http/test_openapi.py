"""Tests that the OpenAPI document describes what a daemon really answers, and that clients can be made from it."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from peernode.frontends.http.routes import ROUTES

from ...waiting import wait_until
from ..redis.servers import require_program
from .http_client import HttpClient
from .route_examples import BANK, prepare_example

JSON = "application/json"
TYPES = {"object": dict, "array": list, "string": str, "boolean": bool, "integer": int, "number": int | float}
PACKAGES = ("openapi-typescript@7.13.0", "openapi-fetch@0.17.0", "typescript@5.9.3")
CALLS = {
    "kv.put": {"key": "k", "value_b64": "/w==", "history": True},
    "kv.get": {"key": "k", "after": ""},
    "kv.mget": {"keys": ["k", "absent"]},
    "kv.mput": {"items": [{"key": "m", "value": "v"}]},
    "kv.incr": {"key": "n"},
    "kv.touch": {"key": "m", "ttl_ms": 60_000},
    "kv.put_members": {"key": "h", "type": "hash", "members": [{"name": "f"}]},
    "kv.members": {"key": "h"},
    "kv.delete": {"key": "k", "history": True},
    "kv.history": {"key": "k"},
    "kv.recover": {"key": "k"},
    "keyspace.show": {"name": BANK},
    "lock.acquire": {"name": "l"},
    "cache.put": {"key": "c", "value": "v", "ttl_ms": 60_000},
    "cache.get": {"key": "c"},
}
"""The parameters of some methods. All others are called without any, and many of those answer with an error."""


def mismatches(value: Any, schema: dict[str, Any], components: dict[str, Any], at: str) -> Iterator[str]:
    """Yield where `value` does not fit `schema`. Unlike a validator, this also reports fields that it omits."""
    if "$ref" in schema:
        yield from mismatches(value, components[schema["$ref"].rpartition("/")[2]], components, at)
    elif "anyOf" in schema:
        yield from min((list(mismatches(value, it, components, at)) for it in schema["anyOf"]), key=len)[:1]
    elif value not in schema.get("enum", [value]):
        yield f"{at} is {value!r}"
    elif "type" in schema and not isinstance(value, TYPES.get(schema["type"], type(None))):
        yield f"{at} is {value!r}, and not of the type {schema['type']}"
    elif isinstance(value, list):
        for item in value:
            yield from mismatches(item, schema.get("items") or {}, components, f"{at}[]")
    elif isinstance(value, dict):
        yield from (f"{at} lacks {name}" for name in schema.get("required", []) if name not in value)
        for name, field in value.items():
            if "properties" in schema and name not in schema["properties"]:
                yield f"{at}.{name} is not described"
            else:
                described = schema.get("properties", {}).get(name) or schema.get("additionalProperties", {})
                yield from mismatches(field, described, components, f"{at}.{name}")


@pytest.mark.fast
def test_every_operation_describes_its_answer(web: HttpClient) -> None:
    """Each has a schema, and only the operations on one key take If-Match."""
    conditional = set()
    for path, operations in web.get("/openapi.json").json["paths"].items():
        for verb, operation in operations.items():
            (content,) = operation["responses"]["200"]["content"].values()
            assert "schema" in content, (verb, path)
            if any((it["name"], it["in"]) == ("If-Match", "header") for it in operation["parameters"]):
                conditional.add((verb, path, "412" in operation["responses"]))
    assert conditional == {(verb, "/v1/kv/{key}", True) for verb in ("get", "put", "delete")}


def test_real_answers_fit_their_schemas(web: HttpClient) -> None:
    """The routes and the methods answer with the described fields and no others."""
    document = web.get("/openapi.json").json
    paths, components, found = document["paths"], document["components"]["schemas"], []

    def check(verb: str, path: str, response: Any) -> None:
        schema = paths[path][verb.lower()]["responses"]["200"]["content"][JSON]["schema"]
        found.extend(mismatches(response.json, schema, components, f"{verb} {path} "))

    with web.daemon.connect() as node:
        node.create_keyspace(BANK, "coordinated", voters=["a"])
        node.create_keyspace("sharded", shards=2, replicas=1)
        node.put("services/app/1", '{"port": 80}', while_alive=True)
        wait_until(lambda: web.ask("PUT", "/v1/locks/app/first").status == 200)
        for route in ROUTES:
            if route.media_type == JSON and route.method != "kv.resolve":
                _, target, body = prepare_example(node, route)
                response = web.ask(route.verb, target, None if route.verb == "GET" else body)
                assert response.status == 200, route.name
                check(route.verb, route.path, response)
    methods = [path.rpartition("/")[2] for path in paths if path.startswith("/v1/rpc/") and "{" not in path]
    for method in dict.fromkeys([*CALLS, *methods]):
        response = web.rpc(method, **CALLS.get(method, {}))
        if response.status == 200:
            check("POST", f"/v1/rpc/{method}", response)
        else:
            assert method not in CALLS and set(components["Problem"]["required"]) <= set(response.json), (
                method
            )
    check("GET", "/v1/overview/key", web.get("/v1/overview/key?key=h"))
    check("PUT", "/v1/locks/{name}", web.ask("PUT", "/v1/locks/awaited?wait=1"))
    assert not found, "\n".join(sorted(set(found)))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_generated_typescript_client_compiles(web: HttpClient, tmp_path: Path) -> None:
    """A program that uses typed answers and If-Match compiles, and its mistakes are found."""
    (tmp_path / "openapi.json").write_bytes(web.get("/openapi.json").body)
    (tmp_path / "client.ts").write_text(Path(__file__).with_name("generated_client.ts").read_text())
    for command in (
        (require_program("npm", "npm"), "install", "--no-audit", "--no-fund", "--prefix", ".", *PACKAGES),
        ("node_modules/.bin/openapi-typescript", "openapi.json", "-o", "api.ts"),
        (
            "node_modules/.bin/tsc",
            "--strict",
            "--noEmit",
            "--target",
            "es2022",
            "--module",
            "preserve",
            "client.ts",
        ),
    ):
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
