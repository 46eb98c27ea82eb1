"""A turn: the handling of one batch of inputs, during which components accumulate rows and effects."""

from collections.abc import Iterable

import msgspec

from ..errors import CloseReason, Outcome
from ..types import CommitNumber, Instant, LinkId, Payload
from .effects import Disconnect, Effect, EmitLog, Halt, Reply, Restart, Synced
from .rows import StoreRow


class Outgoing(msgspec.Struct, frozen=True):
    """A peer message that is not signed yet. It becomes a `Send` effect when it is released."""

    links: tuple[LinkId, ...]
    payload: Payload
    seq: int | None = None


class SendAndClose(msgspec.Struct, frozen=True):
    """A final, not yet signed message, after which its link is closed. It becomes a `Disconnect` effect."""

    link: LinkId
    reason: CloseReason
    detail: str
    payload: Payload


AfterCommit = Reply | Outgoing | Synced | Restart | Halt
"""The effects and messages that can be held back until all staged rows are durable."""


class Turn:
    """The rows and effects that result from one batch of inputs. Any rows are staged under `commit_number`."""

    def __init__(self, now: Instant, commit_number: CommitNumber) -> None:
        self.now = now
        self.commit_number = commit_number
        self.effects: list[Effect | Outgoing | SendAndClose] = []
        self.rows: list[StoreRow] = []
        self.bookkeeping_rows = 0
        """How many of `rows` were added with `stage_bookkeeping`."""
        self.is_urgent = False
        """Whether this turn's rows, and all delayed rows, must be stored now (see write_batching.py)."""
        self.expects_commit = False
        """Whether another commit is imminent, so that rows which can wait may wait longer to share its sync."""
        self.more_follows = False
        """Whether similar commits are coming, so that the store may briefly delay this one to batch them."""
        self.removes_data = self.adds_data = False
        """Whether a request of this turn only removes data, and whether one adds any. Set only on a full disk."""
        self.after_commit: list[AfterCommit] = []
        self.closed_links: dict[LinkId, tuple[CloseReason, str]] = {}
        self.has_early_reply = False
        """Whether a reply of this turn reveals entries that may not be durable yet (see `reply_early`)."""

    def send(self, links: Iterable[LinkId], payload: Payload, seq: int | None = None) -> None:
        """Send a message on these links, signing it once. Pass `seq` for a stream other than the link's own.

        `Node.finish` returns the signed message as a `Send` effect, which `Runtime` queues with `Link.send`.
        """
        links = tuple(links)
        if links:
            self.effects.append(Outgoing(links, payload, seq))

    def broadcast(self, links: Iterable[LinkId], payload: Payload) -> None:
        """Gossip a message. It is numbered and retained even without links, so that members can request it later."""
        self.effects.append(Outgoing(tuple(links), payload))

    def stage(self, row: StoreRow, *, can_wait: bool = False) -> None:
        """Add a row to this turn's commit, which `Node.finish` returns as a `Stage` effect.

        Pass `can_wait` if the data is already durable on other nodes, so that the row may be batched with the next
        commit.
        """
        self.rows.append(row)
        self.is_urgent = self.is_urgent or not can_wait

    def stage_many(self, rows: Iterable[StoreRow], *, can_wait: bool = False) -> None:
        """Add several rows to this turn's commit, like `stage`."""
        self.rows += rows
        self.is_urgent = self.is_urgent or not can_wait

    def stage_bookkeeping(self, row: StoreRow) -> None:
        """Add a row that can wait longer than others, because no client reads it and a crash may safely lose it."""
        self.rows.append(row)
        self.bookkeeping_rows += 1

    @property
    def has_only_bookkeeping(self) -> bool:
        return len(self.rows) == self.bookkeeping_rows

    def flush_now(self) -> None:
        """Submit all delayed rows to the store at the end of this turn, because a request is waiting for them."""
        self.is_urgent = True

    def emit(self, effect: Effect) -> None:
        """Add an effect that does not wait for staged rows to become durable."""
        self.effects.append(effect)

    def close_link(
        self,
        link: LinkId,
        reason: CloseReason,
        detail: str,
        final_message: bytes | Payload = b"",
        proof: bytes = b"",
    ) -> None:
        """Close a link after sending `final_message`, if any. The node drops the link before the turn ends."""
        if isinstance(final_message, bytes):
            self.effects.append(Disconnect(link, reason, detail, final_message, proof))
        else:
            self.effects.append(SendAndClose(link, reason, detail, final_message))
        self.closed_links[link] = (reason, detail)

    def log(self, event: str, **fields: str) -> None:
        self.effects.append(EmitLog(event, tuple(fields.items())))

    def reply_early(self, ref: object, outcome: Outcome) -> None:
        """Reply immediately, although the entries that the reply reveals may not be durable yet.

        Session tokens include those entries from now on (see `StoreQueries.token_heads`).
        """
        self.has_early_reply = True
        self.effects.append(Reply(ref, outcome))

    def reply_after_commit(self, ref: object, outcome: Outcome) -> None:
        self.after_commit.append(Reply(ref, outcome))

    def send_after_commit(self, links: Iterable[LinkId], payload: Payload) -> None:
        self.after_commit.append(Outgoing(tuple(links), payload))

    def emit_after_commit(self, effect: Synced | Restart | Halt) -> None:
        self.after_commit.append(effect)
