"""A member's side of its leaf links: enforces the grants, serves rows in pages, and forwards changes.

A leaf that needs the current state of the cluster sends `Ask`. The member then queries the other members, at most ten
times a second for all leaves together. The rows that it has committed until then reach the leaf no later than the
answer.
"""

from collections import defaultdict
from collections.abc import Mapping
from itertools import chain
from math import inf
from typing import assert_never

from msgspec.structs import replace

from ....access.directory import User
from ....access.rows import is_access_key
from ....clock import AHEAD_MAX_MS, SUSPECT_MS, floor_at, timestamp_ms
from ....core.completeness import Completeness
from ....core.component import Component, InputHandler
from ....core.turn import Turn
from ....errors import DECODE_ERRORS, RequestError
from ....keyspaces.definitions import INTERNAL_KEY_PREFIX, SIBLINGS_KEYSPACE, SYSTEM_KEYSPACE
from ....lifecycle.login_gate import LoginGate
from ....outcomes import Done
from ....replica.held_seqs import list_held
from ....replica.store import CorruptRow, Origin
from ....store_wiring import StoreComponents
from ....types import CommitNumber, Instant, LinkId, NodeId
from ...blobs.catalog import BlobCatalog
from .. import link as links
from ..link import CloseLeafLink, LeafCloseReason
from ..messages import (
    Ask,
    ClockState,
    Compared,
    HeldOrigins,
    Open,
    Opened,
    Pull,
    Push,
    decode_request,
)
from ..ranges import Ranges, resolve_grants
from ..rows import HIDDEN_KEYSPACES
from .damaged_store import StoreDamage
from .presence import Presence, Presences, client_of, decode_presence
from .receipts import Receipts, merged
from .session import LinkFault, Session
from .shares import BYTES_PER_ROW, REQUEST_COST, Shares
from .space import OVER_SHARE, Bill
from .subscriptions import Subscriptions
from .uploads import Uploads

REQUESTS_MAX = 4
"""How many requests may wait on one link. A leaf has at most one of each kind in progress."""
PRESENCE_INTERVAL_S = 1.0
"""How often a member writes the changed records of its leaves' connections (presence.py)."""
PRESENCE_DELAY_S = 0.001
OPEN_COST = 200


