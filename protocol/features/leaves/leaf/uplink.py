"""A leaf's side of its link: opens it, uploads the leaf's writes, and compares its granted keys with the member's.

One such comparison, page by page, is a *round*.

The member's updates are handled in order. A page is checked only when the rows before it are durable, and later
updates wait for that, so the store is compared in the state that the page describes.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from math import inf

from ....core.component import Component, InputHandler
from ....core.durability_queue import AwaitedCommit
from ....core.turn import Turn
from ....errors import DECODE_ERRORS, RequestError
from ....limits import ORIGINS_MAX
from ....replica.held_seqs import HeldSeqs
from ....replica.messages import as_vector
from ....store_wiring import StoreComponents
from ....types import CommitNumber, FullKey, NodeId
from .. import link as links
from ..link import CloseLeafLink, LeafCloseReason, LeafRange, UplinkStatus
from ..messages import (
    START,
    Ask,
    ClockState,
    Compared,
    HeldOrigins,
    Open,
    Opened,
    Page,
    Progress,
    Pull,
    Push,
    Standing,
    Update,
    decode_update,
)
from ..ranges import is_within
from ..rows import digest_of
from .comparison import Comparison
from .connection import PUSH_RETRY_S, ROUND_RETRY_S, STEP_S, Connection, Round
from .leaf_time import LeafTime
from .mirror import Mirror
from .resupply import Resupply
from .uploader import Uploader
from .waiting_keys import WaitingKeys

ROUND_INTERVAL_S = 24 * 3600.0
"""How often a connected leaf compares all its keys with the member's, because either disk may lose rows."""
INBOX_BYTES_MAX = 4 * links.PAYLOAD_BYTES_MAX
"""The most bytes of a member's updates that may wait for the leaf's slow disk. Beyond this the link is closed."""
WAITING_COUNTED_MAX = 10_000


