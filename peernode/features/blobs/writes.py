"""Admits a write whose values name blobs only while the blobs are as durable as the write promises to be.

Usually the client's open upload has already made the necessary copies, and the write is dispatched at once. For a
reference that the client merely copied from another value, the other members are first asked to keep the blob.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import msgspec
import trio

from peernode.protocol.core.blob_format import BlobRef
from peernode.protocol.errors import RequestError
from peernode.protocol.features.history import keys_written_by
from peernode.protocol.inputs import ACKS_WAIT_MS, Barrier, Put, PutMany, Transact

from ...api.api import Api, Write
from ..key_order import must_wait
from .keyspaces import keyspace_id
from .limits import BLOB_WAIT_MS_MAX
from .service import blob_service
from .types import BlobError

OnOutcome = Callable[[Any], None]


def write_with_blobs(api: Api, write: Write, named: list[tuple[str, BlobRef]]) -> None:
    """Submit a write whose values refer to blobs, or reply to it with an error.

    `named` has the keyspace name and the reference of each of those blobs.
    """
    assert callable(write.ref)
    acks, wait_ms = 0, write.timeout_ms if isinstance(write, Transact) else ACKS_WAIT_MS
    if isinstance(write, Put | PutMany):
        acks, wait_ms = write.acks, write.acks_wait_ms
    # A key with an owner would outlive a connection that ends during the wait.
    may_wait = not isinstance(write, Put) or write.owner is None

    keys = keys_written_by(write) if may_wait and isinstance(write, Put | PutMany) else []

    def submit(on_outcome: OnOutcome) -> None:
        if not (keys and must_wait(api, keys, partial(submit, on_outcome))):
            api.dispatch(msgspec.structs.replace(write, ref=on_outcome))

    BlobWrite(api, submit, write.ref, acks, wait_ms if may_wait else None).start(named)


class BlobWrite:
    """A write that names blobs. It keeps them from being collected until its entries are stored, or it has failed.

    `submit` begins the write. `wait_ms` limits the time for making copies, and is None if the write cannot wait.
    """

    def __init__(
        self, api: Api, submit: Callable[[OnOutcome], None], reply: OnOutcome, acks: int, wait_ms: int | None
    ) -> None:
        self._api = api
        self._submit, self._reply = submit, reply
        self._acks, self._wait_ms = acks, wait_ms
        self._blobs: list[tuple[int, BlobRef]] = []
        self._pins = ExitStack()

    def start(self, named: list[tuple[str, BlobRef]]) -> None:
        try:
            self._blobs = sorted({(keyspace_id(self._api, name), ref) for name, ref in named})
            self._admit()
        except BlobError as failure:
            if self._wait_ms is not None and self._needs_copies():
                self._api.runtime.start_task(partial(self._replicate_and_admit, self._wait_ms))
            else:
                self._refuse(failure.error)

    def _needs_copies(self) -> bool:
        return any(self._acks > 0 or self._api.node.has_voters(keyspace) for keyspace, _ in self._blobs)

    def _admit(self) -> None:
        for keyspace, ref in self._blobs:
            release = blob_service(self._api.runtime).admit_write(keyspace, ref, self._acks)
            if isinstance(release, RequestError):
                raise BlobError(release)
            self._pins.callback(release)
        self._submit(self._on_outcome)

    async def _replicate_and_admit(self, wait_ms: int) -> None:
        deadline_s = trio.current_time() + min(wait_ms, BLOB_WAIT_MS_MAX) / 1000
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

    def _on_outcome(self, outcome: object) -> None:
        # The reply precedes the commit if the write's durability is `memory`, or if its wait for acks times out.
        self._api.dispatch(Barrier(lambda _: self._pins.close()))
        self._reply(outcome)
