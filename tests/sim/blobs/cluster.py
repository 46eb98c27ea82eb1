"""Operations on blobs in the daemon simulator. Checks read the chunk files, not what a daemon says about them."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

import trio

from peernode.features.blobs.chunk_files import ChunkFiles
from peernode.features.blobs.types import BlobError
from peernode.features.blobs.uploads import Upload
from peernode.protocol.core.blob_format import BlobRef, chunk_of, pack_chunk_list, reference_of
from peernode.protocol.core.effects import Stage
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, Delete, Put
from peernode.protocol.outcomes import KeyspaceCreated

from ..daemon.network import HOST
from ..daemon.simulation import Host, Simulation

KEYSPACE = "blobs"
PIECES = (b"one", b"two", b"three", b"two")
RESUME_S = 1.5
COLLECTED_S = RESUME_S + 3.5
"""By this time, `short_delays` has let a node release and collect everything that it wrongly considers unneeded."""


@contextmanager
def short_delays() -> Iterator[None]:
    """Shorten the delays before collection, on which no safety rule may depend."""
    with (
        patch.multiple(
            "peernode.protocol.features.blobs.catalog", BLOB_RESUME_S=RESUME_S, BLOB_COLLECT_DELAY_S=0.1
        ),
        patch("peernode.features.blobs.service.BLOB_RESUME_S", RESUME_S),
        patch("peernode.features.blobs.auditor.BLOB_AUDIT_S", COLLECTED_S),
        patch("peernode.features.blobs.uploads.BLOB_RESUME_S", RESUME_S),
        patch("peernode.features.blobs.promises.BLOB_RESUME_S", RESUME_S),
    ):
        yield


def ref_of(pieces: Sequence[bytes]) -> BlobRef:
    return reference_of([chunk_of(piece) for piece in pieces])


@contextmanager
def stalled_disk(host: Host) -> Iterator[None]:
    """Delay a host's database commits until the block ends."""
    committer, stages = host.runtime.disk.committer, list[Stage]()
    assert committer is not None
    with patch.object(committer, "submit", stages.append):
        yield
    for stage in stages:
        committer.submit(stage)


class BlobCluster:
    """Hosts with one keyspace. A host named `w` is a witness."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation, self.network, self.until = simulation, simulation.network, simulation.until
        self.keyspace = 0

    async def start(self, names: str, policy: str = "lww", voters: str = "") -> list[Host]:
        first, *others = hosts = [self.simulation.host(name) for name in names]
        await first.start()
        for host in others:
            host.is_witness = host.name == "w"
            await host.start(await first.ticket(uses=1))
        await trio.sleep(1)
        created = await first.ask(lambda ref: CreateKeyspace(ref, KEYSPACE, policy, tuple(voters)))
        assert isinstance(created, KeyspaceCreated), created
        self.keyspace = created.definition.id
        await self.until(lambda: all(it.runtime.node.keyspace(self.keyspace) for it in hosts), "the keyspace")
        return hosts

    def open_upload(self, host: Host, acks: int = 0) -> Upload:
        HOST.set(host.ip)
        return host.runtime.blobs.open_upload(self.keyspace, 0, acks)

    async def upload(self, host: Host, pieces: Sequence[bytes] = PIECES, acks: int = 0) -> Upload:
        """Return an open upload that is durable enough for its write."""
        upload, chunks = self.open_upload(host, acks), [chunk_of(piece) for piece in pieces]
        try:
            for chunk in await upload.missing(chunks):
                await upload.add(pieces[chunks.index(chunk)])
            await upload.seal(chunks)
            await upload.replicate(acks, 10)
        except BlobError:
            upload.close()
            raise
        return upload

    async def write(
        self, host: Host, pieces: Sequence[bytes] = PIECES, acks: int = 0, key: bytes = b"k"
    ) -> None:
        with closing(await self.upload(host, pieces, acks)):
            release = host.runtime.blobs.admit_write(self.keyspace, ref_of(pieces), acks)
            if isinstance(release, RequestError):
                raise BlobError(release)
            outcome = await self.put(host, ref_of(pieces).packed, key)
            release()
        if isinstance(outcome, RequestError):
            raise BlobError(outcome)

    async def put(self, host: Host, value: bytes, key: bytes = b"k", ttl_ms: int | None = None) -> object:
        """Write a value without any check of its blob."""
        return await host.ask(lambda ref: Put(ref, KEYSPACE, key, value, ttl_ms))

    async def delete(self, host: Host, key: bytes = b"k") -> object:
        return await host.ask(lambda ref: Delete(ref, KEYSPACE, key))

    async def read(self, host: Host, ref: BlobRef) -> tuple[bytes, ...]:
        HOST.set(host.ip)
        blobs = host.runtime.blobs
        chunks = await blobs.chunk_list(self.keyspace, ref, 5)
        return tuple([await blobs.read_chunk(self.keyspace, ref, chunk, 5) for chunk in chunks])

    def path(self, host: Host, piece: bytes) -> Path:
        return ChunkFiles(host.directory).path(self.keyspace, chunk_of(piece).hash)

    def holds(self, host: Host, pieces: Sequence[bytes] = PIECES) -> bool:
        files = {self.path(host, it): it for it in (*pieces, pack_chunk_list(map(chunk_of, pieces)))}
        return all(path.exists() and path.read_bytes() == content for path, content in files.items())

    async def until_held(self, *hosts: Host, pieces: Sequence[bytes] = PIECES) -> float:
        return await self.until(lambda: all(self.holds(host, pieces) for host in hosts), "the blob to arrive")

    async def assert_kept(self, *hosts: Host, pieces: Sequence[bytes] = PIECES) -> None:
        for _ in range(int(COLLECTED_S)):
            await trio.sleep(1)
            assert all(self.holds(host, pieces) for host in hosts), "a needed chunk was collected"

    async def until_empty(self) -> None:
        for _ in range(60):
            roots = (ChunkFiles(host.directory).root for host in self.simulation.hosts)
            if not (files := [path for root in roots for path in root.rglob("*") if path.is_file()]):
                return
            await trio.sleep(1)
        raise AssertionError(f"the space did not return: {files}\n{self.simulation.logs()}")
