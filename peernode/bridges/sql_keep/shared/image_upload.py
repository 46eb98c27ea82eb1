"""Stores all pages of a SQLite file as a blob (a base image), reading only the chunks that the last one lacks."""

from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from functools import reduce
from operator import xor

from ....client.blobs import Blobs, Chunk
from .base_image import BaseImage, chunk_ranges, pack_chunk, unshared_bytes
from .page_checksums import PageChecksums, PageReader, page_checksum
from .transfer import ProgressListener, Transfer


@contextmanager
def uploaded_image(
    checksums: PageChecksums,
    page_bytes: int,
    read: PageReader,
    blobs: Blobs,
    old: BaseImage | None,
    listener: ProgressListener,
) -> Iterator[BaseImage]:
    """Upload a file's pages as a blob, and yield the reference to it once a key may refer to the blob.

    The caller must set the reference's `generation`, and store it within the block. `checksums` may move on to later
    snapshots, but must describe each page that `read` returns, unless that is zeros.
    """
    count = len(checksums)
    with blobs.upload(unshared_bytes(old, checksums, page_bytes)) as upload:
        known, totals = chunks_by_total(blobs, old), []
        for numbers in chunk_ranges(count, page_bytes):
            total = checksums.total_of(numbers)
            if numbers[-1] <= len(checksums) and total in known and not upload.missing([known[total]]):
                upload.add_known(known[total])
            else:
                pages, sums = [], array("Q")
                for number in numbers:
                    pages.append(page := read(number))
                    sums.append((any(page) and checksums.get(number)) or page_checksum(number, page))
                total = reduce(xor, sums)
                upload.add(pack_chunk(pages, sums))
            totals.append(total)
            listener(Transfer("storing", numbers[-1] * page_bytes, (count - numbers[-1]) * page_bytes))
        ref = upload.finish(progress=lambda done, remaining: listener(Transfer("sending", done, remaining)))
        yield BaseImage(ref, 0, totals)


def chunks_by_total(blobs: Blobs, base: BaseImage | None) -> dict[int, Chunk]:
    """Return the chunks of the stored full copy `base` by their checksums, if the local node has all of it."""
    if base is None or not blobs.state(base.ref).is_complete:
        return {}
    return dict(zip(base.totals, blobs.chunks(base.ref), strict=False))
