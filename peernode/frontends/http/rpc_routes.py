"""The route /v1/rpc/{method}, which calls the methods of `METHOD_TABLE`, and shorter routes for common calls."""

from typing import Annotated, Any, TypedDict

import msgspec

from peernode.protocol.errors import DECODE_ERRORS, RequestError

from ...api.api import Api
from ...api.data.txn import CommitResponse, TxnCommit
from ...limits import MESSAGE_BYTES_MAX
from ...method_table import METHOD_TABLE
from ...text.pasted_input import as_utf8
from ..dispatch import METHODS
from ..params import by_name, parse_params
from .api_adapter import call_for, params_of
from .json_forms import decode_json, from_json_form
from .kv_routes import whole_value
from .messages import HttpError, HttpRequest, HttpResponse, encode_json, invalid


class WrittenKey(TypedDict):
    key: bytes
    version: str


class CommittedWrites(CommitResponse):
    writes: list[WrittenKey]


async def rpc(api: Api, request: HttpRequest) -> HttpResponse:
    """Call a method of the socket API that is not a subscription. Its parameters and its result are JSON."""
    method = request.key.decode(errors="replace").removesuffix("/")
    if method not in METHODS:
        hint = "/openapi.json lists the methods"
        raise HttpError(RequestError("unknown_method", f"there is no method {method[:100]!r}", hint))
    if alternative := METHOD_TABLE[method].http_alternative:
        raise invalid(f"{method} needs a connection that stays open", alternative)
    params = json_params(request, method)
    if params.get("while") == "connection":
        raise invalid(
            '"while": "connection" needs a connection that stays open', "use `ttl_ms`, and renew the key"
        )
    if params.get("track") is True:
        raise invalid("`track` needs a connection that stays open", METHOD_TABLE["kv.watch"].http_alternative)
    return HttpResponse(encode_json(await call_for(api, request, method, params)))


async def publish(api: Api, request: HttpRequest) -> HttpResponse:
    """Publish the request body as an event on `topic`."""
    if "topic" not in request.query:
        raise invalid("the topic is missing", "add it to the URL: /v1/events?topic=TOPIC")
    params = params_of(request, "event.publish") | {"data": whole_value(request)}
    return HttpResponse(encode_json(await call_for(api, request, "event.publish", params)))


async def transact(api: Api, request: HttpRequest) -> Annotated[HttpResponse, CommittedWrites]:
    """Run a transaction, in the JSON form of `peernode txn -`. `keyspace` applies to the checks and writes that name
    none."""
    params, defaults = json_params(request, "txn.commit"), params_of(request, "txn.commit")
    for name in ("checks", "writes"):
        if isinstance(operations := params.get(name), list):
            params[name] = [
                defaults | operation if isinstance(operation, dict) else operation for operation in operations
            ]
    result = await call_for(api, request, "txn.commit", params)
    written = zip(parse_params(TxnCommit, params).writes, result["versions"], strict=True)
    writes = [{"key": write.key, "version": version} for write, version in written]
    return HttpResponse(encode_json(result | {"writes": writes}), headers={"peernode-token": result["token"]})


async def keyspaces(api: Api, request: HttpRequest) -> HttpResponse:
    """List the keyspaces, in the format of `peernode keyspace ls --json`."""
    return HttpResponse(encode_json(await call_for(api, request, "keyspace.list", {})))


def json_params(request: HttpRequest, method: str) -> dict[str, Any]:
    """Return the parameters in a request's JSON body, whatever its Content-Type. Raises `HttpError`."""
    try:
        document = decode_json(as_utf8(whole_value(request)).strip() or b"{}")
        params = from_json_form(by_name(METHODS[method].params, {} if document is None else document))
        # The methods rely on the limits of a socket message, which include integers of at most 64 bits.
        size = len(msgspec.msgpack.encode(params))
    except (*DECODE_ERRORS, TypeError) as error:
        hint = 'send one JSON object, such as {"key": "color"}'
        raise invalid(f"cannot read the parameters of {method}: {str(error)[:200]}", hint) from None
    if size > MESSAGE_BYTES_MAX:
        text = f"the parameters are larger than the limit of {MESSAGE_BYTES_MAX} bytes"
        raise HttpError(RequestError("too_large", text, "split them into several requests"))
    return params
