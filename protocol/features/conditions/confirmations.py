"""Has the backup confirm each decision before it takes effect: that it has stored it, and has not taken over.

The decider executes requests as a draft (drafts.py), and *proposes* its entries to the backup, which stores them
apart from its keys. Only then does the decider stage them. A backup that takes over stages the proposal too. Every
write that has taken effect therefore precedes the successor's first decision, and a decider that has been replaced
gets no further confirmation. Neither depends on clocks.

Later requests must see a draft's writes, so they wait for its confirmation, and then share the next draft. Each
`ConfirmView` names the writes that the decider has staged, so the backup needs to keep only the last proposal. That
also withdraws one which the decider has given up, or has lost in a crash.
"""

from collections import deque
from itertools import count
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from ...core.effects import Reply
from ...core.turn import Turn
from ...limits import DECIDER_WAIT_S
from ...links.peer import PeerLink
from ...replica.draft import Draft
from ...replica.messages import Batch, batches_of
from ...types import LinkId, NodeId
from .candidates import Candidates
from .drafts import Drafts
from .errors import UNCONFIRMED
from .inputs import ProposalSettled
from .messages import ConfirmView, View, ViewConfirmed
from .vectors import Vectors
from .views import Views

UNANSWERED_S = 1.5
"""How long a member may leave a `ConfirmView` unanswered, beyond the round trip, before it is passed over."""
WITHDRAW_S = 0.1
"""How long the backup keeps a proposal that is settled. Under load, the next one replaces it at no cost."""
HELD_MAX = 64


class Unanswered(NamedTuple):
    """A `ConfirmView` that the decider has sent."""

    number: int
    lineage: int
    sent_s: float


class Unconfirmed(NamedTuple):
    """A draft that waits for the answer to the `ConfirmView` with this number."""

    number: int
    until_s: float
    draft: Draft


class Confirmations:
    """The decider's side. Only the last of the unconfirmed drafts can have entries."""

    def __init__(self, views: Views, candidates: Candidates, vectors: Vectors, drafts: Drafts) -> None:
        self._views = views
        self._candidates = candidates
        self._vectors = vectors
        self._drafts = drafts
        self.numbers = count(1)
        self._next_number = next(self.numbers)
        self._unanswered: deque[Unanswered] = deque()
        self.unconfirmed: deque[Unconfirmed] = deque()
        self.proposal: list[Batch] = []
        """The entries of the last unconfirmed draft, in parts that each fit in a frame."""
        self._part = 0
        """The index of the first part that the backup has not confirmed. One part is sent at a time."""
        self._synced_lineage: int | None = None
        """The lineage of this node's writes when the backup confirmed its whole version vector, if it has."""
        self._ask_at_s = 0.0
        """When to send a `ConfirmView`, provided that this node is a decider with a backup."""

    @property
    def deadline_s(self) -> float:
        return min(self._ask_at_s, self.unconfirmed[0].until_s if self.unconfirmed else inf)

    @property
    def unanswered_since_s(self) -> float:
        return self._unanswered[0].sent_s if self._unanswered else inf

    def confirm(self, turn: Turn, draft: Draft) -> None:
        """Stage a draft and release its replies once the backup has it. If that takes too long, they are errors."""
        assert not self.proposal
        if draft.entries:
            self.proposal = batches_of(
                draft.entries[0].lineage, draft.first_seq, draft.entries, needs_ack=False
            )
        self._await(turn, draft)

    def on_view_changed(self, turn: Turn) -> None:
        """Start over with the new backup, if any. A decider that has dropped its backup needs no confirmation."""
        view = self._views.current
        while self.unconfirmed:
            self._settle(turn, is_confirmed=view is not None and view.decider == self._candidates.me)
        self._unanswered.clear()
        self._next_number = next(self.numbers)
        self._synced_lineage, self._ask_at_s = None, 0.0

    def on_commit_failed(self, turn: Turn) -> None:
        """Give up all drafts, because they may have read entries that are lost now."""
        while self.unconfirmed:
            self._settle(turn, is_confirmed=False)
        self._ask_at_s = 0.0

    def on_link_up(self) -> None:
        if self._unanswered:
            self._ask_at_s = 0.0

    def on_confirmed(self, turn: Turn, sender: NodeId, confirmed: ViewConfirmed) -> None:
        view = self._views.current
        if view is None or view.backup is None or view.backup.node != sender:
            return
        while self._unanswered and self._unanswered[0].number <= confirmed.number:
            self._synced_lineage = self._unanswered.popleft().lineage
        while self.unconfirmed and self.unconfirmed[0].number <= confirmed.number:
            if self.unconfirmed[0].draft.entries and self._part + 1 < len(self.proposal):
                self._part += 1
                self._await(turn, self.unconfirmed.popleft().draft)
            else:
                self._settle(turn, is_confirmed=True)

    def advance(self, turn: Turn) -> None:
        """Give up the drafts that have waited too long, and send the `ConfirmView` that is due."""
        now_s, view = turn.now.mono_s, self._views.current
        while self.unconfirmed and now_s >= self.unconfirmed[0].until_s:
            self._settle(turn, is_confirmed=False)
        if now_s >= self._ask_at_s:
            self._ask_at_s = inf
            if view is not None and view.backup is not None and view.decider == self._candidates.me:
                self._ask(turn, view, view.backup.node)

    def _await(self, turn: Turn, draft: Draft) -> None:
        self.unconfirmed.append(Unconfirmed(self._next_number, turn.now.mono_s + DECIDER_WAIT_S, draft))
        self._ask_at_s = 0.0

    def _settle(self, turn: Turn, *, is_confirmed: bool) -> None:
        """Stage the oldest draft, or give it up."""
        draft = self.unconfirmed.popleft().draft
        if not (is_confirmed and self._drafts.try_stage(turn, draft)):
            turn.effects += [
                Reply(reply.ref, UNCONFIRMED) for reply in draft.replies if isinstance(reply, Reply)
            ]
        if draft.entries:
            self.proposal, self._part = [], 0
            self._ask_at_s = turn.now.mono_s + WITHDRAW_S
            turn.emit(ProposalSettled())

    def _ask(self, turn: Turn, view: View, backup: NodeId) -> None:
        own = self._vectors.staged_head
        heads = [own] if own[1] == self._synced_lineage else self._vectors.whole()
        part = self.proposal[self._part] if self.proposal else None
        request = ConfirmView(view, self._next_number, heads, part, self._part, len(self.proposal))
        if len(self._unanswered) == HELD_MAX:
            self._unanswered.pop()
        self._unanswered.append(Unanswered(request.number, own[1], turn.now.mono_s))
        self._next_number = next(self.numbers)
        if not self._vectors.are_durable([own]):
            turn.flush_now()
        self._candidates.send(turn, (backup,), request)


