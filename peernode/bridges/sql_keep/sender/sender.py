"""The role of `sql keep --send-only`: publishes a file without a lease, and only reads it (see passive/).

Rows reach other nodes in any order, superseded ones are skipped, and the sender may vanish at any moment. One rule
keeps a whole version in the cluster: an *edition*, which is a full copy of the file (a base image) with its log
(sent_format.py), is deleted only after another node has confirmed a later image. A new image waits for that
confirmation too, so at most two editions exist. Until then, only page numbers accumulate.

A process begins under a random id, because it may have started from an old copy of its disk, or have a clone. Once
another node holds that edition and the cluster has no other, any other sender will be refused. The process then moves
on to a few lasting ids, whose keys are written again and again, so that tombstones do not accumulate. An edition
can inherit the image and the log of its predecessor, so neither a restart nor that move stores any page again.

A new edition begins when the log reaches the size of its image or `SENT_LOG_RECORDS_MAX`, or after a large
transaction. A restarted sender stores a new image only if the inherited logs have become too many, or if it was
killed during a write.
"""

import math
import zlib
from collections.abc import Container
from dataclasses import dataclass
from itertools import chain, count, islice
from random import Random

from ....client import NotAllowed, PeernodeError
from ....limits import (
    BASE_IMAGE_CHANGE_BYTES_MIN,
    SENT_FILE_BYTES_MAX,
    SENT_LOG_RECORDS_MAX,
    SENT_SEGMENTS_MAX,
)
from ....system.memory import release_free_memory
from ....text.progress import size_text
from ...history_space import GAP_MS_MIN
from ...main_loop import Bridge
from ...refused_writes import RefusedWrites
from ...replica_freshness import is_behind, sync_status_of
from ..passive.reader import PassiveFile
from ..passive.spool import Spool
from ..shared.base_image import BaseImage, unshared_bytes
from ..shared.page_checksums import SCHEMA_COOKIE_OFFSET, FileHead, PageReader, has_page_trailer, header_word
from ..shared.page_collections import PageSet
from ..shared.sender_state import SenderFiles
from ..shared.sent_format import (
    IMAGE_PREFIX,
    RANDOM_BITS,
    Commit,
    ImageRecord,
    LogRecord,
    PageCache,
    log_budget,
    pack,
    pages_max,
    position_of,
    record_key,
    record_pages_max,
)
from ..shared.sent_store import Edition, SentStore
from ..shared.transfer import with_progress
from .sent_image import ImageUploader
from .succession import SendingRefused, Succession

CONFIRMATION_DELAY_RANGE_S = 0.2, 300.0
"""The first and the longest pause between checks of whether another node has stored the sender's new full copy.

Each costs a round trip.
"""
AUDIT_INTERVAL_S = 5.0
"""The shortest pause between two searches for damage in the stored log."""
AUDIT_REST_RATIO = 10
"""The pause after a sender has verified its stored log, in multiples of `SentStore.audit_rest_s`.

The longer pause limits the CPU load on a small machine.
"""
SETTLED_REST_S, CUT_OFF_REST_S = 30.0, 2.0
"""How long a sender with nothing to send waits between checks of its keyspace.

`SETTLED_REST_S` applies once another node has confirmed its latest full copy of the database, and `CUT_OFF_REST_S`
while its node reaches no other member.
"""
IMAGE_COST_RATIO = 4
"""The cost ratio up to which a large change is sent as a new full copy of the database, instead of as log records.

It is the size of the chunks that the full copy would have to upload, divided by the size of the changed pages.
"""


@dataclass
class OpenLog:
    """The log of changed pages to which this sender process is appending, with the number of records in it."""

    id: bytes
    fence: int
    cache: PageCache
    records: int = 0


