"""Uploads a leaf's outbox to its member, one batch at a time, and acts on the member's verdict about each batch."""

from math import inf

from ....core.turn import Turn
from ....store_wiring import StoreComponents
from ..messages import Push, Pushed, Verdict
from .connection import PUSH_RETRY_S, STEP_S, Connection
from .mirror import Mirror
from .waiting_keys import WaitingKeys


class Uploader:
    """Sends the batches of a leaf's writes. `Uplink` calls it when a batch is due, and when a verdict has arrived."""

    def __init__(self, root: StoreComponents, mirror: Mirror, waiting: WaitingKeys) -> None:
        self._root = root
        self._replica = root.replica
        self._mirror = mirror
        self._outbox = mirror.outbox
        self._waiting = waiting

    def push(self, turn: Turn, connection: Connection) -> None:
        """Send the next batch of the outbox, if there is one, and set the time of the next attempt."""
        connection.push_tried_s = turn.now.mono_s
        connection.push, refused, has_more = self._outbox.next_push(self._mirror.ranges)
        for owner, entry in refused.items():
            self._mirror.refuse(turn, owner, [entry], "the user may not write this key")
            self._mirror.refill(connection, owner)
        if connection.push is not None and self._waiting.hold_back(turn, connection.push.uploads):
            connection.push, has_more = None, True
        connection.push_at_s = turn.now.mono_s + STEP_S if has_more else inf
        if connection.push is not None:
            if not self._root.disk.state.unwritable_reason:
                self._mirror.refused.sent_amounts.on_push(
                    turn, connection.push.uploads, self._replica.origin[1]
                )
            connection.send(turn, connection.push)
        elif not has_more:
            connection.upload_problem = ""
            self._waiting.on_outbox_empty(turn)
        self._waiting.forget_uploaded()

    def on_pushed(
        self, turn: Turn, connection: Connection, push: Push, pushed: Pushed, *, has_missed: bool
    ) -> None:
        """Act on the member's verdict about a batch: go on, retry later, set keys aside, or drop a refused write."""
        connection.push = None
        connection.push_at_s = turn.now.mono_s
        connection.upload_problem = ""
        if pushed.count or not pushed.problem:
            connection.push_retry_s = PUSH_RETRY_S[0]
        if pushed.waiting or pushed.verdict is Verdict.REFUSED:
            self._mirror.refused.sent_amounts.on_rejected(turn, push.uploads)
        waiting = [push.uploads[index] for index in pushed.waiting if 0 <= index < len(push.uploads)]
        if waiting and self._waiting.put_off(turn, waiting, pushed.problem):
            return
        if pushed.verdict is Verdict.EARLY:
            connection.upload_problem = pushed.problem
            connection.push_at_s += connection.push_retry_s
            connection.push_retry_s = min(2 * connection.push_retry_s, PUSH_RETRY_S[1])
        elif pushed.verdict is Verdict.REFUSED:
            rows = push.uploads[0].rows
            entries = [entry for row in rows if (entry := self._replica.newest(row.full_key))]
            if self._mirror.refuse(turn, rows[0].owner, entries, pushed.problem) and has_missed:
                self._mirror.refill(connection, rows[0].owner)
