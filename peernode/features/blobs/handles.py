"""Uploads and pins that a connection holds open. They end when the client closes them or disconnects."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from peernode.protocol.errors import RequestError

from ...api.api import Api, FeatureState
from ...api.subscriptions import NotificationSink
from ...limits import CLIENT_ITEM_BYTES
from .limits import CLIENT_BLOB_HANDLES_MAX
from .types import BlobError
from .uploads import Upload

HANDLE_ID_BYTES = 6
"""Ids are random, so that a client that has reconnected cannot close a new handle in place of a lost one."""

TOO_MANY = RequestError(
    "overloaded",
    f"this connection has reached the limit of {CLIENT_BLOB_HANDLES_MAX} open uploads and pins",
    "end some with blob.close",
)
NOT_OPEN = RequestError(
    "unavailable",
    "the upload is not open in this keyspace: it was closed, or its connection was lost",
    "begin the upload again; chunks that have arrived need not be sent again",
    retryable=True,
)


class Handle:
    """An upload or a pin. It calls `release` once it is closed and no request uses it."""

    def __init__(self, keyspace: int, release: Callable[[], object], upload: Upload | None = None) -> None:
        self.keyspace = keyspace
        self.upload = upload
        self._release = release
        self._holders = 1
        self.pinned_bytes = 0
        """What the connection's account counts for this handle."""

    def count_in(self, sink: NotificationSink) -> None:
        """Bring the connection's account up to date."""
        size = CLIENT_ITEM_BYTES + (self.upload.memory_bytes if self.upload else 0) if self._holders else 0
        sink.pin(size - self.pinned_bytes)
        self.pinned_bytes = size

    def hold(self) -> None:
        self._holders += 1

    def drop(self) -> None:
        self._holders -= 1
        if not self._holders:
            self._release()


class HandleTable:
    """The handles of all connections. A handle is valid only on the connection that opened it."""

    def __init__(self, api: Api) -> None:
        self._entropy = api.runtime.environment.entropy
        self.long_lists = trio.Semaphore(1)
        """Lets one request at a time decode a long chunk list, which takes several times its size."""
        self._handles: dict[NotificationSink, dict[int, Handle]] = {}

    def add(self, sink: NotificationSink, handle: Handle) -> int:
        """Return the id of a new handle. If the connection has too many, release it and raise `BlobError`."""
        handles = self._handles.setdefault(sink, {})
        if len(handles) >= CLIENT_BLOB_HANDLES_MAX:
            handle.drop()
            raise BlobError(TOO_MANY)
        while (handle_id := int.from_bytes(self._entropy(HANDLE_ID_BYTES), "big")) in handles:
            pass
        handles[handle_id] = handle
        handle.count_in(sink)
        sink.call_on_close(self, lambda: self._close_all(sink))
        return handle_id

    @contextmanager
    def upload(self, sink: NotificationSink, keyspace: int, handle_id: int) -> Iterator[Upload]:
        """Use an upload for one request. Raises `BlobError` if it is not open."""
        handle = self._handles.get(sink, {}).get(handle_id)
        if handle is None or handle.upload is None or handle.keyspace != keyspace:
            raise BlobError(NOT_OPEN)
        handle.hold()
        try:
            yield handle.upload
        finally:
            handle.drop()
            handle.count_in(sink)

    def close(self, sink: NotificationSink, handle_id: int) -> None:
        if (handle := self._handles.get(sink, {}).pop(handle_id, None)) is not None:
            handle.drop()
            handle.count_in(sink)

    def _close_all(self, sink: NotificationSink) -> None:
        for handle in self._handles.pop(sink).values():
            handle.drop()


HANDLES = FeatureState(HandleTable)
