"""Records on disk the *base* of each incomplete blob: the earlier blob against which it is fetched as a delta.

The delta transfer can then continue after a restart. No key refers to a base any more, so the database does not have
this information. Each record is an empty file in `chunks/bases/`, named `KEYSPACE-HASH-SIZE-HASH-SIZE` after the blob
and its base. A missing or stale record only costs traffic.
"""

from contextlib import suppress
from functools import partial

import trio

from peernode.protocol.core.blob_format import BlobRef
from peernode.protocol.features.blobs.catalog import Blob

from ...system.atomic_files import sync_directory
from .chunk_files import names_in
from .context import BlobContext
from .types import BlobError


class BaseRecords:
    """Stores on disk, for each blob that is fetched as a delta, which earlier blob (`Blob.base`) it is based on."""

    def __init__(self, context: BlobContext) -> None:
        self._context, self._directory = context, context.disk.files.root / "bases"
        self._names: dict[Blob, str] = {}
        self._changed: set[Blob] = set()
        self._wakeup = trio.Event()

    def load(self) -> None:
        """Load each blob's `base`, the earlier blob for its delta transfer, from disk, and delete stale records."""
        with suppress(OSError):
            for name in sorted(names_in(self._directory, "[0-9]+(-[0-9a-f]{64}-[0-9a-f]{16}){2}")):
                keyspace, *parts = name.split("-")
                ref, base = (BlobRef(bytes.fromhex(parts[at]), int(parts[at + 1], 16)) for at in (0, 2))
                if (blob := self._context.catalog.find(int(keyspace), ref)) is None or blob in self._names:
                    (self._directory / name).unlink()
                else:
                    blob.base, self._names[blob] = base, name
                    self.update(blob)

    def update(self, blob: Blob) -> None:
        """Schedule an update of the file that records `blob.base`, the earlier blob for this blob's delta transfer.

        Call this method whenever `blob.base` may have changed.
        """
        if blob in self._names or (blob.base and self._context.has_remote_members):
            self._changed.add(blob)
            self._wakeup.set()

    async def run(self) -> None:
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            old = {self._names.pop(blob) for blob in self._changed if blob in self._names}
            new = {blob: name for blob in self._changed if (name := _name_of(blob))}
            self._names |= new
            self._changed.clear()
            if (names := set(new.values())) != old:
                with suppress(BlobError):  # the fetcher reports a full or failing disk
                    await self._context.disk.run(partial(self._write, names - old, old - names))

    def _write(self, added: set[str], removed: set[str]) -> None:
        for name in removed:
            (self._directory / name).unlink(missing_ok=True)
        if added:
            self._directory.mkdir(0o700, exist_ok=True)
            for name in added:
                (self._directory / name).touch(0o600)
            for directory in (self._directory, self._directory.parent):
                sync_directory(directory)


def _name_of(blob: Blob) -> str:
    """Return the name of the file that must record `blob.base`, or "" if none is needed."""
    if blob.base is None or not blob.is_wanted:
        return ""
    return "-".join(
        [str(blob.keyspace), *(f"{ref.hash.hex()}-{ref.size:016x}" for ref in (blob.ref, blob.base))]
    )
