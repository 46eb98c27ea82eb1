"""Stores all pages of a SQLite file as a blob (a base image), reading only the chunks that the last one lacks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import reduce
from operator import xor

from ....client.blobs import Blobs, Chunk
from .base_image import BaseImage, chunk_ranges, pack_chunk, unshared_bytes
from .database import SqliteFile
from .page_checksums import PageReader, page_checksum
from .transfer import ProgressListener, Transfer


@contextmanager
def uploaded_image(
    file: SqliteFile,
    blobs: Blobs,
    old: BaseImage | None,
    snapshot: Callable[[], AbstractContextManager[PageReader]],
    listener: ProgressListener,
) -> Iterator[BaseImage]:
    """Upload the file's pages as a blob, and yield the reference to it once a key may refer to the blob.

    The caller must set the reference's `generation`, and store it within the block. Each chunk is read within its own
    `snapshot()`, unless the earlier full copy `old` has it.
    """
    checksums = file.checksums
    size = file.page_bytes
    count = len(file.checksums)
    with blobs.upload(unshared_bytes(old, checksums, size)) as upload:
        known, totals = chunks_by_total(blobs, old), []
        for numbers in chunk_ranges(count, size):
            with snapshot() as read:
                sums = checksums.of_range(numbers)
                # The file may have shrunk.
                sums.extend(page_checksum(number, read(number)) for number in numbers[len(sums) :])
                totals.append(reduce(xor, sums))
                if (chunk := known.get(totals[-1])) and not upload.missing([chunk]):
                    upload.add_known(chunk)
                else:
                    upload.add(pack_chunk([file.verified_range(numbers, read)], sums))
            listener(Transfer("storing", numbers[-1] * size, (count - numbers[-1]) * size))
        ref = upload.finish(progress=lambda done, remaining: listener(Transfer("sending", done, remaining)))
        yield BaseImage(ref, 0, totals)


def chunks_by_total(blobs: Blobs, base: BaseImage | None) -> dict[int, Chunk]:
    """Return the chunks of the stored full copy `base` by their checksums, if the local node has all of it."""
    if base is None or not blobs.state(base.ref).is_complete:
        return {}
    return dict(zip(base.totals, blobs.chunks(base.ref), strict=False))