class Uplink(Component):
    """Keeps a leaf's granted keys equal to those of whichever member it is connected to."""

    def __init__(self, root: StoreComponents) -> None:
        self._root, self._replica = root, root.replica
        self.mirror = Mirror(root)
        self._outbox, self._state = self.mirror.outbox, self.mirror.state
        self._waiting, self._resupply = WaitingKeys(root, self._outbox), Resupply(root, self.mirror)
        self._comparison = Comparison(root, self.mirror)
        self._uploader = Uploader(root, self.mirror, self._waiting)
        self._connection: Connection | None = None
        self._awaited = AwaitedCommit()
        """The last commit in which this component has written rows, until it is durable."""
        self._step_at_s = 0.0
        self.time = LeafTime(root, self.mirror)

    # Queries

    @property
    def user(self) -> str:
        return self._state.user

    @property
    def member(self) -> NodeId | None:
        return self._connection.member if self._connection and self._connection.is_open else None

    @property
    def ranges(self) -> tuple[LeafRange, ...]:
        """The keyspaces and prefixes that this leaf is granted.

        Unlike `status`, this reads nothing from the store.
        """
        return tuple(
            LeafRange(
                key_range.name,
                key_range.prefix,
                key_range.level,
                self._is_usable(key_range.name, (key_range.keyspace, key_range.prefix)),
            )
            for key_range in self._state.ranges
        )

    def status(self) -> UplinkStatus:
        connection = self._connection if self._connection and self._connection.is_open else None
        damage = self._comparison.problem if connection else ""
        return UplinkStatus(
            user=self.user,
            member=self.member,
            ranges=self.ranges,
            unreplicated=tuple(self._state.unreplicated),
            waiting_rows=self._outbox.count(WAITING_COUNTED_MAX),
            is_compared=bool(
                connection and self._is_current(connection) and not (self._has_local_work or damage)
            ),
            damage=damage,
            upload_problem=connection.upload_problem if connection else "",
            refusal=self._state.refusal,
            refused_keys=self.mirror.refused.count(WAITING_COUNTED_MAX),
            waiting_keys=tuple(
                (self._state.names[keyspace], key, why)
                for (keyspace, key), why in self._waiting.problems.items()
            ),
        )

    def answer_to(self, number: int) -> Standing | None:
        """Return the member's answer to the `AskMember` with this number or a later one, or None so far.

        The rows that the member has sent before the answer have been applied by then.
        """
        connection = self._connection
        return connection.standing if connection and connection.answered >= number else None

    def is_uploaded(self, keyspace: str, keys: Iterable[bytes], *, counts_refused: bool = True) -> bool:
        """Return whether a member has received all of this leaf's writes to these keys.

        That is not so if a write is waiting for upload or, with `counts_refused`, if one was refused. Nor is it if
        the leaf has the key from another member, and this one lacks it.
        """
        resolved = self._root.keyspaces.resolve_local(keyspace)
        is_ahead = self._connection is not None and self._is_ahead(self._connection)
        return not isinstance(resolved, RequestError) and not any(
            self._outbox.has_waiting_rows(owner)
            or (counts_refused and self.mirror.refused.has(owner))
            or (is_ahead and not all(map(self._outbox.is_seen, self._outbox.rows_of(owner))))
            for owner in ((resolved.id, key) for key in keys)
        )

    def is_half_synced(self, keyspace: int) -> bool:
        """Return whether a keyspace may be in a state that no member has had, so that absence proves nothing."""
        state = self._state
        is_unfilled = any(
            span[0] == keyspace and not is_within(span, state.filled) for span in self.mirror.ranges.spans
        )
        is_changing = (state.is_erasing or state.is_regranted) and keyspace in state.names
        return is_unfilled or is_changing or keyspace in state.half_synced

    def _is_usable(self, name: str, span: FullKey) -> bool:
        resolved = self._root.keyspaces.resolve_local(name)
        is_defined = not isinstance(resolved, RequestError) and resolved.id == span[0]
        is_regranted = self._state.is_regranted and self.mirror.refused.has_any_within(span)
        return is_defined and is_within(span, self._state.filled) and not is_regranted

    def _is_current(self, connection: Connection) -> bool:
        """Return whether the leaf lacks nothing that the member has. It may have more."""
        return connection.is_complete and not self.mirror.differs

    def _is_ahead(self, connection: Connection) -> bool:
        return self.mirror.is_ahead or (connection.round is not None and connection.round.was_ahead)

    def _is_equal(self, connection: Connection) -> bool:
        return self._is_current(connection) and not self._is_ahead(connection)

    @property
    def _has_local_work(self) -> bool:
        return (
            self._state.is_erasing or self._resupply.lost_origin is not None or self._resupply.is_review_due
        )

    @property
    def _may_make_requests(self) -> bool:
        return not self._state.is_moving and self._resupply.lost_origin is None

    # Hooks

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {
            links.UplinkConnected: self._on_connected,
            links.LeafPayloadReceived: self._on_payload,
            links.LeafLinkDrained: lambda turn, drained: None,
            links.LeafLinkDown: self._on_down,
            links.AskMember: self._on_question,
        }

    @property
    def deadline_s(self) -> float:
        connection = self._connection
        if self._awaited.is_pending or connection is None or not connection.is_open:
            return inf
        step_at_s = self._step_at_s if self._has_local_work else inf
        if not self._may_make_requests:
            return step_at_s
        push_at_s = inf if connection.push else min(connection.push_at_s, self._waiting.retry_at_s)
        return min(step_at_s, push_at_s, inf if connection.round else connection.round_at_s)

    def tick(self, turn: Turn) -> None:
        self._proceed(turn)
        if self.deadline_s <= turn.now.mono_s:  # finding the outbox empty makes the next parked rows due
            self._proceed(turn)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._awaited.finish(commit_number):  # the disk works, so the pause after a failed commit is over
            self._step_at_s = min(self._step_at_s, turn.now.mono_s + STEP_S)
        connection, (own, _) = self._connection, self._replica.to_announce
        if connection and connection.push_at_s == inf and any(map(self._outbox.is_waiting, own)):
            connection.push_at_s = turn.now.mono_s
        if self.mirror.refused.may_have_records and not self._root.disk.state.unwritable_reason:
            self.mirror.refused.on_written(turn, own)
        self._proceed(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        """After a failed commit, schedule the lost work again.

        The link stays up, so that a leaf with a full disk still uploads.
        """
        self.mirror.stored.on_commit_failed()
        self._comparison.stored.on_commit_failed()
        self.time.on_commit_failed(turn)
        if self._awaited.is_pending:
            self._awaited.cancel()
            self._step_at_s = turn.now.mono_s + PUSH_RETRY_S[1]
            self.mirror.on_commit_failed()
            self._resupply.restart()
            if (connection := self._connection) is not None:
                connection.lose_track(has_lost_rows=True)
                # The commit may have held a refusal, which the next push repeats.
                planned_s = connection.push_at_s if connection.push_at_s < inf else 0.0
                connection.push_at_s = max(planned_s, connection.push_tried_s + 1)
                self._proceed(turn)

    def end_turn(self, turn: Turn) -> None:
        if self.mirror.stored.is_outdated and turn.rows:
            self.mirror.stored.stage(turn, [self._state])

    # The link

    def _on_connected(self, turn: Turn, connected: links.UplinkConnected) -> None:
        self._connection = connection = Connection(connected.link, connected.member, connected.cluster)
        self._outbox.member_heads, self._outbox.ended_heads = {}, {}
        self._outbox.stranded = HeldSeqs()
        connection.send(turn, Open(self._root.identity.lineage, self._origins(), self._state.reached))

    def _on_down(self, turn: Turn, down: links.LeafLinkDown) -> None:
        if self._connection is not None and self._connection.link == down.link:
            self._connection = None
            self.time.on_link_down()

    def _on_payload(self, turn: Turn, received: links.LeafPayloadReceived) -> None:
        if (connection := self._connection) is not None and connection.link == received.link:
            connection.inbox.append(received.payload)
            connection.inbox_bytes += len(received.payload)
            if connection.inbox_bytes > INBOX_BYTES_MAX:
                self._close(turn, connection, LeafCloseReason.UNAVAILABLE, "the leaf's disk cannot keep up")
            self._proceed(turn)

    def _on_question(self, turn: Turn, question: links.AskMember) -> None:
        if (connection := self._connection) is not None:
            connection.wanted = question.number
            self._ask(turn, connection)

    def _ask(self, turn: Turn, connection: Connection) -> None:
        if connection.answered == connection.asked < connection.wanted:
            connection.asked = connection.wanted
            connection.send(turn, Ask())

    def _close(self, turn: Turn, connection: Connection, reason: LeafCloseReason, detail: str) -> None:
        turn.emit(CloseLeafLink(connection.link, reason, detail))
        self._connection = None

    def _origins(self) -> HeldOrigins:
        versions, me = self._replica.versions, self._replica.origin[0]
        origins = sorted(
            (origin for origin in versions.staged_coverage if origin[0] != me), key=lambda origin: origin[1]
        )
        return [
            (*origin, versions.staged_head(origin), versions.max_seq_of(origin))
            for origin in origins[-ORIGINS_MAX:]
        ]

    def _proceed(self, turn: Turn) -> None:
        """On a leaf: handle the member's updates, and start any upload or comparison of keys that is due."""
        while (connection := self._connection) is not None:
            rows = len(turn.rows)
            if connection.unchecked is not None and not self._awaited.is_pending:
                self._check_page(turn, connection, *connection.unchecked)
            elif connection.inbox and connection.unchecked is None and not self._is_backlogged:
                self._receive(turn, connection)
            else:
                break
            self._settle(turn, rows)
        rows, now_s = len(turn.rows), turn.now.mono_s
        if self._awaited.is_pending and not (connection and connection.is_complete):
            return  # a busy member must not hold up the uploads, but a refusal or new grants have to be durable
        if connection is not None and connection.is_open:
            if now_s >= self._step_at_s and not self._awaited.is_pending and self._has_local_work:
                self._step_at_s = now_s + STEP_S
                self._work_locally(turn)
            if len(turn.rows) == rows and self._may_make_requests:
                self._make_requests(turn, connection)
        self._settle(turn, rows)

    def _work_locally(self, turn: Turn) -> None:
        """Do one step of background work: requeue lost rows, erase ungranted keys, or retry refused writes."""
        if not self._state.is_moving and (origin := self._resupply.lost_origin) is not None:
            self._resupply.supply_step(turn, origin)
        elif self._state.is_erasing:
            self.mirror.erase_step(turn)
        else:
            self._resupply.review_step(turn)
        self._save(turn)

    def _make_requests(self, turn: Turn, connection: Connection) -> None:
        now_s = turn.now.mono_s
        if connection.push is None:
            if now_s >= self._waiting.retry_at_s and not self._awaited.is_pending:
                self._waiting.retry(turn)
                connection.push_at_s = now_s + STEP_S
            elif now_s >= connection.push_at_s:
                self._uploader.push(turn, connection)
        if connection.round is None and now_s >= connection.round_at_s:
            self._begin_round(turn, connection)

    @property
    def _is_backlogged(self) -> bool:
        return self._replica.is_backlogged and self._awaited.is_pending

    def _settle(self, turn: Turn, earlier_rows: int) -> None:
        """Adopt the member's version vector if their rows are equal, or else schedule another comparison of keys.

        This method runs after each step of work. It also records which keyspaces are only partly synced.
        """
        connection, changed = self._connection, self.mirror.changed
        if connection is not None and connection.is_open:
            if self._is_current(connection):
                self._report_compared(turn, connection)
            if self._is_equal(connection):
                for origin, head in connection.heads.items():
                    self._replica.versions.advance(turn, origin, head)
            elif connection.round is None:
                is_full = bool(self._root.disk.state.unwritable_reason)
                delay_s = STEP_S if connection.was_full and not is_full else connection.round_retry_s
                connection.round_at_s = min(connection.round_at_s, turn.now.mono_s + delay_s)
                connection.was_full = is_full
            marked = self._state.half_synced
            half_synced = {*connection.half_synced, *(() if connection.is_complete else marked | changed)}
            if half_synced != marked:
                self._state.half_synced, self.mirror.stored.is_outdated = half_synced, True
                self._save(turn)
        changed.clear()
        if len(turn.rows) > earlier_rows:
            self._awaited.wait_for(turn.commit_number)

    def _report_compared(self, turn: Turn, connection: Connection) -> None:
        compared = Compared(connection.missed, self._waiting.has_any)
        if connection.round is None and compared != connection.compared and not self._has_local_work:
            connection.compared = compared
            connection.send(turn, compared)

    def _save(self, turn: Turn) -> None:
        if self.mirror.stored.is_outdated and not self._root.disk.state.unwritable_reason:
            self.mirror.stored.stage(turn, [self._state])

    # Updates

    def _receive(self, turn: Turn, connection: Connection) -> None:
        payload = connection.inbox.popleft()
        connection.inbox_bytes -= len(payload)
        try:
            update = decode_update(payload)
        except DECODE_ERRORS as error:
            self._close(turn, connection, LeafCloseReason.PROTOCOL, f"an update is malformed: {error}")
            return
        if update.opened is not None and update.opened.horizons is None:
            self._close(
                turn, connection, LeafCloseReason.PROTOCOL, "the member is too old; upgrade it to 1.0"
            )
            return
        heads, outbox = as_vector(update.heads), self._outbox
        connection.heads |= heads
        connection.half_synced = update.half_synced
        for known, told in ((outbox.member_heads, heads), (outbox.ended_heads, as_vector(update.ended))):
            known |= {origin: max(head, known.get(origin, 0)) for origin, head in told.items()}
        if update.ended:
            outbox.stranded = HeldSeqs(update.stranded)
        if update.has_missed:
            connection.missed += 1
            connection.lose_track()
        if update.opened is not None:
            self._on_opened(turn, connection, update.opened, update.time_ms)
        if update.pushed is not None and connection.push is not None:
            self._set_progress(turn, update.pushed.progress)
            self._uploader.on_pushed(
                turn, connection, connection.push, update.pushed, has_missed=update.has_missed
            )
        if update.clock is not None:
            self._follow_clock(turn, connection, update, update.clock)
        self._comparison.apply(turn, update.rows)
        if update.standing is not None:
            connection.standing, connection.answered = update.standing, connection.asked
            self._ask(turn, connection)
        if update.page is not None and (round_ := connection.round) is not None:
            self._comparison.apply_page(turn, round_.spans[0], round_.after, update.page)
            round_.has_lost_rows |= self._comparison.is_doubtful
            connection.unchecked = update.page, update.time_ms

    def _on_opened(self, turn: Turn, connection: Connection, opened: Opened, time_ms: int) -> None:
        connection.is_open = True
        if self._state.cluster:
            is_other_cluster = connection.cluster != self._state.cluster
        else:  # a stored state may lack the cluster
            known = [(NodeId(node), lineage) for node, lineage, _, _ in self._origins()]
            is_other_cluster = bool(known) and connection.heads.keys().isdisjoint(known)
        self.mirror.set_grants(opened, connection.cluster, is_other_cluster=is_other_cluster)
        self._resupply.begin(turn, opened.horizons or {})
        self._waiting.retry_soon(turn)
        self._outbox.set_progress(opened.progress)
        passed = self._outbox.passed_by_a_copy(opened.progress, self._state.reached)
        for owner in self._resupply.repeat(turn, passed, time_ms):
            self.mirror.refill(connection, owner)
        if connection.member == self._state.member and self._outbox.reached < self._state.reached:
            self._state.rolled_back = connection.member
        self.mirror.stored.is_outdated |= connection.member != self._state.member
        self._state.member = connection.member
        self._set_progress(turn, opened.progress)

    def _follow_clock(self, turn: Turn, connection: Connection, update: Update, clock: ClockState) -> None:
        kind = Open if update.opened else Push if update.pushed else Pull
        for owner in self.time.follow(turn, update, clock, connection.asked_s.get(kind, turn.now.mono_s)):
            self.mirror.refill(connection, owner)

    def _set_progress(self, turn: Turn, progress: Progress) -> None:
        self._outbox.set_progress(progress)
        if self._state.reached != self._outbox.reached:
            self._state.reached, self.mirror.stored.is_outdated = self._outbox.reached, True
        self._save(turn)

    # Rounds

    def _begin_round(self, turn: Turn, connection: Connection) -> None:
        self.mirror.define_keyspaces(turn)
        self._comparison.begin_round(turn)
        connection.is_complete &= not self.mirror.differs
        connection.compared = None
        connection.round = Round(deque(self.mirror.ranges.spans), self.mirror.is_ahead)
        self.mirror.differs = self.mirror.is_ahead = False
        self._pull(turn, connection, connection.round, self._origins())

    def _pull(
        self, turn: Turn, connection: Connection, round_: Round, origins: HeldOrigins | None = None
    ) -> None:
        if round_.spans:
            is_filled = is_within(span := round_.spans[0], self._state.filled)
            round_.is_whole |= not is_filled
            may_be_sparse = is_filled and self._comparison.may_be_sparse
            connection.send(turn, Pull(*span, round_.after, round_.is_whole, origins, may_be_sparse))
        else:
            self._end_round(turn, connection, round_)

    def _check_page(self, turn: Turn, connection: Connection, page: Page, time_ms: int) -> None:
        round_, connection.unchecked = connection.round, None
        assert round_ is not None
        span = round_.spans[0]
        local, until = self._comparison.local_page(span, round_.after, page)
        if round_.is_whole:
            self._comparison.drop_absent(turn, span[0], local, page)
        elif until != page.until or digest_of((entry for _, entry in local), time_ms) != page.digest:
            round_.is_whole = not round_.is_spoiled
            if round_.is_whole:
                self._pull(turn, connection, round_)
                return
        round_.after, round_.is_whole = until or START, False
        if until is None:
            round_.spans.popleft()
            if not (round_.has_lost_rows or is_within(span, self._state.filled)):
                self._state.filled.append(span)
                self.mirror.stored.is_outdated = True
                self._save(turn)
        self._pull(turn, connection, round_)

    def _end_round(self, turn: Turn, connection: Connection, round_: Round) -> None:
        connection.round, connection.is_complete = None, not round_.is_spoiled
        connection.round_at_s = turn.now.mono_s + ROUND_INTERVAL_S
        self._comparison.end_round(turn, is_current=self._is_equal(connection))
        if self._is_equal(connection):
            connection.round_retry_s = ROUND_RETRY_S[0]
        else:
            connection.round_retry_s = min(2 * connection.round_retry_s, ROUND_RETRY_S[1])