class Gateway(Component):
    """Serves the leaves that are connected to this member. It does nothing while there are none."""

    def __init__(
        self,
        root: StoreComponents,
        presences: Presences,
        login_gate: LoginGate,
        blobs: BlobCatalog,
    ) -> None:
        self._root = root
        self._replica = root.replica
        self._login_gate = login_gate
        self._receipts = Receipts(root)
        self.uploads = Uploads(root, self._receipts, blobs)
        self._presences = presences
        self._subscriptions = Subscriptions(root.replica, root.store)
        self._shares = Shares()
        self._damage = StoreDamage(root)
        self.sessions: dict[LinkId, Session] = {}
        self._by_client: defaultdict[NodeId, list[Session]] = defaultdict(list)
        """The open links of each leaf id, oldest first."""
        self._to_update: dict[Session, None] = {}
        self._half_synced: set[int] = set()
        self._unwritten: dict[NodeId, Presence] = {}
        self._write_presences_s = 0.0
        self._told_time = 0.0, False
        """The offset of cluster time from the monotonic clock, as the leaves were last told it.

        The second item says whether cluster time was behind this member's own timestamps.
        """

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {
            links.LeafConnected: self._on_connected,
            links.LeafPayloadReceived: self._on_payload,
            links.LeafLinkDrained: self._on_drained,
            links.LeafLinkDown: lambda turn, down: self._remove(down.link),
            links.ChargeLeafChunk: self._charge_chunk,
            links.LeafBlobFetched: self._on_blob_fetched,
            links.SetLeafSummary: self._set_summary,
            links.AnswerLeaf: self._answer,
        }

    @property
    def deadline_s(self) -> float:
        return min(self._shares.deadline_s, self._write_presences_s if self._unwritten else inf)

    def tick(self, turn: Turn) -> None:
        self._announce_time(turn)
        self._serve_due(turn)
        if self.sessions:
            self._presences.note_running(turn)
        if self._unwritten and turn.now.mono_s >= self._write_presences_s:
            self._write_presences_s = turn.now.mono_s + PRESENCE_INTERVAL_S
            while self._unwritten and not self._root.disk.state.unwritable_reason:
                self._presences.write(turn, *self._unwritten.popitem())

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self.sessions:
            self._review_sessions(turn)
            self._to_update |= self._subscriptions.route()
        for session in self.uploads.on_durable(commit_number):
            self._resume(turn, session)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._damage.stored.on_commit_failed()
        for session in self.uploads.on_commit_failed():
            self._close(turn, session, LinkFault("the member's disk is full"))
        for sessions in self._by_client.values():
            self._note(sessions[-1])

    def end_turn(self, turn: Turn) -> None:
        self._damage.note_loss(turn)
        if not self.sessions:
            return
        if self._damage.has_changed() or self._subscriptions.release_counters():
            for subscription in self._subscriptions.by_span.values():
                subscription.pages.clear()
            self._restart_rounds()
        if (half_synced := self._half_synced_keyspaces()) != self._half_synced:
            self._half_synced = half_synced
            self._to_update |= dict.fromkeys(
                session for session in self.sessions.values() if session.half_synced
            )
        if not self._unwritten:  # the updates must not leave a deadline that has passed
            self._write_presences_s = max(self._write_presences_s, turn.now.mono_s + PRESENCE_DELAY_S)
        sessions, self._to_update = self._to_update, {}
        for session in sessions:
            if session.link in self.sessions:
                self._update(turn, session)

    # Links

    def _on_connected(self, turn: Turn, connected: links.LeafConnected) -> None:
        self.sessions[connected.link] = Session(connected)

    def _on_payload(self, turn: Turn, received: links.LeafPayloadReceived) -> None:
        if (session := self.sessions.get(received.link)) is None:
            return
        session.requests.append(received.payload)
        if len(session.requests) > REQUESTS_MAX or sum(map(len, session.requests)) > links.PAYLOAD_BYTES_MAX:
            self._close(turn, session, LinkFault("too many requests at once", LeafCloseReason.PROTOCOL))
        else:
            self._resume(turn, session)
            self._serve_due(turn)

    def _on_drained(self, turn: Turn, drained: links.LeafLinkDrained) -> None:
        if (session := self.sessions.get(drained.link)) is not None:
            session.is_blocked = False
            self._resume(turn, session)

    def _set_summary(self, turn: Turn, request: links.SetLeafSummary) -> None:
        session = self.sessions.get(request.link)
        if session is not None and len(request.summary) <= links.SUMMARY_BYTES_MAX:
            session.summary = request.summary
            if request.is_urgent:
                self._write_presences_s = turn.now.mono_s + PRESENCE_DELAY_S
            self._to_update[session] = None

    def _answer(self, turn: Turn, answer: links.AnswerLeaf) -> None:
        if (session := self.sessions.get(answer.link)) is not None:
            session.standing = answer.standing
            self._to_update[session] = None

    def _resume(self, turn: Turn, session: Session) -> None:
        self._to_update[session] = None
        if session.requests and not (session.is_blocked or session.is_storing):
            self._shares.add(session, turn.now.mono_s)

    def _update(self, turn: Turn, session: Session) -> None:
        if (presence := session.presence) is None:
            return
        if not session.is_blocked:
            self._send(turn, session)
        is_current = session.is_compared and not (session.has_rows or session.has_damaged_page)
        summary = presence.summary if session.summary is None else session.summary
        if (is_current, summary) != (presence.is_current, presence.summary):
            session.presence = replace(presence, is_current=is_current, summary=summary)
            self._note(session)

    def _send(self, turn: Turn, session: Session) -> None:
        """Send a leaf the update that is due, if any.

        An update also lists the keyspaces that an unfinished sync has left incomplete (half synced) on this member. A
        keyspace that becomes incomplete causes no update by itself, and is reported with the next one. A keyspace
        that becomes complete again is reported at once.
        """
        half_synced = sorted(
            self._half_synced_keyspaces().intersection(keyspace for keyspace, _ in session.ranges.spans)
        )
        is_due = session.has_rows or session.has_response or session.standing is not None
        if is_due or set(session.half_synced).difference(half_synced):
            session.half_synced = half_synced
            time_ms, vector = self._root.time.time_ms(turn.now), self._replica.versions.vector
            clock = self._clock_state(time_ms, turn.now) if session.has_response else None
            is_stale, is_doubtful = self._is_time_stale(turn.now), self._damage.is_doubtful
            session.send(turn, vector, time_ms, clock, is_time_stale=is_stale, is_doubtful=is_doubtful)

    def _announce_time(self, turn: Turn) -> None:
        """Make all leaves compare their keys with this member again if cluster time has jumped.

        The responses tell the leaves the new time, and restore the values that had expired only by the previous time.
        """
        lead_ms = self._root.time.time_ms(turn.now) - 1000 * turn.now.mono_s
        is_stale = self._is_time_stale(turn.now)
        if abs(lead_ms - self._told_time[0]) > SUSPECT_MS or is_stale != self._told_time[1]:
            self._told_time = lead_ms, is_stale
            self._restart_rounds()

    def _restart_rounds(self) -> None:
        for session in chain.from_iterable(self._by_client.values()):
            session.queue(None)
            self._to_update[session] = None

    def _is_time_stale(self, now: Instant) -> bool:
        return self._root.time.is_resumed or self._root.clock.is_ahead(self._root.clock.reached, now)

    def _clock_state(self, time_ms: int, now: Instant) -> ClockState:
        last_ms, confirmed_ms = (
            timestamp_ms(self._root.clock.highest),
            self._root.value_purger.confirmed_ms(now),
        )
        is_confirmed = confirmed_ms >= time_ms - AHEAD_MAX_MS
        if self._root.time.is_resumed:  # a leaf then keeps its own time if that is later
            last_ms = max(last_ms, time_ms + 1)
        return ClockState(
            last_ms if last_ms > time_ms else 0, self._root.time.is_synchronized(), is_confirmed
        )

    def _half_synced_keyspaces(self) -> set[int]:
        return {
            keyspace
            for mark in self._root.sync_receiver.half_syncs.marks.values()
            for keyspace in mark.keyspaces
        }

    def _note(self, session: Session) -> None:
        if session.presence is not None and self._by_client[session.client][-1] is session:
            self._unwritten[session.client] = session.presence

    def _close(self, turn: Turn, session: Session, fault: LinkFault) -> None:
        if session.link in self.sessions:
            turn.emit(CloseLeafLink(session.link, fault.reason, str(fault)))
            self._remove(session.link)

    def _remove(self, link: LinkId) -> None:
        if (session := self.sessions.pop(link, None)) is None:
            return
        session.requests.clear()
        if session.presence is not None:
            self._subscriptions.remove(session)
            others = self._by_client[session.client]
            others.remove(session)
            if others:
                self._note(others[-1])
            else:
                del self._by_client[session.client]
                self._unwritten[session.client] = replace(session.presence, is_connected=False)

    def _review_sessions(self, turn: Turn) -> None:
        """Close the links that the last commit has invalidated, before any of its rows is sent to them.

        A link is invalid if another start of its leaf has connected since, or if its grants or their keyspaces have
        changed.
        """
        entries = [entry for entry in self._replica.committed_entries if entry.keyspace == SYSTEM_KEYSPACE]
        for entry in entries:
            if (presence := decode_presence(entry)) is not None:
                self._close_superseded(turn, client_of(entry), presence)
        has_definitions = any(not entry.key.startswith(INTERNAL_KEY_PREFIX) for entry in entries)
        if has_definitions or any(is_access_key(entry.key) for entry in entries):
            for session in [session for session in self.sessions.values() if session.presence is not None]:
                try:
                    self._check_grants(session, has_new_definitions=has_definitions)
                except LinkFault as fault:
                    self._close(turn, session, fault)

    def _close_superseded(self, turn: Turn, client: NodeId, latest: Presence) -> None:
        if latest.is_connected and not latest.is_cloned(self._root.time.time_ms(turn.now)):
            for session in list(self._by_client.get(client, ())):
                presence = session.presence
                if presence and presence.opened < latest.opened and presence.runs[-1] != latest.runs[-1]:
                    self._close(turn, session, LinkFault("another start of this leaf has connected"))

    def _check_grants(self, session: Session, *, has_new_definitions: bool) -> None:
        user = self._user_of(session)
        if has_new_definitions or user is not session.user:
            if resolve_grants(user.rights, self._root.keyspaces) != (
                session.ranges.all,
                session.unreplicated,
            ):
                raise LinkFault("the user's grants or their keyspaces have changed", reason=None)
            session.user = user

    def _user_of(self, session: Session) -> User:
        if (error := self._login_gate.error) is not None and session.presence is None:
            raise LinkFault(error.message)
        if self._root.keyspaces.users.damaged:
            raise LinkFault("the member's list of users is damaged")
        if (user := self._root.keyspaces.users.user(session.user_name)) is None:
            raise LinkFault(f"the user {session.user_name!r} was removed", LeafCloseReason.REVOKED)
        return user

    # Requests

    def _serve_due(self, turn: Turn) -> None:
        while (session := self._shares.pop_due(turn.now.mono_s)) is not None:
            if not session.requests:
                continue
            payload = session.requests.popleft()
            cost = REQUEST_COST + len(payload) // BYTES_PER_ROW
            try:
                cost += self._serve(turn, session, payload)
            except LinkFault as fault:
                self._close(turn, session, fault)
            except CorruptRow:
                self._close(turn, session, LinkFault("the member's store is damaged"))
            self._shares.charge(session.client, cost, turn.now.mono_s)
            if session.link in self.sessions:
                self._update(turn, session)
                self._resume(turn, session)

    def _serve(self, turn: Turn, session: Session, payload: bytes) -> int:
        """Handle one request of a leaf, and return its cost for rate limiting, in rows read."""
        try:
            request = decode_request(payload)
        except DECODE_ERRORS as error:
            raise LinkFault(f"a request is malformed: {error}"[:200], LeafCloseReason.PROTOCOL) from None
        if isinstance(request, Open) != (session.presence is None):
            raise LinkFault("a link must be opened exactly once", LeafCloseReason.PROTOCOL)
        self._require_usable_store(session)
        match request:
            case Open():
                return self._open(turn, session, request)
            case Pull():
                return self._pull(turn, session, request)
            case Push():
                return self.uploads.push(turn, session, request)
            case Compared():
                session.is_compared = request.missed == session.missed and not request.has_waiting_keys
                return 0
            case Ask():
                turn.emit(links.LeafAsked(session.link))
                return OPEN_COST
            case _:
                assert_never(request)

    def _require_usable_store(self, session: Session) -> None:
        """Raise `LinkFault` if this member should not serve a leaf.

        That is so if it is a witness, awaits its first sync, or is damaged and sends the leaf to another member.
        """
        state = self._root.completeness.state
        if self._root.config.is_witness:
            raise LinkFault("a witness serves no leaves")
        if self._damage.turns_away(session.client) or state.awaits_first_sync:
            raise LinkFault(f"the member's store is {max(state, Completeness.DAMAGED).name.lower()}")

    def _open(self, turn: Turn, session: Session, request: Open) -> int:
        if request.reached is None:
            raise LinkFault(
                "this leaf is too old for its member; upgrade it to 1.0", LeafCloseReason.PROTOCOL
            )
        user, client = self._user_of(session), session.client
        if not self._root.readiness.may_write(turn):
            raise LinkFault("the member has just started")
        if (progress := self._receipts.progress_of(client)) is None:
            raise LinkFault("the member has not yet received what this leaf has uploaded earlier")
        if self._damage.has_lost_receipt(client):
            progress = merged(progress, {request.reached[0]: (request.reached[1], 0)})
            if not self._root.disk.state.unwritable_reason:
                self._receipts.write(turn, client, progress)
        ranges, session.unreplicated = resolve_grants(user.rights, self._root.keyspaces)
        session.user = user
        session.ranges = Ranges(ranges)
        session.progress = progress
        session.presence = self._presences.begin(client, user.name, request.run, session.silence_ms, turn.now)
        keyspaces = sorted({*HIDDEN_KEYSPACES, *(key_range.keyspace for key_range in ranges)})
        horizons = {keyspace: self._newest_purged_delete(keyspace) for keyspace in keyspaces}
        session.opened = Opened(user.name, ranges, session.unreplicated, progress, horizons)
        self._subscriptions.add(session)
        others = list(self._by_client[client])
        self._by_client[client].append(session)
        for other in others:
            if other.presence and other.presence.runs[-1] == request.run:
                self._close(turn, other, LinkFault("this leaf has connected again"))
        self._note(session)
        if not self._root.disk.state.unwritable_reason:
            self._presences.write(turn, client, self._unwritten.pop(client))
        return OPEN_COST + self._compare_origins(session, request.origins)

    def _newest_purged_delete(self, keyspace: int) -> int:
        """Return the timestamp up to which an upload to a keyspace could undo a purged delete, or 0.

        The GC horizon of keys with siblings has no timestamp, so the time of their latest purged delete stands in.
        """
        has_siblings = self._root.keyspaces.holds_siblings(keyspace)
        horizon = self._replica.horizons.by_keyspace.get(SIBLINGS_KEYSPACE if has_siblings else keyspace)
        if horizon is None:
            return 0
        return floor_at(horizon.dead_since_ms) if has_siblings else horizon.timestamp

    def _compare_origins(self, session: Session, origins: HeldOrigins) -> int:
        versions = self._replica.versions
        session.leaf_heads = {}
        session.ended = []
        gaps: dict[Origin, int] = {}
        for node, lineage, head, max_seq in origins:
            origin = NodeId(node), lineage
            if origin in versions.vector:
                session.leaf_heads[origin] = head
                session.sent_heads.setdefault(origin, 0)
            if max_seq > versions.staged_head(origin) and self._receipts.has_ended(origin):
                session.ended.append((node, lineage, max_seq))
                if origin in versions.vector:
                    gaps[origin] = versions.vector[origin]
                    if head >= gaps[origin]:  # the digests show if the leaf lacks a row beyond the gap
                        session.leaf_heads[origin] = max_seq
        session.stranded = list_held(self._replica.uncovered_writes.seqs, gaps)
        return len(origins) + sum(sum(part.deltas[1::2]) for part in session.stranded)

    def _pull(self, turn: Turn, session: Session, pull: Pull) -> int:
        span = pull.keyspace, pull.prefix
        if span not in session.ranges.spans:
            raise LinkFault("the range is not granted", LeafCloseReason.PROTOCOL)
        cost = 0
        if pull.origins is not None:  # a round begins, as when the leaf has failed to store rows
            session.is_compared = session.has_damaged_page = False
            cost = self._compare_origins(session, pull.origins)
        versions, heads = self._replica.versions, session.leaf_heads
        ahead = {
            origin: head
            for origin in versions.staged_coverage
            if versions.max_seq_of(origin) > (head := heads.get(origin, 0))
        }
        pages, time_ms = self._subscriptions.by_span[span].pages, self._root.time.time_ms(turn.now)
        page, rows_read = pages.page(pull, heads, ahead, time_ms)
        page = self._damage.marked(page, pull)
        if page.damaged or page.is_doubtful:
            session.has_damaged_page = True
        session.page = page
        return cost + rows_read + sum(row.size for row in page.rows) // BYTES_PER_ROW

    def _charge_chunk(self, turn: Turn, chunk: links.ChargeLeafChunk) -> None:
        session = self.sessions.get(chunk.link)
        fits = session is not None and self.uploads.space.take_chunk(
            turn, Bill(session.user_name, session.ranges), chunk
        )
        turn.reply_early(chunk.ref, Done() if fits else RequestError("storage_full", OVER_SHARE))

    def _on_blob_fetched(self, turn: Turn, fetched: links.LeafBlobFetched) -> None:
        if (session := self.sessions.get(fetched.link)) is not None:
            self.uploads.on_blob_fetched(session, fetched.problem)
            self._resume(turn, session)
