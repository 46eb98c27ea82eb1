"""Stores the results of Celery's tasks in a last-write-wins keyspace, where they expire."""

from functools import partial
from typing import Any

from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import EncodeError

from ..client.calls.requests import Bytes
from ..client.errors import PeernodeError
from ..client.locations import locate


class Backend(KeyValueStoreBackend):
    """Uses the URL's keyspace with the suffix `-results`, so that the broker can have the same URL.

    It offers no counter, so Celery joins a chord by polling, which is right on every node and after a repeated task.
    """

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url=url, **{**options, "expires_type": int})
        self.node, keyspace = locate(url or "", "jobs")
        self.keyspace = f"{keyspace}-results"
        self.always_retry = True  # otherwise a restart of the daemon loses the result of a task that has run

    def exception_safe_to_retry(self, error: Exception) -> bool:
        return isinstance(error, PeernodeError) and error.retryable

    def get(self, key: Bytes) -> bytes | None:
        item = self.node.get(key, keyspace=self.keyspace)
        return item.value if item else None

    def mget(self, keys: list[Bytes]) -> list[bytes | None]:
        return [item.value if item else None for item in self.node.get_many(keys, keyspace=self.keyspace)]

    def set(self, key: Bytes, value: Bytes) -> None:
        """Store a result on a second member too, if one can be reached, because its task is then acknowledged."""
        put = partial(self.node.put, key, value, ttl=self.expires or None, keyspace=self.keyspace)
        try:
            put(acks=1)
        except PeernodeError as error:
            if error.code == "too_large":
                raise EncodeError(f"the result cannot be stored: {error.message}") from None
            put()

    def delete(self, key: Bytes) -> None:
        self.node.delete(key, keyspace=self.keyspace)
