"""Django's cache on a last-write-wins keyspace. Keys and values have the form that its Redis backend gives them."""

import os
import zlib
from collections.abc import Iterable, Mapping
from copy import copy
from functools import partial
from hashlib import sha256
from typing import Any, Self

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.cache.backends.redis import RedisSerializer

from ..client.answers import Item
from ..client.calls.requests import Level
from ..client.errors import Conflict, PeernodeError
from ..client.limits import KEY_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX
from ..client.locations import locate, patiently
from .visit import VISIT

ZLIB_HEADER = b"\x78"
"""The first byte of a compressed value. Neither a number nor a pickle begins with it."""
SERIALIZER = RedisSerializer()
REQUEST_ID_BYTES = 16
NEAR_BYTES = 16 << 20
RENDERED_PREFIXES = ("views.decorators.cache.", "template.cache.")
"""The keys of pages and fragments. Only they are read from the near cache, where a change can show 1 ms late."""


class Cache(BaseCache):
    """`LOCATION` is `peernode://[NODE][/KEYSPACE]`. The default keyspace is that of the Redis port's database 0.

    A call waits briefly for a daemon that is away, and then raises `PeernodeError`. A value that is too large even
    when compressed is not stored, and so is a miss. One member decides `add` and `incr`.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self.node, self.keyspace = locate(location, "redis", NEAR_BYTES)
        self._holds_sessions = False

    def for_sessions(self) -> Self:
        """Return a view that refuses a value which is too large, and adds keys without another member."""
        view = copy(self)
        view._holds_sessions = True
        return view

    def get(self, key: str, default: object = None, version: int | None = None) -> Any:
        item = self._read(key, version)
        return default if item is None else decode(item.value)

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        names = {self._key(key, version): key for key in keys}
        items = patiently(lambda: list(self.node.get_many(names, keyspace=self.keyspace)))
        return {names[item.key]: decode(item.value) for item in items if item is not None}

    def has_key(self, key: str, version: int | None = None) -> bool:
        return self._read(key, version) is not None

    def set(
        self, key: str, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        self.set_many({key: value}, timeout, version)

    def set_many(
        self, data: Mapping[str, object], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Store values, and return the keys of those that are too large. Their earlier values are deleted."""
        values, ttl_s = {key: self._encode(value) for key, value in data.items()}, self._ttl_s(timeout)
        items = {self._key(key, version): value for key, value in values.items() if value and ttl_s != 0}
        self.delete_many([key for key, value in values.items() if not value or ttl_s == 0], version)
        note_write()
        patiently(partial(self.node.put_many, items, ttl=ttl_s or None, keyspace=self.keyspace))
        return [key for key, value in values.items() if not value]

    def add(
        self, key: str, value: object, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        name, ttl_s = self._key(key, version), self._ttl_s(timeout)
        if (encoded := self._encode(value)) is None:
            return False
        if ttl_s == 0:
            return not self.has_key(key, version)
        note_write()
        put = partial(self.node.put, name, encoded, ttl=ttl_s, keyspace=self.keyspace, if_absent=True)
        decide = "local" if self._holds_sessions else None  # a session's key is random
        try:
            patiently(partial(put, request_id=os.urandom(REQUEST_ID_BYTES), decide=decide))
        except Conflict:
            return False
        return True

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        if (item := self._read(key, version)) is None:
            raise ValueError(f"Key '{key}' not found")
        if not isinstance(decode(item.value), int):
            raise TypeError(f"Key '{key}' is not an integer")
        note_write()
        # If the key expires meanwhile, the new counter must expire too. An increment is never repeated.
        ttl_s = None if item.expires_in_ms is None else max(item.expires_in_ms, 1) / 1000
        return self.node.incr(
            self._key(key, version), delta, keyspace=self.keyspace, ttl=ttl_s, decide="cluster"
        )

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Increment atomically, where the inherited method reads and then writes."""
        return await sync_to_async(self.incr)(key, delta, version)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if (ttl_s := self._ttl_s(timeout)) == 0:
            return self.delete(key, version)
        note_write()
        name, ttl_s = self._key(key, version), ttl_s or TTL_MS_MAX / 1000
        return patiently(partial(self.node.touch, name, ttl_s, keyspace=self.keyspace))

    def delete(self, key: str, version: int | None = None) -> bool:
        note_write()
        return patiently(partial(self.node.delete, self._key(key, version), keyspace=self.keyspace))

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        calls = [("kv.delete", {"key": self._key(key, version), "keyspace": self.keyspace}) for key in keys]

        def delete_all() -> None:
            for response in self.node.call_many(calls):
                if isinstance(response, PeernodeError):
                    raise response

        if calls:
            note_write()
            patiently(delete_all)

    def clear(self) -> None:
        """Delete all keys of the keyspace, as the Redis backend does with its database."""
        note_write()
        patiently(partial(self.node.delete_prefix, "", keyspace=self.keyspace, all=True))

    def _read(self, key: str, version: int | None) -> Item | None:
        level: Level | None = None if str(key).startswith(RENDERED_PREFIXES) else "local"
        return patiently(partial(self.node.get, self._key(key, version), keyspace=self.keyspace, level=level))

    def _key(self, key: str, version: int | None) -> bytes:
        name: bytes = self.make_and_validate_key(key, version).encode()
        if len(name) <= KEY_BYTES_MAX:
            return name
        return name[: KEY_BYTES_MAX // 2] + sha256(name).hexdigest().encode()

    def _ttl_s(self, timeout: Any) -> float | None:
        """Return the seconds for which to keep a value, or None for no limit."""
        timeout_s: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if timeout_s is None else min(max(timeout_s, 0), TTL_MS_MAX / 1000)

    def _encode(self, value: object) -> bytes | None:
        """Return the stored form of a value, or None if that is too large."""
        encoded = SERIALIZER.dumps(value)
        data: bytes = b"%d" % encoded if isinstance(encoded, int) else encoded
        if len(data) <= VALUE_BYTES_MAX or len(data := zlib.compress(data)) <= VALUE_BYTES_MAX:
            return data
        if self._holds_sessions:
            text = f"the session has {len(data)} bytes when compressed, and the limit is {VALUE_BYTES_MAX}"
            raise PeernodeError(text, code="too_large", hint="keep large data in the database")
        return None


def decode(data: bytes) -> Any:
    return SERIALIZER.loads(zlib.decompress(data) if data.startswith(ZLIB_HEADER) else data)


def note_write() -> None:
    if (visit := VISIT.get()) is not None:
        visit.has_written = True
