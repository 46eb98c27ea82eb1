"""Admits a write whose values name blobs only while the blobs are as durable as the write promises to be.

Usually the client's open upload has already made the necessary copies, and the write is dispatched at once. For a
reference that the client merely copied from another value, the other members are first asked to keep the blob.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

import msgspec
import trio

from peernode.protocol.core.blob_format import BlobRef
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import ACKS_WAIT_MS, Barrier, Put, PutMany, Transact

from ...api.api import Api, Write
from .keyspaces import keyspace_id
from .limits import BLOB_WAIT_MS_MAX
from .service import blob_service
from .types import BlobError


def write_with_blobs(api: Api, write: Write, named: list[tuple[str, BlobRef]]) -> None:
    """Submit a write whose values refer to blobs, or reply to it with an error.

    `named` has the keyspace name and the reference of each of those blobs.
    """
    assert callable(write.ref)
    try:
        blobs = {(keyspace_id(api, name), ref) for name, ref in named}
    except BlobError as failure:
        write.ref(failure.error)
    else:
        BlobWrite(api, write, write.ref, sorted(blobs)).start()


class BlobWrite:
    """A write that names blobs. It keeps them from being collected until its entries are stored, or it has failed."""

    def __init__(
        self, api: Api, write: Write, reply: Callable[[Outcome], object], blobs: list[tuple[int, BlobRef]]
    ) -> None:
        self._api = api
        self._write = write
        self._reply = reply
        self._blobs = blobs
        self._acks, self._wait_ms = 0, ACKS_WAIT_MS
        if isinstance(write, Put | PutMany):
            self._acks, self._wait_ms = write.acks, write.acks_wait_ms
        elif isinstance(write, Transact):
            self._wait_ms = write.timeout_ms
        self._pins = ExitStack()

    def start(self) -> None:
        try:
            self._admit()
        except BlobError as failure:
            if self._may_replicate():
                self._api.runtime.start_task(self._replicate_and_admit)
            else:
                self._refuse(failure.error)

    def _may_replicate(self) -> bool:
        if isinstance(self._write, Put) and self._write.owner is not None:
            return False  # the key would outlive a connection that ends during the wait
        return self._acks > 0 or any(self._api.node.has_voters(keyspace) for keyspace, _ in self._blobs)

    def _admit(self) -> None:
        for keyspace, ref in self._blobs:
            release = blob_service(self._api.runtime).admit_write(keyspace, ref, self._acks)
            if isinstance(release, RequestError):
                raise BlobError(release)
            self._pins.callback(release)
        self._api.dispatch(msgspec.structs.replace(self._write, ref=self._on_outcome))

    async def _replicate_and_admit(self) -> None:
        deadline_s = trio.current_time() + min(self._wait_ms, BLOB_WAIT_MS_MAX) / 1000
        try:
            for keyspace, ref in self._blobs:
                upload = blob_service(self._api.runtime).open_upload(keyspace, 0, self._acks)
                self._pins.callback(upload.close)
                await upload.adopt(ref)
                await upload.replicate(self._acks, max(0.0, deadline_s - trio.current_time()))
            self._admit()
        except BlobError as failure:
            self._refuse(failure.error)
            self._api.runtime.flush_clients()

    def _refuse(self, error: RequestError) -> None:
        self._pins.close()
        self._reply(error)

    def _on_outcome(self, outcome: Outcome) -> None:
        # The reply precedes the commit if the write's durability is `memory`, or if its wait for acks times out.
        self._api.dispatch(Barrier(lambda _: self._pins.close()))
        self._reply(outcome)
