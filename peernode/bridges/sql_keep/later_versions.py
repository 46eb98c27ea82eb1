"""Finds evidence that `sql keep --send-only` (a sender) has published a later version than a node now holds.

A log whose last records were deleted is a valid, shorter log, so its rows alone do not show the loss. Tombstones
show it until they are purged, and so do the copies that had applied those records, and the sender's last report.
"""

from contextlib import suppress
from pathlib import Path

from ...bridge_reports import RECEIVES, Report, keeps
from ...client import Client, PeernodeError
from ...text.point_in_time import format_time
from ..database_lock import home_directory
from ..main_loop import read_reports
from .copies.history.segments import last_mark
from .shared.checksum_query import COPIES_AFTER, copies_of, refresh_reports
from .shared.page_checksums import FileHead
from .shared.sender_reports import latest_reports
from .shared.sent_format import IMAGE_PREFIX
from .shared.sent_store import SentStore


class CopyPositions:
    """Collects evidence of the latest version of a database that `sql keep --send-only` has published.

    The sources are that sender's last report, the running receive-only copies, and the undo logs on this machine.
    Create the object before the node catches up, so that a copy which is merely faster does not count as evidence.
    """

    def __init__(self, node: Client, keyspace: str) -> None:
        self._marks = [mark for mark in map(last_mark, home_directory().glob("*.history")) if mark]
        self._reports, self._last = list[Report](), latest_reports(node).get(keyspace)
        with suppress(PeernodeError):  # the user may not read reports
            stored = (report for report in read_reports(node, "keep") if report["role"] == RECEIVES)
            for bridge in refresh_reports(
                node, [report for report in stored if keeps(report, keyspace)], COPIES_AFTER
            ):
                copies = copies_of(node, bridge) if "copies" in bridge else [bridge]
                self._reports += (copy for copy in copies if copy["keyspace"] == keyspace)

    def later_than(self, head: FileHead, store: SentStore) -> str:
        """Describe a copy or a sender that has had a later version than `head`, or return an empty string."""
        known = {total for edition in store.editions() for total in edition.totals} | {head.total, None}
        for report in self._reports:
            if report["total"] not in known and (report["at_ms"] or 0) > head.at_ms:
                place = f"{Path(report['place']).name} on {report['node']}"
                return f"the copy {place} has the state of {format_time(report['at_ms'])}"
        for mark in self._marks:  # a fence has random bits, so it identifies the keyspace too
            if mark.fence == head.fence and mark.end > head.end:
                return (
                    f"a copy on this machine has had the state of {format_time(mark.at_ms)}, "
                    "which `sql recover FILE --before now` writes"
                )
        return self._last.doubt_about(head.snapshot) if self._last else ""


def deleted_tail(node: Client, keyspace: str, store: SentStore) -> str:
    """Return a message if the record after the end of a sender's log was deleted, or else an empty string.

    Logs reuse their keys, so only a tombstone that is later than the log's last row counts.
    """
    if (edition := next(filter(store.has_image, store.editions()), None)) is None:
        return ""
    key = edition.key(edition.records)
    if not (deleted := node.call("sync.keys", prefix=key, limit=1, keyspace=keyspace).get("deleted")):
        return ""
    is_continued = edition.records > max((segment.end for segment in edition.image.inherited), default=0)
    last_key = edition.key(edition.records - 1) if is_continued else IMAGE_PREFIX + edition.id
    (last,) = node.get_many([last_key], keyspace=keyspace)
    if last and _timestamp(last.version) > _timestamp(deleted):
        return ""
    return f"the log has been deleted from the record {key.decode(errors='replace')!r} on"


def _timestamp(version: str) -> int:
    return int(version.partition("-")[0], 16)
