"""The routes /v1/kv and /v1/conflicts.

A key is a resource, its value is the body, and its version is the ETag (RFC 9110, 13).
"""

from collections import Counter
from http import HTTPStatus
from typing import Annotated, Any, TypedDict

from peernode.protocol.collections.packed import packed_kind
from peernode.protocol.core.blob_format import reference_in
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from ...api.api import Api
from ...api.data.kv import not_found
from ...limits import HTTP_WRITE_ATTEMPTS_MAX
from .api_adapter import call_for, params_of
from .conditions import (
    IF_NONE_MATCH,
    PRECONDITIONS,
    Validators,
    failed_precondition,
    precondition_error,
    validator_error,
)
from .messages import BYTES, HttpError, HttpRequest, HttpResponse, encode_json, invalid

CONDITION_FAILED_CODES = ("conflict", "exists", "not_found")
"""The error codes of a conditional write whose condition does not hold."""
NO_VERSION = "none"
"""A version that no key has."""


class DeletedKeys(TypedDict):
    deleted: int


class ErasedValues(TypedDict):
    erased: int
    unreachable: list[str]


async def list_keys(api: Api, request: HttpRequest) -> HttpResponse:
    """List one page of keys and values. To get the next page, pass the response's `next` field as `after`."""
    return await read_page(api, request, "kv.scan")


async def get(api: Api, request: HttpRequest) -> HttpResponse:
    """Return the raw value of a key. Supports If-None-Match and If-Match."""
    item = await read(api, request, params_of(request, "kv.get"))
    headers = headers_of(item) | {"peernode-expires-in-ms": str(item["expires_in_ms"] or "")}
    headers = {name: value for name, value in headers.items() if value}
    headers["accept-ranges"] = "none"
    if (ref := reference_in(item["value"])) is not None:
        headers["peernode-blob-size"] = str(ref.size)
    return HttpResponse(item["value"], BYTES, headers=headers, modified_ms=modified_ms_of(api, item))


async def put(api: Api, request: HttpRequest) -> HttpResponse:
    """Set a key to the request body. Supports If-Match, and `If-None-Match: *` to write only if the key does not
    exist."""
    params = params_of(request, "kv.put") | {"value": whole_value(request)}
    written = await write(api, request, "kv.put", params)
    return HttpResponse(encode_json(written), headers=headers_of(written))


async def delete(api: Api, request: HttpRequest) -> HttpResponse:
    """Delete a key. Supports If-Match and If-None-Match."""
    deleted = await write(api, request, "kv.delete", params_of(request, "kv.delete"))
    if not deleted["deleted"]:
        raise HttpError(not_found(request.key))
    return HttpResponse(encode_json(deleted), headers={"peernode-token": deleted["token"]})


async def delete_prefix(api: Api, request: HttpRequest) -> Annotated[HttpResponse, DeletedKeys]:
    """Delete the keys that start with `prefix`, and return their number. An empty prefix needs `all`."""
    if request.query.get("all") == b"":  # as from a shell variable that is not set
        raise invalid("all must be true or false")
    return await run_all_pages(api, request, "kv.delete_prefix", "deleted")


async def history(api: Api, request: HttpRequest) -> HttpResponse:
    """List one page of the earlier values of a key or prefix. To get the next page, pass `next` as `after`."""
    return await read_page(api, request, "kv.history")


async def erase(api: Api, request: HttpRequest) -> Annotated[HttpResponse, ErasedValues]:
    """Erase the earlier values of a key or prefix, and return their number."""
    return await run_all_pages(api, request, "kv.erase", "erased")


async def read_page(api: Api, request: HttpRequest, method: str) -> HttpResponse:
    """Call a method that lists items with the parameters of the query, and respond with its page."""
    return HttpResponse(encode_json(await call_for(api, request, method, params_of(request, method))))


async def run_all_pages(api: Api, request: HttpRequest, method: str, count: str) -> HttpResponse:
    """Call a paged write until it has finished, and sum up its field `count`. The query's `after` is a token."""
    params = params_of(request, method) | {
        "after_token": request.query.get("after", b"").decode(errors="replace")
    }
    page: dict[str, Any] = {"next": b""}
    total, history = 0, Counter[str]()
    while (after := page.pop("next")) is not None:
        page = await call_for(api, request, method, params | {"after": after or None})
        total += page[count]
        history.update(page.get("history"))
    body = page | {count: total} | ({"history": dict(history)} if history else {})
    return HttpResponse(encode_json(body), headers={"peernode-token": page["token"]})


async def conflicts(api: Api, request: HttpRequest) -> HttpResponse:
    """List one page of the keys that were written concurrently on several nodes, with their versions."""
    return await read_page(api, request, "kv.conflicts")


