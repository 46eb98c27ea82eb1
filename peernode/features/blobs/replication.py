"""Has other members copy an upload while it arrives, and obtains their promises to keep the finished blob."""

from collections.abc import Iterable, Mapping

import msgspec
import trio

from peernode.protocol.core.blob_format import BlobRef, Chunk
from peernode.protocol.features.blobs.messages import BlobRequest, KeepBlob, KeepResponse, Prefetch
from peernode.protocol.types import NodeId

from ...net.bulk_connection import BulkError, decode_body
from .context import BlobContext
from .limits import BLOB_PREFETCH_CHUNKS, BLOB_SPARE_HOLDERS
from .types import BlobError, Replication, unavailable


class Holder(msgspec.Struct):
    """A member that was asked to hold the blob."""

    bytes_held: int = 0
    has_promised: bool = False
    error: str = ""


class Replicator:
    """Replicates one upload. `request_limits` limits the open requests of all uploads to each member."""

    def __init__(
        self,
        context: BlobContext,
        keyspace: int,
        upload: bytes,
        request_limits: Mapping[NodeId, trio.Semaphore],
    ) -> None:
        self._context = context
        self._keyspace = keyspace
        self._upload = upload
        self._request_limits = request_limits
        self._holders: dict[NodeId, Holder] = {}
        self._stored: list[Chunk] = []
        self._ref: BlobRef | None = None
        self._is_closed = False

    def on_stored(self, chunks: Iterable[Chunk], acks: int) -> None:
        self._stored += chunks
        self._recruit(acks)
        self._context.notify()

    def on_sealed(self, ref: BlobRef) -> None:
        self._ref, self._stored = ref, []
        self._forget_failures()
        self._context.notify()

    def close(self) -> None:
        self._is_closed = True
        self._context.notify()

    def state(self, acks: int) -> Replication:
        assert self._ref is not None
        members, needed = self._context.rules.required_holders(self._keyspace, acks)
        holders = [holder for node, holder in self._holders.items() if node in members and not holder.error]
        copies = sum(holder.has_promised for holder in holders)
        done = sum(
            sorted((min(holder.bytes_held, self._ref.size) for holder in holders), reverse=True)[:needed]
        )
        return {
            "is_done": copies >= needed,
            "copies": copies,
            "copies_needed": needed,
            "bytes_done": done,
            "bytes_remaining": needed * self._ref.size - done,
        }

    async def wait(self, acks: int, wait_s: float) -> Replication:
        """Wait for enough promises. Raises `BlobError` if too few members are left; the next call asks all again."""
        with trio.move_on_after(wait_s):
            while not (self._is_closed or self.state(acks)["is_done"]):
                if not self._recruit(acks):
                    error = self._too_few_members(acks)
                    self._forget_failures()
                    raise error
                await self._context.changed.wait()
        return self.state(acks)

    def _recruit(self, acks: int) -> bool:
        """Ask further members if necessary, linked ones first. Return whether enough of them can still succeed."""
        members, needed = self._context.rules.required_holders(self._keyspace, acks)
        active = sum(not holder.error for node, holder in self._holders.items() if node in members)
        unasked = [node for node in members if node not in self._holders]
        if active + len(unasked) < needed:
            return False
        own = self._context.owner.node
        unasked.sort(key=lambda node: (not own.is_linked(node), self._context.is_metered(node)))
        spares = 0 if own.record.is_metered else BLOB_SPARE_HOLDERS  # each would cost another upload
        for node in unasked[: max(0, needed + spares - active)]:
            self._holders[node] = Holder()
            self._context.owner.nursery.start_soon(self._feed, node, self._holders[node])
        return True

    def _forget_failures(self) -> None:
        self._holders = {node: holder for node, holder in self._holders.items() if not holder.error}

    def _too_few_members(self, acks: int) -> BlobError:
        rules = self._context.rules
        members, needed = rules.required_holders(self._keyspace, acks)
        failures = [
            f"{rules.label_of(node)}: {holder.error}"
            for node, holder in self._holders.items()
            if holder.error
        ]
        reason = "; ".join(failures[: needed + BLOB_SPARE_HOLDERS]) or f"only {len(members)} can store blobs"
        text = f"the blob must be copied to {needed} of the other members, but too few can take it ({reason})"
        return unavailable(text, "peernode health lists the members that are unreachable or have a full disk")

    async def _feed(self, node: NodeId, holder: Holder) -> None:
        offered = 0
        try:
            while not (self._is_closed or holder.has_promised):
                if self._ref is not None:
                    body = await self._ask(node, KeepBlob(self._keyspace, self._upload, self._ref.packed))
                    response = decode_body(body, KeepResponse)
                    holder.has_promised = response.is_complete
                    holder.bytes_held = max(holder.bytes_held, response.bytes_held)
                elif batch := self._stored[offered : offered + BLOB_PREFETCH_CHUNKS]:
                    await self._ask(node, Prefetch(self._keyspace, self._upload, [*batch]))
                    offered += len(batch)
                    holder.bytes_held += sum(chunk.size for chunk in batch)
                else:
                    await self._context.changed.wait()
        except BulkError as error:
            holder.error = str(error) or "the request failed"
        self._context.notify()

    async def _ask(self, node: NodeId, request: BlobRequest) -> bytes:
        async with self._request_limits[node]:
            if self._is_closed:
                raise BulkError("the upload is closed")
            return await self._context.link_and_ask(node, request)
