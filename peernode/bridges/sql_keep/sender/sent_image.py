"""Stores a full copy of a sender's file as a blob, although the application keeps overwriting its pages."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import chain

from ....client.blobs import Blobs, Chunk, chunk_of
from ..passive.obstacles import NoSnapshot
from ..passive.reader import PassiveFile
from ..passive.spool import Spool
from ..shared.base_image import BaseImage, chunk_ranges, pack_chunk
from ..shared.image_upload import chunks_by_total
from ..shared.page_checksums import flags_of
from ..shared.page_collections import PageSet
from ..shared.transfer import Transfer


class ImageUploader:
    """Uploads a snapshot of the database as a blob, over several attempts if the application keeps changing the file.

    Only the chunks that the daemon lacks are uploaded. The first attempt reads the file directly, and skips the
    chunks that have changed since its snapshot. Later attempts need only the changed chunks, and copy them to a
    temporary file first, which is much faster than uploading them.
    """

    def __init__(self, file: PassiveFile, spool: Spool) -> None:
        self._file, self._spool = file, spool
        self._stored: dict[int, Chunk] = {}
        """The chunks that earlier attempts have uploaded, by their checksums. The daemon keeps them for a while."""
        self._has_failed = False

    @contextmanager
    def uploaded(self, blobs: Blobs, old: BaseImage | None) -> Iterator[BaseImage]:
        """Try to upload the database's snapshot as a blob, and yield the blob's description.

        The caller must store that description within the `with` block. Raises NoSnapshot if the application has
        overwritten pages meanwhile, so that another attempt with the next snapshot is needed.
        """
        file, size = self._file, self._file.page_bytes
        ranges = chunk_ranges(file.page_count, size)
        totals = [file.checksums.total_of(span) for span in ranges]
        known = self._shared_chunks(blobs, old, totals[0]) | self._stored
        new_pages = sum(len(span) for span, total in zip(ranges, totals, strict=True) if total not in known)
        with blobs.upload(new_pages * size) as upload:
            missing = set(upload.missing([known[total] for total in totals if total in known]))
            known = {
                total: known[total] for total in totals if total in known and known[total] not in missing
            }
            needed = (span for span, total in zip(ranges, totals, strict=True) if total not in known)
            read = self._spool.hold(PageSet(chain.from_iterable(needed))) if self._has_failed else file.read
            self._stored = known
            for numbers, total in zip(ranges, totals, strict=True):
                if total in known:
                    upload.add_known(known[total])
                else:
                    try:
                        content = pack_chunk(map(read, numbers), file.checksums.of_range(numbers))
                    except NoSnapshot:
                        self._has_failed = True
                        continue
                    upload.add(content)
                    known[total] = chunk_of(content)
                file.on_progress(
                    Transfer("storing", numbers[-1] * size, (file.page_count - numbers[-1]) * size)
                )
            if any(total not in known for total in totals):
                raise NoSnapshot
            ref = upload.finish(progress=lambda *sizes: file.on_progress(Transfer("sending", *sizes)))
            yield BaseImage(ref, 0, totals)
        self._stored, self._has_failed = {}, False

    def _shared_chunks(self, blobs: Blobs, old: BaseImage | None, first_total: int) -> dict[int, Chunk]:
        """Return the reusable chunks of the earlier full copy `old`.

        The first chunk is left out if the database's journal mode has changed, because no checksum covers that part
        of the header.
        """
        chunks = chunks_by_total(blobs, old)
        if old is not None and first_total in chunks:
            with closing(blobs.read(old.ref, [chunks[first_total]])) as contents:
                if flags_of(next(contents)) != flags_of(self._file.first_page):
                    del chunks[first_total]
        return chunks
