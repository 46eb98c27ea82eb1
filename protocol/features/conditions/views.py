"""Stores and spreads the view, together with what this node has promised in it.

Only one member can write the successor of a view (takeover.py, election.py). It tells no peer until the new view is
on its disk. Every node passes a newer view on to all its peers.
"""

from collections.abc import Callable, Mapping

import msgspec

from ...core.durability_queue import AwaitedCommit
from ...core.rows import MetaRow
from ...core.turn import Turn
from ...links.peer import PeerLink
from ...replica.messages import Batch
from ...replica.store import Store
from ...types import CommitNumber, LinkId, NodeId, Payload
from ...versions import CONDITIONS_SINCE
from .drafts import Drafts
from .messages import View, ViewNotice

VIEW_META_KEY = "view"
STORE_RETRY_S = 1.0


class Promises(msgspec.Struct, frozen=True, array_like=True):
    """The stored row: a view, and what this node has promised as its backup or arbiter."""

    view: View | None = None
    consented_to: NodeId | None = None
    """The only member that this node allows to replace the view."""
    is_in_sync: bool = False
    """Whether the backup has had all of the decider's writes, so that it may take over."""
    proposal: list[Batch] = []
    """The decider's last draft, which may have taken effect without reaching the backup (confirmations.py)."""


class Views:
    """This node's newest view. `on_change` is called whenever that has been replaced."""

    def __init__(
        self,
        store: Store,
        links: Mapping[LinkId, PeerLink],
        drafts: Drafts,
        on_change: Callable[[Turn], None],
    ) -> None:
        self._store = store
        self._links = links
        self._drafts = drafts
        self._on_change = on_change
        self._staged = self._load()
        self._commit = AwaitedCommit()
        self._retry_s = 0.0
        self.current = self._staged.view

    @property
    def is_replacing(self) -> bool:
        """Whether this node has written the successor of the current view, and waits for its disk."""
        return self._staged.view is not None and self._staged.view.is_after(self.current)

    @property
    def promises(self) -> Promises:
        """What this node has promised in the current view, even if that is not durable yet."""
        return self._staged if self._staged.view == self.current else Promises(self.current)

    def may_replace(self, now_s: float) -> bool:
        return not self.is_replacing and now_s >= self._retry_s

    def replace(self, turn: Turn, view: View) -> None:
        """Write the next view, which becomes the current one once it is durable.

        A backup that takes over stages the proposal that it holds, in the same commit.
        """
        if self.current is not None and (proposal := self.promises.proposal):
            self._drafts.recover(turn, self.current.decider.node, proposal)
        self.save(turn, Promises(view))

    def save(self, turn: Turn, promises: Promises) -> None:
        if promises != self._staged:
            self._staged = promises
            turn.stage(MetaRow(VIEW_META_KEY, msgspec.msgpack.encode(promises)))
            self._commit.wait_for(turn.commit_number)

    def answer(self, turn: Turn, link: LinkId, message: Payload) -> None:
        """Send a message that depends on the promises, once they are durable."""
        (turn.send_after_commit if self._commit.is_pending else turn.send)((link,), message)

    def learn(self, turn: Turn, view: View | None, source: LinkId | None = None) -> None:
        """Adopt a view if it is newer than the current one, and pass it on."""
        if view is None or not view.is_after(self.current):
            return
        self.current = view
        if view.is_after(self._staged.view):
            self.save(turn, Promises(view))
        self.announce(turn, [link for link in self._links.values() if link.id != source])
        self._on_change(turn)

    def announce(self, turn: Turn, links: list[PeerLink]) -> None:
        if self.current is not None:
            upgraded = [link.id for link in links if link.established.version >= CONDITIONS_SINCE]
            turn.send(upgraded, ViewNotice(self.current))

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._commit.finish(commit_number):
            self.learn(turn, self._staged.view)

    def on_commit_failed(self, turn: Turn) -> None:
        if self._commit.is_pending:
            self._commit.cancel()
            self._staged, self._retry_s = self._load(), turn.now.mono_s + STORE_RETRY_S
            self.learn(turn, self._staged.view)

    def _load(self) -> Promises:
        row = self._store.get_meta(VIEW_META_KEY)
        return msgspec.msgpack.decode(row, type=Promises) if row else Promises()