class Confirmer:
    """The side of the backup, and of a member that the decider considers for a role."""

    def __init__(self, views: Views, candidates: Candidates, vectors: Vectors) -> None:
        self._views = views
        self._candidates = candidates
        self._vectors = vectors
        self.held: list[tuple[LinkId, ConfirmView]] = []
        """The requests whose writes have not arrived yet, oldest first."""
        self._parts: list[Batch] = []
        """The confirmed parts of an incomplete proposal."""
        self._latest: tuple[View | None, tuple[int, int]] = None, (0, 0)

    def is_proposed(self, batch: Batch) -> bool:
        """Return whether a pushed batch ends with an entry of the stored proposal, so that its sync can wait."""
        proposal = self._views.promises.proposal
        return bool(proposal and batch.rows) and batch.rows[-1].hlc == proposal[-1].rows[-1].hlc

    def on_request(self, turn: Turn, link: PeerLink, request: ConfirmView) -> None:
        self._views.learn(turn, request.view, link.id)
        if request.view != self._views.current:
            self._views.announce(turn, [link])
        elif link.peer == request.view.decider.node and self._is_latest(link, request):
            if request.part is not None:
                request.part.entries(link.peer)  # rejects a malformed part now, rather than at a takeover
            self.held = [*self.held[: HELD_MAX - 1], (link.id, request)]
            turn.flush_now()

    def advance(self, turn: Turn) -> None:
        """Answer the last request whose writes have arrived."""
        views, candidates = self._views, self._candidates
        self.held = [held for held in self.held if held[1].view == views.current]
        if views.is_replacing or not candidates.has_all_promises:
            return
        for index in reversed(range(len(self.held))):
            link, request = self.held[index]
            if self._vectors.are_staged(request.heads):
                del self.held[: index + 1]
                self._answer(turn, link, request)
                return

    def _is_latest(self, link: PeerLink, request: ConfirmView) -> bool:
        """Return whether no later request has overtaken this one on another link. It would withdraw that proposal."""
        (view, latest), position = self._latest, (link.established.run, request.number)
        if view == request.view and position < latest:
            return False
        self._latest = request.view, position
        return True

    def _answer(self, turn: Turn, link: LinkId, request: ConfirmView) -> None:
        if request.view.backup == self._candidates.me:
            if request.part_index > len(self._parts):
                return  # the earlier parts are gone, so the decider will go on without this node
            self._parts[request.part_index :] = [request.part] if request.part is not None else []
            proposal: list[Batch] = []
            if len(self._parts) == request.part_count:
                proposal, self._parts = self._parts, []
            self._views.save(turn, replace(self._views.promises, is_in_sync=True, proposal=proposal))
        elif request.view.backup is not None or self._candidates.is_stopping:
            return
        if self._vectors.are_durable(request.heads):
            self._views.answer(turn, link, ViewConfirmed(request.number))
        else:
            turn.send_after_commit((link,), ViewConfirmed(request.number))
