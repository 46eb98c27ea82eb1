"""The fast path for the most common request: `kv.get` with only a key, and optionally a keyspace and a session token.

Such a request needs no parameter validation, and rarely has to wait for its token. Its response is usually cached
already, in encoded form (see `frontends/response_cache.py`).
"""

from functools import lru_cache
from typing import Any, cast

import msgspec

from peernode.protocol.access.rights import Level
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from ...api.access.control import Login
from ...api.access.needs import key_need
from ...api.api import Api
from ...api.data.kv import read_local
from ...api.data.put_buffer import PutBuffer
from ...api.metrics import OK
from ...api.rpc_types import GetResponse
from ...api.session_tokens import SessionHeads, decode_session_token, with_token
from ...api.staleness import unmeasured_keyspace
from ..request_guard import REQUEST_GUARD
from ..response_cache import ResponseCache
from .rpc import RESPONSE, Message, encode, response

DECODED_TOKENS_MAX, DECODED_TOKEN_CHARS_MAX = 16, 4096
"""The number and the length of the tokens that are kept decoded. A longer token takes the regular path."""


class FastGetHandler:
    """Caches encoded `kv.get` responses, and serves simple `kv.get` requests without the dispatcher."""

    def __init__(self, api: Api, puts: PutBuffer) -> None:
        self._puts = puts
        self._guard = REQUEST_GUARD.get(api)
        self._is_leaf = api.node.config.is_leaf
        self._cache: ResponseCache[msgspec.Raw] = ResponseCache(api)
        self._api = api
        self._shared = api.shared
        self._is_staged = api.store.queries.is_staged
        api.shared.on_read = self._cache_response
        self._decode_token = lru_cache(DECODED_TOKENS_MAX)(decode_session_token)
        self.misses = 0
        """The number of requests that missed the response cache and needed a slower read from the store."""

    def try_handle(self, message: Any, login: Login | None, has_pending: bool) -> Message | None:
        """Return the response to a `kv.get` without options, in the form that peernode's own clients send.

        Return None if the message must go through regular dispatch instead, which also reports refusals.
        `has_pending` means that the client has unanswered requests, whose writes the read must see.
        """
        try:
            kind, request_id, method, (params,) = message
            if method != "kv.get" or kind != 0:
                return None
            count, token = len(params), None
            if count > 1 and (token := params.get("after")) is not None:
                # A pending write may still be waiting for its own token, and must not be overtaken.
                if has_pending or not self._has_reached(token):
                    return None
                count -= 1
            if count > 2:
                return None
            keyspace, key = DEFAULT_KEYSPACE if count == 1 else params["keyspace"], params["key"]
            if type(key) is str:
                key = key.encode()
        except TypeError, ValueError, KeyError, AttributeError:
            return None  # regular dispatch will interpret or reject the message
        if type(key) is not bytes or type(keyspace) is not str:
            return None
        if login is not None or self._is_leaf:
            need = key_need(self._api, Level.READ, keyspace, key)
            if not self._guard.allows(login, method, [need]):
                return None
        if has_pending:
            self._puts.submit()
        cached = self._cache.get(keyspace, key)
        if cached is None:
            if type(request_id) is not int or (result := self._read(keyspace, key)) is None:
                return None
            return self._respond(request_id, result, token is not None)
        self._shared.requests += 1
        if self._shared.metrics is not None:
            self._shared.metrics.cached_calls[method] += 1
        if token is None:
            return RESPONSE, request_id, None, cached
        return self._respond(request_id, cached, wants_token=True)

    def _respond(self, request_id: int, result: object, wants_token: bool) -> Message:
        """Build the response to a read. An error always carries the session token, and a result only on request."""
        if wants_token and isinstance(result, msgspec.Raw):
            result = msgspec.msgpack.decode(result)
        if wants_token or isinstance(result, RequestError):
            result = with_token(self._api, result, wants_token)
        return response(request_id, result)

    def _has_reached(self, token: object) -> bool:
        """Return whether this node has all writes of a token. Only the shards' replicas can tell that for shards."""
        if type(token) is not str or len(token) > DECODED_TOKEN_CHARS_MAX:
            return False
        session = self._decode_token(token) if token else SessionHeads((), [])
        if isinstance(session, RequestError) or session.shards:
            return False
        return self._api.store.queries.has_reached(session.root)

    def _read(self, keyspace: str, key: bytes) -> GetResponse | RequestError | None:
        api = self._api
        if self._is_staged(keyspace, key) or api.node.config.is_witness:
            return None
        if unmeasured_keyspace(api, keyspace) is not None:
            return None
        result = read_local(api, keyspace, key)
        if (
            isinstance(result, RequestError)
            and api.node.shards.definitions
            and api.node.shards.find(keyspace)
        ):
            return None  # the root store rejects the name, and regular dispatch finds the shard
        self.misses += 1
        self._shared.requests += 1
        if self._shared.metrics is not None:
            self._shared.metrics.record_immediate(
                "kv.get", result.code if isinstance(result, RequestError) else OK
            )
        return result

    def _cache_response(self, keyspace: str, entry: Entry, view: GetResponse) -> GetResponse:
        packed = encode(view)
        encoded = msgspec.Raw(packed)
        self._cache.put(keyspace, entry, encoded, len(packed))
        return cast("GetResponse", encoded)  # the encoder emits `Raw` bytes unchanged
