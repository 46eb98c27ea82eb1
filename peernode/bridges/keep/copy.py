"""Brings the own file in step with a head, and first saves what would be gone by that.

A file is overwritten without more ado only if it is a moment on the way to the head. Which moments it has been is
noted beside it, in `FILE-peernode`. Where those notes are lost, more is saved than had to be, never less.
"""

from __future__ import annotations

import json
import sqlite3
import time
from contextlib import suppress
from pathlib import Path

from ..bridge import Bridge, refusal
from .database import Database
from .pages import Head, Moment
from .published import PAGE, Patch, Published

FITS_SOON_S = 10.0
"""Pages that have not fitted their head for so long are worth a message."""


def notes_of(path: Path) -> Path:
    return Path(f"{path}-peernode")


class Copy:
    """This node's file. `may_discard`: one with other data is saved and replaced also at the first start."""

    def __init__(self, bridge: Bridge, file: Database, published: Published, may_discard: bool) -> None:
        self._bridge, self.file, self._published = bridge, file, published
        self._notes = notes_of(file.path)
        self._owner = f"{bridge.cluster_id} {bridge.keyspace}"
        self._known: list[Moment] = []
        """What the file was last, and what it was about to be."""
        self._is_ours = self._read_notes() or may_discard
        self._schema: tuple[int, int] | None = None
        self.leads = False
        """Whether the file has come from the moments that are known by this node's own writes."""
        self.at_ms = 0
        """When the writer had what the file holds."""

    def look(self) -> None:
        """Take in what others have done to the file."""
        if self.file.is_replaced or self.file.is_overwritten:
            self.file.close()
            self.leads = False
        try:
            self.file.refresh()
        except sqlite3.DatabaseError as error:
            if isinstance(error, sqlite3.OperationalError):
                raise
            if not self._is_ours:
                text = f"{self.file.path} is no database that SQLite opens: {error}"
                raise refusal(text, "is that the right path? --discard would move it aside") from None
            self._bridge.say(
                f"{self.file.path.name} is damaged ({error}): it is now {self.file.move_aside()}"
            )

    def note(self, *moments: Moment) -> None:
        if list(moments) != self._known:
            aside = Path(f"{self._notes}.new")
            aside.write_text(json.dumps({"of": self._owner, "moments": moments}))
            aside.replace(self._notes)
        self._known, self._is_ours = list(moments), True

    def follow(self, head: Head, *, is_sure: bool = False) -> bool:
        """Bring the file in step with this head or a later one. Returns whether it may now be written on top of this.

        `is_sure`: the head is the voters'. This node may have an old one, and nothing is saved or refused for that.
        """
        self.look()
        file, was_writer = self.file, head.writer == self._bridge.name and head.moment in self._known
        if was_writer and (self.leads or (not head.is_whole and file.has_data)):
            self.leads = True
            return True
        self.leads = False
        if file.sums.total == head.total:
            self._arrive(head)
            self.leads = head.writer == self._bridge.name
            return True
        passed = head.passed(file.sums.total, self._known)
        if passed is None and file.has_data:
            if not is_sure:
                newest = self._published.head(is_sure=True)
                return newest is not None and self.follow(newest, is_sure=True)
            if not self._is_ours:
                text = f"{file.path} is not empty and differs from {head.writer}'s"
                mine = "if this one is right, begin anew with another --keyspace, here first"
                raise refusal(text, f"move it away, or give --discard: it is saved first; {mine}")
        return head.is_whole and self._fetch(head, passed, was_writer)

    def _fetch(self, head: Head, passed: Moment | None, was_writer: bool) -> bool:
        file = self.file
        if file.first and file.page_bytes != head.page_bytes:
            self._make_room(head)
        goes_on = was_writer and passed is None and file.has_data and file.is_sound
        file.use_wal(head.page_bytes, head.mode)
        total = file.sums.total
        if not goes_on:
            file.seal()
            file.refresh()
        with Patch(file.sums, file.path.parent) as patch:
            is_logged = passed is not None and passed.end >= head.start and self._replay(patch, passed, head)
            fitting = head if is_logged else self._compare(patch, head)
            if fitting is None or file.sums.total != total:
                return False
            if goes_on:
                return fitting.moment == head.moment and self._go_on(patch, head)
            if passed is None and file.has_data:
                with file.snapshot() as read:
                    saved = file.save(read, len(file.sums))
                differing = len(patch.sums) + max(0, len(file.sums) - fitting.pages)
                self._bridge.say(
                    f"what only this file had is in {saved}: {differing} pages differ from {head.writer}'s"
                )
            self.note(*([passed] if passed else []), fitting.moment)
            file.put(patch.sums, patch.read, fitting.pages, self._schema != (fitting.fence, fitting.schema))
        self._arrive(fitting)
        return fitting.moment == head.moment

    def _replay(self, patch: Patch, passed: Moment, head: Head) -> bool:
        for is_sure in (False, True):
            patch.take_log(self._published.log(passed.end, head.end, is_sure=is_sure))
            if patch.fits(head):
                return True
        return False

    def _compare(self, patch: Patch, least: Head) -> Head | None:
        """Fetch all pages that differ. Returns the head that they fit; None: the bridge was stopped.

        Chunks are folded meanwhile: so the pages are watched, and heard once more behind the log.
        """
        soon_s = None
        with self._published.watch(PAGE) as changes:
            while not self._bridge.is_stopped:
                if not patch.take_stored(changes):
                    continue
                head = self._published.head()
                if head is not None and head.is_whole and (head.fence, head.end) >= (least.fence, least.end):
                    patch.take_log(self._published.log(head.start, head.end))
                    if patch.take_stored(changes) and patch.fits(head):
                        return head
                soon_s = soon_s or time.monotonic() + FITS_SOON_S
                if time.monotonic() > soon_s:
                    self._bridge.tell(
                        f"waiting: the pages in the keyspace {self._bridge.keyspace!r} are not all here"
                    )
                self._bridge.wait(0.1)
        return None

    def _go_on(self, patch: Patch, head: Head) -> bool:
        """The file was changed while no bridge looked, and nobody else has written since: it counts.

        It may be the last transactions before a crash, or an old backup. So the cluster's is saved.
        """
        theirs = patch.sums
        with self.file.snapshot() as read:
            if not patch.fits(head):
                return False
            saved = self.file.save(lambda it: patch.read(it) if it in theirs else read(it), head.pages)
        self._bridge.say(
            f"{self.file.path.name} has changes that had not gone out, as after a crash or a restore. "
            f"They count; what the cluster had before is in {saved}"
        )
        self.file.changed = {*theirs, *range(head.pages + 1, len(self.file.sums) + 1)}
        self.leads = True
        return True

    def _make_room(self, head: Head) -> None:
        """A file with a WAL cannot get pages of another size."""
        has_data, moved = self.file.has_data, self.file.move_aside()
        if has_data:
            self._bridge.say(
                f"what only this file had is in {moved}: its pages differ in size from {head.writer}'s"
            )
        else:
            moved.unlink()

    def _arrive(self, head: Head) -> None:
        self.note(head.moment)
        self.file.changed.clear()
        self._schema, self.at_ms = (head.fence, head.schema), head.at_ms

    def _read_notes(self) -> bool:
        """Returns whether the file has been kept in this keyspace before."""
        with suppress(ValueError, TypeError, KeyError):  # a power cut may leave them empty
            try:
                notes = json.loads(self._notes.read_bytes())
            except FileNotFoundError:
                return False
            if notes["of"] != self._owner:
                return False
            self._known = [Moment(*it) for it in notes["moments"]]
        return True
