"""Decides when the writer stores its database as a new base image (one blob), and when as one key per page."""

from ....limits import BASE_IMAGE_CHANGE_BYTES_MIN, BASE_IMAGE_FILE_BYTES_MIN
from ...main_loop import Bridge
from ..passive.reader import PassiveFile
from ..shared.base_image import unshared_bytes
from ..shared.page_checksums import FileHead
from ..shared.page_store import PageStore
from ..shared.wal import DatabaseBusy

LOG_COST_RATIO = 16
"""About how many bytes of a blob can be replicated for the CPU time of one byte in the page log."""
SHARED_COST_DIVISOR = 5
"""The divisor for the estimated cost of a chunk that a new full copy of a database shares with the previous one.

Such a chunk is cheaper than a new one, because it is only verified.
"""
OVERLAY_DIVISOR = 8
"""The divisor that decides when the writer renews its stored full copy of the database (the base image).

That is due once the pages that log compaction has written since exceed the image's page count divided by this.
"""


class BasePolicy:
    """Chooses between storing the writer's file as a base image (one blob) and as one key per page.

    Methods ask the daemon only if the sizes leave a choice.
    """

    def __init__(self, bridge: Bridge, file: PassiveFile, page_store: PageStore) -> None:
        self._bridge = bridge
        self._file = file
        self._page_store = page_store

    def suits_changes(self, head: FileHead, changed_pages: int) -> bool:
        """Return whether the file's new changes are cheaper to publish as a full copy than through the log.

        Only a full copy can change the page size. Raises DatabaseBusy if it is needed for that, and not possible.
        """
        checksums, page_bytes = self._file.checksums, self._file.page_bytes
        if head.is_whole and page_bytes != head.page_bytes:
            if not self._is_possible():
                raise DatabaseBusy(
                    "a new page size can be sent only while a majority of the voters can store blobs"
                )
            return True
        changed_bytes = changed_pages * page_bytes
        if (
            len(checksums) * page_bytes < BASE_IMAGE_FILE_BYTES_MIN
            or changed_bytes < BASE_IMAGE_CHANGE_BYTES_MIN
        ):
            return False
        new_bytes = unshared_bytes(self._page_store.base(head), checksums, page_bytes)
        cost = new_bytes + (len(checksums) * page_bytes - new_bytes) // SHARED_COST_DIVISOR
        return cost <= LOG_COST_RATIO * changed_bytes and self._is_possible()

    def should_renew(self, head: FileHead) -> bool:
        """Return whether a large file needs a new full copy, because it has none, or an outdated or oversized one."""
        if head.generation:
            is_due = (
                head.overlay_writes * OVERLAY_DIVISOR > head.base_pages or head.base_pages > 2 * head.pages
            )
        else:
            is_due = head.pages * head.page_bytes >= BASE_IMAGE_FILE_BYTES_MIN
        return is_due and self._is_possible()

    def should_drop(self, head: FileHead) -> bool:
        """Return whether to stop storing the file as a blob: it is small now, or this client cannot store blobs."""
        is_small = 2 * head.pages * head.page_bytes < BASE_IMAGE_FILE_BYTES_MIN
        return bool(head.generation and (is_small or self._page_store.blobs().unsupported_reason()))

    def _is_possible(self) -> bool:
        return not self._page_store.blobs().unsupported_reason() and not self._depends_on_witness()

    def _depends_on_witness(self) -> bool:
        """Return whether the live voters are a majority only with a witness, which stores keys but no blobs."""
        node = self._bridge.node
        voters = {voter["name"] for voter in node.keyspace(self._bridge.keyspace)["voters"]}
        live = [
            member for member in node.members() if member["name"] in voters and member["state"] == "alive"
        ]
        return 2 * sum("witness" not in member["roles"] for member in live) <= len(voters) < 2 * len(live)
