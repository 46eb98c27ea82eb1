"""The state of one leaf's link on a member, and the updates that it is sent."""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from ....access.directory import User
from ....core.blob_format import BlobRef
from ....core.turn import Turn
from ....replica.messages import ManifestPart, as_heads
from ....replica.store import CorruptRow, Origin
from ....types import FullKey, NodeId
from ....wire.fields import Head
from ..link import LeafCloseReason, LeafConnected, SendLeafPayload
from ..messages import ClockState, Opened, Page, Progress, Pushed, Row, Standing, Update, encode
from ..ranges import Ranges
from .presence import Presence

WINDOW_BYTES = 64 * 1024
"""How many bytes a member sends to a leaf before it waits until they have been written to the socket."""
QUEUED_BYTES_MAX = 512 * 1024
"""The most bytes of changed rows that wait for one leaf.

Beyond this they are dropped, and the leaf compares all its keys again.
"""


class LinkFault(Exception):
    """Raised while serving a leaf, to close its link with a message and a reason."""

    def __init__(self, detail: str, reason: LeafCloseReason | None = LeafCloseReason.UNAVAILABLE) -> None:
        super().__init__(detail)
        self.reason = reason


class AwaitedBlob(NamedTuple):
    """A blob that a member is fetching from a leaf before it responds to the leaf's batch of uploads.

    `upload` is the index in that batch of the write that refers to the blob.
    """

    keyspace: int
    ref: BlobRef
    upload: int


class Session:
    """The state of one leaf link on a member.

    An update holds the latest state of each row that has changed, so the version vector in it never covers a row that
    the leaf has not been sent.
    """

    def __init__(self, connected: LeafConnected) -> None:
        self.link = connected.link
        self.client = connected.client
        self.user_name = connected.user
        self.silence_ms = connected.silence_ms
        self.requests: deque[bytes] = deque()
        self.is_scheduled = False
        self.user: User | None = None
        self.presence: Presence | None = None
        """The replicated record of this connection, or None until the leaf's `Open` has been accepted."""
        self.ranges = Ranges()
        self.unreplicated: list[str] = []
        self.progress: Progress = {}
        self.leaf_heads: dict[Origin, int] = {}
        self.sent_heads: dict[Origin, int] = {}
        """The version vector that the leaf was sent last, limited to the writers that concern it."""
        self.has_damaged_page = False
        """Whether a page of the leaf's latest comparison has reported corrupt or lost rows."""
        self.is_compared = False
        self.missed = 0
        """How many updates have told the leaf, or will tell it, that changed rows were left out."""
        self.summary: bytes | None = None
        self.uploaded: dict[FullKey, int] = {}
        """The rows of the leaf's batch of uploads that is being stored, with their sequence numbers on this member.

        These rows are not echoed back to the leaf.
        """
        self.supplied: set[tuple[int, BlobRef]] = set()
        """The blobs that the leaf has supplied for its next upload, with their keyspaces."""
        self.awaited_blob: AwaitedBlob | None = None
        self.is_storing = self.is_blocked = False
        self.half_synced: list[int] = []
        self.opened: Opened | None = None
        self.page: Page | None = None
        self.pushed: Pushed | None = None
        self.standing: Standing | None = None
        self.ended: list[Head] = []
        self.stranded: tuple[ManifestPart, ...] = ()
        self._rows: dict[FullKey, Row] = {}
        self.queued_bytes = self._unreported_bytes = 0
        self.has_missed = False

    @property
    def has_response(self) -> bool:
        return bool(self.opened or self.page or self.pushed)

    @property
    def has_rows(self) -> bool:
        return bool(self._rows) or self.has_missed

    def queue(self, rows: Iterable[Row] | None) -> None:
        """Queue changed rows for the next update.

        If `rows` is None or has a corrupt row, or if the queue gets too large, all queued rows are dropped and the
        leaf is told to compare again.
        """
        try:
            for row in rows or ():
                if self.queued_bytes > QUEUED_BYTES_MAX:
                    break
                if (replaced := self._rows.pop(full_key := row.full_key, None)) is not None:
                    self.queued_bytes -= replaced.size
                if row.seq != self.uploaded.get(full_key):
                    self._rows[full_key] = row
                    self.queued_bytes += row.size
        except CorruptRow:
            rows = None
        if rows is None or self.queued_bytes > QUEUED_BYTES_MAX:
            self._rows, self.queued_bytes = {}, 0
            self.missed += not self.has_missed
            self.has_missed, self.is_compared = True, False

    def send(
        self,
        turn: Turn,
        vector: Mapping[Origin, int],
        time_ms: int,
        clock: ClockState | None,
        *,
        is_time_stale: bool,
        is_doubtful: bool,
    ) -> None:
        """Send the leaf all queued rows and responses as one `Update`.

        If this member may have lost rows (`is_doubtful`), it reports no row as absent.
        """
        rows = [row for row in self._rows.values() if row.seq or not is_doubtful]
        for row in (*rows, *(self.page.rows if self.page else ())):
            if row.seq:
                self.sent_heads.setdefault((NodeId(row.node), row.lineage), 0)
        heads = {
            origin: head
            for origin, sent in self.sent_heads.items()
            if (head := vector.get(origin, 0)) != sent
        }
        self.sent_heads |= heads
        update = Update(
            rows,
            as_heads(heads),
            self.half_synced,
            self.has_missed,
            time_ms if self.has_response else 0,
            self.pushed,
            self.page,
            self.opened,
            self.ended,
            is_time_stale,
            self.standing,
            clock,
            self.stranded,
        )
        payload = encode(update)
        self._unreported_bytes += len(payload)
        self.is_blocked = self._unreported_bytes >= WINDOW_BYTES
        if self.is_blocked:
            self._unreported_bytes = 0
        turn.emit(SendLeafPayload(self.link, payload, reports_drain=self.is_blocked))
        self._rows = {}
        self.queued_bytes = 0
        self.has_missed = False
        self.opened = self.page = self.pushed = self.standing = None
        self.ended = []
        self.stranded = ()