async def resolve(api: Api, request: HttpRequest) -> HttpResponse:
    """Resolve a conflict. Keeps the version given in `take`, or otherwise stores the request body."""
    params = params_of(request, "kv.resolve") | {"key": request.key}
    if value := whole_value(request):
        params["value"] = value
    if (failed := failed_precondition(request.headers, None)) is not None:
        raise precondition_error(
            failed,
            hint="a conflict has no ETag: pass the `context` field that you got when you read the conflict",
        )
    return HttpResponse(encode_json(await call_for(api, request, "kv.resolve", params)))


async def read(api: Api, request: HttpRequest, params: dict[str, Any]) -> Any:
    # `after` requests a session token.
    return await call_for(api, request, "kv.get", {"after": "", **params, "key": request.key})


async def write(api: Api, request: HttpRequest, method: str, params: dict[str, Any]) -> Any:
    """Write a key if the preconditions of the request hold.

    They are evaluated on a read, and the write requires the version that was read. If another write comes between the
    two, they are evaluated again.
    """
    params = params | {"key": request.key}
    if PRECONDITIONS.isdisjoint(request.headers):
        return await call_for(api, request, method, params)
    for _ in range(HTTP_WRITE_ATTEMPTS_MAX):
        current = await validators_of(api, request, params)
        if (current is None and method == "kv.delete") or failed_precondition(request.headers, current):
            await catch_up_with_decider(api, request, params)
            current = await validators_of(api, request, params)
        if current is None and method == "kv.delete":  # a 404 takes precedence (RFC 9110, 13.2.1)
            raise HttpError(not_found(request.key))
        if (failed := failed_precondition(request.headers, current)) is not None:
            raise validator_error(
                request.headers, failed, "exists" if failed == IF_NONE_MATCH else "conflict"
            )
        try:
            expected = {"if_absent": True} if current is None else {"if_version": current.etag}
            return await call_for(api, request, method, params | expected)
        except HttpError as problem:
            if problem.error.code not in CONDITION_FAILED_CODES:
                raise
    text = "nothing was written, because the key kept changing while the conditions were checked"
    raise HttpError(RequestError("conflict", text, "send the request again", retryable=True))


async def catch_up_with_decider(api: Api, request: HttpRequest, params: dict[str, Any]) -> None:
    """Send a condition that cannot hold. Its response arrives only after all that the decider has seen."""
    shared = {name: value for name, value in params.items() if name in ("key", "keyspace", "decide")}
    try:
        await call_for(api, request, "kv.delete", shared | {"if_version": NO_VERSION})
    except HttpError as problem:
        if problem.error.code in ("unavailable", "unknown_outcome"):
            raise


async def validators_of(api: Api, request: HttpRequest, params: dict[str, Any]) -> Validators | None:
    """Return the ETag and modification time of the key that a write will change, or None if it is absent."""
    read_params = {name: value for name, value in params.items() if name in ("keyspace", "after")}
    keyspace = api.store.queries.resolve_locally(params.get("keyspace", DEFAULT_KEYSPACE))
    if not isinstance(keyspace, RequestError) and api.node.has_voters(keyspace.id):
        read_params["level"] = "quorum"  # the local copy may be stale
    try:
        item = await read(api, request, read_params)
    except HttpError as problem:
        if problem.error.code == "not_found":
            return None
        if problem.error.code == "conflict":  # concurrent versions must be resolved first
            raise HttpError(problem.error, HTTPStatus.PRECONDITION_FAILED) from None
        raise
    return Validators(item["version"], modified_ms_of(api, item))


def modified_ms_of(api: Api, item: dict[str, Any]) -> int:
    """Return the latest time at which a key may have changed.

    A collection does not record when a member was removed or expired, so it counts as modified just now.
    """
    now_ms = api.node.time_ms(api.now()) if packed_kind(item["value"]) is not None else 0
    return max(int(item["modified_ms"]), now_ms)


def whole_value(request: HttpRequest) -> bytes:
    """Return the body of a request. Raises `HttpError` if it is partial or encoded (RFC 9110, 14.5 and 8.4)."""
    if "content-range" in request.headers:
        raise invalid(
            "writing only a part of a value is not supported", "send the whole value without Content-Range"
        )
    codings = request.headers.get("content-encoding", "").lower().replace(",", " ").split()
    if set(codings) - {"identity"}:
        hint = "send the bytes that are to be stored, without Content-Encoding"
        error = RequestError(
            "invalid", "compressed or otherwise encoded request bodies are not supported", hint
        )
        raise HttpError(error, HTTPStatus.UNSUPPORTED_MEDIA_TYPE, {"accept-encoding": "identity"})
    return request.body


def headers_of(response: dict[str, Any]) -> dict[str, str]:
    return {"etag": f'"{response["version"]}"', "peernode-token": response["token"]}
