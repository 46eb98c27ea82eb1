"""/v1/kv and /v1/conflicts: a key is a resource, its value the body, its version the ETag (RFC 9110, 13)."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from peernode.protocol.errors import Refused

from ...api.api import Api
from ...api.kv import not_found
from .asking import ask, params_of
from .messages import BYTES, Problem, Request, Response, as_document, invalid

ANY = "*"
UNMET = ("conflict", "exists", "not_found")
"""With which a write is refused whose condition does not hold."""


async def list_keys(api: Api, request: Request) -> Response:
    """A page of keys with their values; the next one begins `after` its `next`."""
    return Response(as_document(await ask(api, "kv.scan", params_of(request, "kv.scan"))))


async def get(api: Api, request: Request) -> Response:
    """The value of a key, as it was written. Takes If-None-Match."""
    item = await read(api, request.key, params_of(request, "kv.get"))
    headers = headers_of(item) | {"peernode-expires-in-ms": str(item["expires_in_ms"] or "")}
    headers = {name: value for name, value in headers.items() if value}
    known = [tag.removeprefix("W/").strip('"') for tag in tags(request, "if-none-match")]
    if ANY in known or item["version"] in known:
        return Response(b"", BYTES, HTTPStatus.NOT_MODIFIED, headers)
    return Response(item["value"], BYTES, headers=headers)


async def put(api: Api, request: Request) -> Response:
    """Write the body as the value of a key. Takes If-Match, and If-None-Match: * for a key that has to be new."""
    params = params_of(request, "kv.put") | {"value": request.body}
    if unwanted := tags(request, "if-none-match"):
        if unwanted != [ANY]:
            raise invalid("a write takes If-None-Match with * alone", "for a version there is If-Match")
        params["if_absent"] = True
    written = await write(api, request, "kv.put", params)
    return Response(as_document(written), headers=headers_of(written))


async def delete(api: Api, request: Request) -> Response:
    """Delete a key. Takes If-Match."""
    deleted = await write(api, request, "kv.delete", params_of(request, "kv.delete"))
    if not deleted["deleted"]:
        raise Problem(not_found(request.key))
    return Response(as_document(deleted), headers={"peernode-token": deleted["token"]})


async def conflicts(api: Api, request: Request) -> Response:
    """A page of the keys that were written on several nodes at once, each with its versions."""
    return Response(as_document(await ask(api, "kv.conflicts", params_of(request, "kv.conflicts"))))


async def resolve(api: Api, request: Request) -> Response:
    """Settle one: `take` one of its versions, or else the body."""
    params = params_of(request, "kv.resolve") | {"key": request.key}
    if request.body:
        params["value"] = request.body
    return Response(as_document(await ask(api, "kv.resolve", params)))


async def read(api: Api, key: bytes, params: dict[str, Any]) -> Any:
    return await ask(api, "kv.get", {"after": "", **params, "key": key})  # with `after` it has a token


async def write(api: Api, request: Request, method: str, params: dict[str, Any]) -> Any:
    is_conditional = "if-match" in request.headers or "if_absent" in params
    try:
        if "if-match" in request.headers:
            params["if_version"] = await version_meant(api, request, params)
        return await ask(api, method, params | {"key": request.key})
    except Problem as problem:
        if is_conditional and problem.refused.code in UNMET:
            raise Problem(problem.refused, HTTPStatus.PRECONDITION_FAILED) from None
        raise


async def version_meant(api: Api, request: Request, params: dict[str, Any]) -> str:
    """The one among those of If-Match that the key has. The write checks it again."""
    versions = [tag.strip('"') for tag in tags(request, "if-match") if not tag.startswith("W/")]
    if len(versions) == 1 and versions != [ANY]:
        return versions[0]
    where = {name: it for name, it in params.items() if name in ("keyspace", "after")}
    version: str = (await read(api, request.key, where))["version"]
    if version not in versions and ANY not in versions:
        raise Problem(Refused("conflict", "the key has another version", "read it again"))
    return version


def tags(request: Request, header: str) -> list[str]:
    return [tag.strip() for tag in request.headers.get(header, "").split(",") if tag.strip()]


def headers_of(answer: dict[str, Any]) -> dict[str, str]:
    return {"etag": f'"{answer["version"]}"', "peernode-token": answer["token"]}