class Sender:
    """Replicates the committed states of one database to a keyspace, for `sql keep --send-only`.

    With `may_take_over`, it replaces the senders found at its start.
    """

    def __init__(
        self, bridge: Bridge, file: PassiveFile, store: SentStore, random: Random, *, may_take_over: bool
    ) -> None:
        self._bridge = bridge
        self._file = file
        self._store = store
        self._random = random
        self._files = SenderFiles(file.path)
        self._spool = Spool(file, self._files.temporary("spool"))
        self._uploader = ImageUploader(file, self._spool)
        self._succession = Succession(bridge, file, store, self._spool, may_take_over=may_take_over)
        self._state = self._succession.state
        self._log: OpenLog | None = None
        self._take_private_ids()
        self._series = self._files.series_of(self._state) or self._id_prefix.decode()
        """An id from which reusable key prefixes are derived.

        Successive sender processes share it if none of them has crashed, or if the daemon has kept running.
        """
        self._verified: Edition | None = None
        """The last full copy and log of an earlier process that were found complete."""
        self._audit_due_s = -math.inf
        self._confirmed_fence = 0
        self._question_due_s, self._question_delay_s = -math.inf, 0.0
        self._published: Commit | FileHead | None = None
        self._step_s = self._matched_s = -math.inf
        """The start times of the current `step` (`_step_s`), and of the last one that found the file fully sent."""
        self.due_s = -math.inf
        """When `step` must be called next, if neither the file nor the keyspace changes.

        Until then, it is enough to call `rest` after each read of the file.
        """

    def close(self) -> None:
        self._spool.close()
        self._files.pass_on_series(self._state, self._series)

    @property
    def problems(self) -> list[str]:
        """Warnings for the operator that do not keep the database from being sent."""
        return self._succession.problems

    def rest(self, now_s: float) -> None:
        """Note that the file has just been read, so that the next version can tell if states were missed."""
        if self._file.obstacle is None:
            self._step_s = now_s
        if self._published and self._published.total == self._file.checksums.total:
            self._matched_s = self._step_s  # also while the daemon is down

    def step(self, now_s: float) -> str:
        """Send the file's last snapshot to the cluster. Return "" if it is stored, or else what sending waits for.

        Raises SendingRefused, NoSnapshot and the errors of the disk and the daemon. It is safe to call again after
        any of them.
        """
        file, self.due_s = self._file, -math.inf
        self.rest(now_s)
        if file.first_page and has_page_trailer(file.first_page):
            raise SendingRefused(
                f"not sending, because the pages of {file.path.name} have checksums or are encrypted, "
                "so its application could not open a copy",
                hint="replicate a database without the checksum VFS or a cipher",
            )
        if file.is_suspect:
            self._log = None
        if is_audit_due := now_s >= self._audit_due_s:
            self._log = self._log if self._store.audit() else None
            self._audit_due_s = now_s + AUDIT_INTERVAL_S + AUDIT_REST_RATIO * self._store.audit_rest_s
        editions = self._store.editions()
        if not self._succession.check(editions):
            return f"an application to write to {file.path.name}"
        is_own = editions and self._state.owns(editions[0].fence) and self._store.has_image(editions[0])
        latest = editions[0] if is_own else None
        is_cut_off = self._store.is_cut_off()
        if is_cut_off:
            self._question_due_s, self._question_delay_s = now_s, 0.0
        elif latest is not None:
            self._delete_obsolete(latest, now_s)
            if is_audit_due:
                self._succession.report_orphans(latest)
        if latest is not None and latest.head.total == file.checksums.total and self._is_whole(latest):
            self._succession.may_take_over = False
            self._published, self._matched_s = latest.head, self._step_s
            self._spool.close()
            if self._confirmed_fence == latest.fence and self._has_seen_all(editions):
                self.due_s = min(now_s + SETTLED_REST_S, math.inf if is_audit_due else self._audit_due_s)
            elif is_cut_off:
                self.due_s = now_s + CUT_OFF_REST_S
            return ""
        if editions and is_cut_off:
            self._spool.close()
            self.due_s = now_s + CUT_OFF_REST_S
            return "a connection to another member"
        return self._publish(latest, editions)

    def _has_seen_all(self, editions: list[Edition]) -> bool:
        """Return whether this sender has written, recovered or saved all versions that the cluster stores."""
        return all(self._state.has_seen(edition.fence, edition.records) for edition in editions)

    def _open_log(self, edition: Edition | None) -> OpenLog | None:
        """Return the log that this process is writing, if `edition` is its stored form and has all its records."""
        log = self._log
        return (
            log if edition and log and (log.fence, log.records) == (edition.fence, edition.records) else None
        )

    def _is_whole(self, edition: Edition) -> bool:
        """Return whether a stored full copy and its log yield their last version, and the log has no gap."""
        if self._open_log(edition) or edition is self._verified:
            return True
        differing = self._succession.versions.differing_pages(self._store, edition.head, self._file.checksums)
        self._verified = edition if differing is not None and not self._store.gap() else None
        return edition is self._verified

    def _delete_obsolete(self, latest: Edition, now_s: float) -> None:
        """Delete the older full copies of the file, and their logs, once another node holds the `latest` one.

        On a leaf, obsolete writes that a member has refused are discarded too. The versions from before a takeover
        are kept while a member is unreachable that may hold later log records of them.
        """
        if self._confirmed_fence == latest.fence or now_s < self._question_due_s:
            return
        if not self._succession.prepare_deletion():
            return
        first_s, longest_s = CONFIRMATION_DELAY_RANGE_S
        if self._bridge.is_on_leaf:  # which answers without traffic
            longest_s = first_s
        self._question_delay_s = min(max(first_s, 1.5 * self._question_delay_s), longest_s)
        self._question_due_s = now_s + self._question_delay_s

        def is_obsolete(fence: int, count: int) -> bool:
            return lowest <= fence < latest.fence and self._state.has_seen(fence, count)

        if self._store.is_held_elsewhere(latest):
            replaced = {
                edition.head.writer for edition in self._store.editions() if edition.fence < self._state.floor
            }
            lowest = self._state.floor if replaced and not self._reaches_all_members(replaced) else 0
            self._store.delete(is_obsolete)
            RefusedWrites(self._bridge).give_up(
                lambda batch: (
                    item for item in batch if (at := position_of(item.key, item.value)) and is_obsolete(*at)
                )
            )
            self._confirmed_fence = latest.fence
            self._question_due_s = now_s
            self._question_delay_s = 0.0

    def _publish(self, latest: Edition | None, editions: list[Edition]) -> str:
        log = self._open_log(latest)
        if latest and log:
            self._adopt_lasting_ids(latest)
        if latest and log and log.id.startswith(self._id_prefix) and self._suits_log(latest):
            self._append(log, self._spool.hold(self._file.changed))
            return ""
        if latest is not None and not self._may_follow(latest, editions):
            return "another member to store the last base image"
        if is_behind(self._bridge.node, allows_lag=True):
            return "this node to catch up with the cluster"
        cache = None
        if latest and len(latest.image.inherited) < SENT_SEGMENTS_MAX:
            cache = log.cache if log else self._prepare_to_inherit(latest)
        if latest and cache and self._suits_log(latest):
            image = latest.image._replace(inherited=latest.segments)
            log = self._begin_edition(editions, image, latest.base, cache)
            self._append(log, self._spool.hold(self._file.changed))
        else:
            self._store_image(editions)
            release_free_memory()
        return ""

    def _may_follow(self, latest: Edition, editions: list[Edition]) -> bool:
        """Return whether a new full copy and log may be stored after `latest`, which another node must hold first.

        A leaf whose member answers late may delete nothing, but has nothing to delete if `latest` is the only one.
        """
        return self._confirmed_fence == latest.fence or (
            self._succession.is_unanswered and editions == [latest] and self._store.is_held_elsewhere(latest)
        )

    def _take_private_ids(self) -> None:
        self._id_prefix, self._may_adopt_ids = self._random.randbytes(5).hex().encode(), True

    def _adopt_lasting_ids(self, latest: Edition) -> None:
        """Switch from random keys to keys that later processes reuse, so that tombstones do not accumulate.

        That is safe once another node holds `latest`, this sender's full copy of the file, and no other full copy
        exists since the last takeover. The keyspace is checked after that node's confirmation, so if the sender's
        machine was cloned, at least one of the two senders sees the full copy of the other.
        """

        def is_alone() -> bool:
            return [edition for edition in self._store.editions() if edition.fence >= self._state.floor] == [
                latest
            ]

        is_confirmed = self._confirmed_fence == latest.fence
        is_due = self._may_adopt_ids and is_confirmed and not self._succession.is_unanswered
        if is_due and is_alone() and (prefix := self._lasting_prefix(latest)) and is_alone():
            self._id_prefix, self._may_adopt_ids = prefix, False

    def _lasting_prefix(self, latest: Edition) -> bytes | None:
        """Return a reusable key prefix under which no member holds unknown rows, or None if that cannot be told yet.

        Normally the prefix depends only on the last takeover and on this node's name. A second machine that was made
        from this one's image thus overwrites no version that is still on its way. But if this disk was restored from
        an old copy, an unreachable member may hold a later version under that prefix. While a member is unreachable,
        the prefix is therefore derived from `_series` and from the name of a member that holds `latest`. No sender
        process uses that prefix before the member holds the process's full copy of the file, so the member knows of
        any later process that has used it. Any earlier process with the same `_series` has ended with all its rows
        accounted for.
        """
        state, bridge = self._state, self._bridge
        # A leaf reports no lag, so asking its member would only delay the commit.
        if is_behind(bridge.node, allows_lag=bridge.is_on_leaf):
            return None
        if self._reaches_all_members():
            return b"t%08x-" % zlib.crc32(f"{state.term_start or state.term} {bridge.name}".encode())
        holders = set(self._store.holders(latest))
        if not bridge.is_on_leaf:
            holders &= {
                peer["name"] for peer in sync_status_of(bridge.node)["peers"] if peer.get("compared", True)
            }
        if not (holders and self._succession.has_current_view()):
            return None
        self._series = self._files.share_series(self._series, str(bridge.node.status()["run"]))
        return b"%08x-" % zlib.crc32(f"{self._series} {state.floor} {min(holders)}".encode())

    def _reaches_all_members(self, may_be_away: Container[str] = ()) -> bool:
        try:
            peers = sync_status_of(self._bridge.node)["peers"]
        except NotAllowed:
            return True
        return all(
            peer.get("compared", True) if peer["state"] == "alive" else peer["name"] in may_be_away
            for peer in peers
        )

    def _free_id(self, editions: list[Edition], image: ImageRecord) -> bytes:
        """Return the first id for the keys of a new full copy and its log that overwrites no needed row.

        An id that an earlier part of the same log has used is free, because the record indexes in the keys keep
        rising. The id of the previous sender process is not free, in case that process is still running on a clone of
        this machine.
        """
        earlier = {segment.fence for segment in image.inherited[:-2]}
        taken = {edition.id for edition in editions}
        taken |= {
            segment.id
            for edition in editions
            for segment in edition.image.inherited
            if segment.fence not in earlier
        }
        return next(key for number in count() if (key := b"%b%x" % (self._id_prefix, number)) not in taken)

    def _prepare_to_inherit(self, edition: Edition) -> PageCache | None:
        """Prepare to continue an earlier process's log, if that is safe, and return its cache of recent pages.

        This finds the pages that have changed since `edition`. The log cannot be continued if a record or a full copy
        that was written later is missing on this node, because a receiver may have applied it.
        """
        file, head = self._file, edition.head
        is_last = max(self._state.sent.items()) == (edition.fence, head.end)
        if not is_last or (head.page_bytes, head.writer) != (file.page_bytes, self._bridge.name):
            return None
        differing = self._succession.versions.differing_pages(self._store, head, file.checksums)
        if differing is None:
            return None
        # No checksum shows whether the journal mode in page 1 has changed.
        file.changed = PageSet(chain([1], differing))
        file.changed.update(range(head.pages + 1, len(file.checksums) + 1))
        file.changed.truncate(len(file.checksums))
        return self._store.cache_after(edition)

    def _suits_log(self, edition: Edition) -> bool:
        file = self._file
        changed_bytes = len(file.changed) * file.page_bytes
        if (
            file.page_bytes != edition.head.page_bytes
            or edition.log_bytes + changed_bytes > log_budget(edition.head)
            or edition.records + len(file.changed) // record_pages_max(file.page_bytes)
            >= SENT_LOG_RECORDS_MAX
            or len(file.checksums) > pages_max(edition.head)
        ):
            return False
        return changed_bytes < BASE_IMAGE_CHANGE_BYTES_MIN or (
            unshared_bytes(edition.base, file.checksums, file.page_bytes) > IMAGE_COST_RATIO * changed_bytes
        )

    def _append(self, log: OpenLog, read: PageReader) -> None:
        """Write the changed pages to the log. After a write with an unknown outcome, the log is not continued."""
        file = self._file
        commit = self._commit()
        remaining = len(self._file.changed)
        numbers = with_progress(file.changed, remaining, file.page_bytes, "storing", file.on_progress)
        while True:
            pages = {number: read(number) for number in islice(numbers, record_pages_max(file.page_bytes))}
            remaining -= len(pages)
            record = LogRecord(log.fence, list(pages), log.cache.encode(pages), None if remaining else commit)
            self._state.sent[log.fence] = log.records + 1
            self._succession.save_state()
            try:
                self._store.put(record_key(log.id, log.records), pack(record))
            except PeernodeError as error:
                self._log = log if error.code == "storage_full" else None
                raise
            log.cache.advance(pages)
            log.records += 1
            if not remaining:
                break
        self._note_published(commit)

    def _store_image(self, editions: list[Edition]) -> None:
        file, commit = self._file, self._commit()
        if commit.pages * file.page_bytes > SENT_FILE_BYTES_MAX:
            text = f"not sending, because {file.path.name} is larger than {size_text(SENT_FILE_BYTES_MAX)}"
            raise SendingRefused(text, hint="shrink or split the database")
        old = editions[0].base if editions else None
        with self._uploader.uploaded(self._store.blobs(), old) as base:
            if not self._succession.previous.rebase(file.checksums):
                self._bridge.log(f"the previous version of {file.path.name} cannot be kept any longer")
            image = ImageRecord(0, self._bridge.name, file.page_bytes, file.mode, commit, base.totals)
            self._begin_edition(editions, image, base, PageCache(file.page_bytes))
        self._note_published(commit)

    def _note_published(self, commit: Commit) -> None:
        self._file.forget_changes()
        self._spool.close()
        self._published, self._matched_s = commit, self._step_s

    def _begin_edition(
        self, editions: list[Edition], image: ImageRecord, base: BaseImage, cache: PageCache
    ) -> OpenLog:
        """Store the record of a full copy (base image) under a new fencing token, and open the log that follows it.

        The token may outrank rows of another sender that have arrived since `editions` were checked. The step then
        ends with a retryable PeernodeError, so that the next one examines them.
        """
        current = self._store.editions()
        if any(not self._state.may_replace(edition.fence, edition.records) for edition in current[:1]):
            raise PeernodeError("changes of another sender have just arrived", retryable=True)
        if self._state.sent and max(self._state.sent) not in {edition.fence for edition in current}:
            self._take_private_ids()  # this node may have lost rows, so it cannot tell which ids are free
        stored = {fence for edition in editions for fence in edition.fences}
        fence = self._state.add_edition(self._random.getrandbits(RANDOM_BITS), stored)
        self._state.sent[fence] = records = image.inherited[-1].end if image.inherited else 0
        self._succession.save_state()
        edition_id, self._log = self._free_id(editions, image), None
        self._store.put(IMAGE_PREFIX + edition_id, base.ref.packed + pack(image._replace(fence=fence)))
        self._log = OpenLog(edition_id, fence, cache, records)
        self._succession.is_admitted, self._succession.may_take_over = True, False
        return self._log

    def _commit(self) -> Commit:
        """Sync the database, so that a power cut cannot undo its current snapshot, and describe that snapshot."""
        file = self._file
        file.sync()
        self._state.mark = file.mark
        schema = header_word(file.first_page, SCHEMA_COOKIE_OFFSET)
        is_prompt = 1000 * (self._step_s - self._matched_s) < GAP_MS_MIN
        previous_ms = self._published.at_ms if self._published and is_prompt else 0
        return Commit(
            len(file.checksums), file.checksums.total, schema, self._bridge.clock.now_ms(), previous_ms
        )
