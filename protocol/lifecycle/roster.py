"""The roster: all members that are expected back, when each was last heard, and how long it has been away.

The member table serves the protocol, and drops dead members after a day. The roster serves people, and tells
cluster time how many clocks are missing. A member stays on it until it leaves on purpose, or is forgotten on
request, revoked or replaced. Each node keeps its own roster, from what its failure detector knows anyway.

Absences are measured in *observed time*, which advances only while this node runs and is not cut off. It is stored,
so an absence adds up over restarts, and no wall clock affects it. A member's row changes only when the member comes
or goes. In between, one small checkpoint is written.

A node that hears no member cannot know whose fault that is. A site, or a node that has lost several members that it
can dial, takes itself for *cut off*, and lists itself as away instead of the others. A hub of sites and one of two
nodes keep counting, or the failure of all sites would raise no alarm. If the first member to return turns out to have
been running all along, they subtract the time that they were alone.
"""

from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ..clock import SUSPECT_MS, ClusterTime
from ..config import Config
from ..core.component import Component, MessageHandler, by_link
from ..core.disk import DiskView
from ..core.rows import RecordRow
from ..core.turn import Turn
from ..errors import RequestError
from ..limits import DEPARTED_MAX, MEMBERS_MAX, ROSTER_REMOVED_KEPT_S, ROSTER_SAVE_S, ROSTER_UNLISTED_MAX
from ..links.peer import PeerLink
from ..membership.admission.revocation import Revocations
from ..membership.forget_messages import Dismissed
from ..membership.membership import Membership
from ..membership.table import GONE_STATES, Member, MemberState
from ..network_profile import longest_redial_s
from ..types import Instant, LinkId, NodeId, Payload
from ..wire.fields import Head

ROSTER_RECORD, CHECKPOINT_KEY = "roster", b"checkpoint"

SCAN_MIN_S, SCAN_MAX_S = 1.0, 5.0
"""The shortest and the longest interval between scans of the members.

Within this range, a scan runs whenever another timer wakes the node, which saves a wake-up of its own.
"""
PAUSE_S = 2.0
"""How late a scan must be to show that this node was paused or asleep."""
SETTLE_S = longest_redial_s(inf)
"""How long the failure detector may need, after a start or a pause of this node, to learn which members it hears."""
SAVE_GAP_S = 5.0
"""The shortest interval between writes, so that members that come and go together share one."""


class RosterEntry(msgspec.Struct, frozen=True, array_like=True):
    """What a node stores about a member. The first fields are from the member's latest record."""

    name: str
    address: str
    software: str
    tags: list[tuple[str, str]]
    record_version: tuple[int, int]
    has_stopped: bool
    is_present: bool = False
    last_seen_ms: int | None = None
    """The cluster time at which the member was last heard. None if it is present, or was never heard."""
    away_from_s: float | None = None
    """The observed time at which the member's absence began, or None if it is not known to be away."""
    removed_s: float | None = None
    """The observed time at which the member was removed from the roster, or None if it is still on it.

    The entry of a removed member is kept as a tombstone, for peers that have missed the removal.
    """
    is_outdated: bool = False
    """Whether peers have dropped a newer record of the member than this node has, so `has_stopped` is unknown."""

    @property
    def was_heard(self) -> bool:
        return self.is_present or self.last_seen_ms is not None


class Checkpoint(msgspec.Struct, array_like=True):
    """The stored times of the roster, from which it continues after a restart.

    `time_ms` is the cluster time of the last scan, and so the time at which the present members were last heard.
    `observed_s` is the observed time that this node has accumulated.
    """

    time_ms: int = 0
    observed_s: float = 0.0
    alone_from_s: float | None = None
    """The observed time since which this node has heard no member, or None if it hears a member."""
    cut_off_s: float = 0.0
    """How long this node has been cut off while it was running."""
    is_site: bool = False
    """Whether this node is behind NAT. After a restart, its record says so only once it has reached a hub."""


class Attendance(NamedTuple):
    """A member of the roster, as clients see it. `away_ms` is 0 unless the member is known to be away."""

    entry: RosterEntry
    is_present: bool
    last_seen_ms: int | None
    away_ms: int


class Roster(Component):
    """Keeps the roster of the node `me`. `stored` holds the records of the kind `ROSTER_RECORD`."""

    def __init__(
        self,
        config: Config,
        me: NodeId,
        membership: Membership,
        revocations: Revocations,
        time: ClusterTime,
        disk: DiskView,
        stored: Mapping[bytes, bytes],
        now: Instant,
    ) -> None:
        self._config = config
        self._me = me
        self._time = time
        self._disk = disk
        self._membership = membership
        self._table = membership.table
        self._revocations = revocations
        row = stored.get(CHECKPOINT_KEY)
        self._clocks = Checkpoint() if row is None else msgspec.msgpack.decode(row, type=Checkpoint)
        self._stored: dict[NodeId, RosterEntry | None] = {}
        """The entries in the store. None stands for one whose write may have failed."""
        self._entries: dict[NodeId, RosterEntry] = {}
        for key in sorted(stored.keys() - {CHECKPOINT_KEY}):
            entry = self._stored[NodeId(key)] = msgspec.msgpack.decode(stored[key], type=RosterEntry)
            if entry.is_present:
                entry = replace(entry, is_present=False, last_seen_ms=self._clocks.time_ms)
            self._entries[NodeId(key)] = entry
        self._heard_s: dict[NodeId, float] = {}
        """When this run last heard each member.

        The times are monotonic, so that the dates derived from them become right when the clock is corrected.
        """
        self._deferred: dict[NodeId, tuple[Head, float]] = {}
        """The dismissals of members that this node still heard, each with the time until which it is tried again."""
        self._scanned_s = now.mono_s
        self._resumed_s, self._woke_s = now.mono_s, -inf
        """When this node last started or was cut off, and when its last pause ended."""
        self._changed_s = self._saved_s = now.mono_s
        self._is_cut_off = self._has_stopped = False

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {Dismissed: by_link(self._on_dismissed)}

    @property
    def deadline_s(self) -> float:
        return self._scanned_s + SCAN_MAX_S if self._entries and not self._has_stopped else inf

    def attendance(self, now: Instant) -> dict[NodeId, Attendance]:
        """Return the roster, with this node first. It includes the changes since the last scan."""
        heard, time_ms = self._membership.heard_members(now), self._time.time_ms(now)
        observed_s = self._clocks.observed_s + (0.0 if self._is_cut_off else self._running_s(now))
        is_present = not self._is_cut_off and (bool(heard) or not self._clocks.cut_off_s)
        cut_off_ms = 0 if is_present else round(1000 * self._clocks.cut_off_s)
        record = self._membership.record
        own = RosterEntry(record.name, record.address, record.software, record.tags, (0, 0), False)
        roster = {self._me: Attendance(own, is_present, time_ms, cut_off_ms)}
        for node, entry in self._current_entries(heard).items():
            if node in heard:
                roster[node] = Attendance(entry, True, time_ms, 0)
            elif entry.removed_s is None:
                away_s = 0.0 if entry.away_from_s is None else max(0.0, observed_s - entry.away_from_s)
                roster[node] = Attendance(
                    entry, False, self._last_seen_ms(node, entry, now), round(1000 * away_s)
                )
        return roster

    def unlisted(self) -> dict[NodeId, RosterEntry]:
        """Return the members of the roster that the member table has dropped."""
        entries = self._current_entries(()).items()
        return {
            node: entry
            for node, entry in entries
            if entry.removed_s is None and node not in self._table.members
        }

    def expects(self, node: NodeId) -> bool:
        """Return whether another member is on the roster: it is running, or is expected to return."""
        if node in self._membership.dialer.banned or self._revocations.find(node) is not None:
            return False
        member = self._table.find(node)
        entry = self._entries.get(node) if member is None else self._entry_of(member, False)
        return entry is not None and entry.removed_s is None

    def peer_count(self) -> int:
        """Return how many other members are expected to run or to return, including those that have just joined."""
        new = self._table.members.keys() - self._entries.keys() - self._membership.dialer.banned.keys()
        return len(new) + sum(entry.removed_s is None for entry in self._entries.values())

    def dismiss(self, turn: Turn, member: Head) -> None:
        """Remove a member from the rosters of all nodes, unless it has a newer record than `member` names."""
        self._on_dismissed(turn, None, Dismissed([member]))

    def note_dropped(self, node: NodeId, record_version: tuple[int, int]) -> None:
        """Note the version of the record with which a peer has dropped a member from its member table."""
        if (entry := self._entries.get(node)) is not None and entry.record_version < record_version:
            self._entries[node] = replace(entry, is_outdated=True)

    def tick(self, turn: Turn) -> None:
        if turn.now.mono_s >= self._scanned_s + SCAN_MIN_S and not self._has_stopped:
            self._retry_dismissals(turn)
            self._scan(turn.now)
            if self._is_save_due(turn.now.mono_s):
                self._save(turn)

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        """Tell a new peer which members were removed from the roster and are no longer in the member table."""
        removed: list[Head] = [
            (node, *entry.record_version)
            for node, entry in self._entries.items()
            if entry.removed_s is not None and node not in self._table.members
        ]
        if removed:
            turn.send((link.id,), Dismissed(removed[:MEMBERS_MAX]))

    def end_turn(self, turn: Turn) -> None:
        if self._membership.is_leaving and not self._has_stopped:
            self._has_stopped = True
            self._scan(turn.now)
            if self._entries and not self._disk.state.unwritable_reason:
                self._save(turn)
                turn.flush_now()

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._stored = dict.fromkeys(self._stored)

    def _on_dismissed(self, turn: Turn, source: LinkId | None, dismissed: Dismissed) -> None:
        """Remove the dismissed members from the roster, and tell the other peers of each new removal.

        `source` is None for a request on this node. A peer's message does not remove a member that this node hears.
        The peer may only have noticed a crash first, so the dismissal still applies if the member is missed soon.
        """
        heard = self._membership.heard_members(turn.now)
        removable = []
        for member in dismissed.members:
            if source is None or member[0] not in heard:
                removable.append(member)
            else:
                self._deferred[NodeId(member[0])] = member, turn.now.mono_s + SETTLE_S
        self._remove(turn, source, removable, is_requested=source is None)

    def _retry_dismissals(self, turn: Turn) -> None:
        if self._deferred:
            heard = self._membership.heard_members(turn.now)
            valid = {
                node: deferred for node, deferred in self._deferred.items() if turn.now.mono_s < deferred[1]
            }
            self._deferred = {node: deferred for node, deferred in valid.items() if node in heard}
            missed = [member for node, (member, _) in valid.items() if node not in heard]
            self._remove(turn, None, missed, is_requested=False)

    def _remove(self, turn: Turn, source: LinkId | None, members: list[Head], *, is_requested: bool) -> None:
        entries, news = self._current_entries(self._membership.heard_members(turn.now)), list[Head]()
        for key, run, incarnation in members:
            node, version = NodeId(key), (run, incarnation)
            entry = entries.get(node)
            if entry is not None and entry.removed_s is None and entry.record_version <= version:
                entries[node] = self._entries[node] = self._removed(replace(entry, record_version=version))
                news.append((node, run, incarnation))
        if news:
            turn.send([link for link in self._membership.dialer.links() if link != source], Dismissed(news))
            if is_requested or not self._disk.state.unwritable_reason:
                self._save(turn)

    # Who is on the roster

    def _current_entries(self, heard: Collection[NodeId]) -> dict[NodeId, RosterEntry]:
        """Return the entries, brought up to date with the member table and the revocations."""
        entries, banned = {}, self._membership.dialer.banned
        for node in {**self._entries, **self._table.members}:
            if node not in banned and self._revocations.find(node) is None:
                member = self._table.find(node)
                entries[node] = (
                    self._entries[node] if member is None else self._entry_of(member, node in heard)
                )
        # A machine that was reinstalled has a new id. Two machines that are heard under one name both stay.
        new_names = {entries[node].name for node in heard if node in entries and not entries[node].was_heard}
        for node, entry in entries.items():
            is_replaced = entry.name in new_names or (entry.name == self._config.name and not entry.was_heard)
            if is_replaced and node not in heard and entry.removed_s is None:
                entries[node] = self._removed(entry)
        return entries

    def _entry_of(self, member: Member, is_heard: bool) -> RosterEntry:
        entry, record = self._entries.get(member.node), member.record
        if entry is None or entry.record_version < member.record_version:
            described = (record.name, record.address, record.software, record.tags, member.record_version)
            times = () if entry is None else (entry.is_present, entry.last_seen_ms, entry.away_from_s)
            entry = RosterEntry(*described, record.left, *times)
            return self._removed(entry) if record.departed else entry
        return replace(entry, removed_s=None) if is_heard and entry.removed_s is not None else entry

    def _removed(self, entry: RosterEntry) -> RosterEntry:
        return replace(entry, tags=[], is_present=False, away_from_s=None, removed_s=self._clocks.observed_s)

    def _drop_excess(self) -> None:
        """Drop old tombstones, and the members that have been away longest if there are too many."""
        unlisted = [(node, entry) for node, entry in self._entries.items() if node not in self._table.members]
        away = sorted((entry.away_from_s or 0.0, node) for node, entry in unlisted if entry.removed_s is None)
        removed = sorted((entry.removed_s, node) for node, entry in unlisted if entry.removed_s is not None)
        expired = [
            removal for removal in removed if removal[0] < self._clocks.observed_s - ROSTER_REMOVED_KEPT_S
        ]
        for _, node in (*away[:-ROSTER_UNLISTED_MAX], *removed[:-DEPARTED_MAX], *expired):
            self._entries.pop(node, None)
        self._heard_s = {node: at_s for node, at_s in self._heard_s.items() if node in self._entries}

    # Who is away

    def _scan(self, now: Instant) -> None:
        heard, before = self._membership.heard_members(now), self._entries
        self._entries = self._current_entries(heard)
        self._advance_clocks(now, heard, before)
        # After a pause, members count as heard until the failure detector has had time to miss them.
        is_stale = now.mono_s < self._woke_s + SETTLE_S
        self._heard_s |= {
            node: now.mono_s
            for node in heard
            if not (is_stale and node in before and before[node].is_present)
        }
        is_chain = self._membership.dialer.overlay.is_mesh and not all(
            map(self._membership.dialer.direct_link, heard)
        )
        for node, entry in self._entries.items():
            if entry.removed_s is None:
                is_missing = node not in heard and self._is_missing(node, now, is_chain=is_chain)
                self._entries[node] = self._marked(node, now, is_heard=node in heard, is_missing=is_missing)
        self._drop_excess()
        if self._entries != before:
            self._changed_s = now.mono_s
        self._scanned_s = now.mono_s

    def _running_s(self, now: Instant) -> float:
        """Return the time since the last scan, or 0 if this node has not been running all of it."""
        elapsed_s = now.mono_s - self._scanned_s
        return 0.0 if elapsed_s > SCAN_MAX_S + PAUSE_S else elapsed_s

    def _advance_clocks(
        self, now: Instant, heard: Collection[NodeId], before: Mapping[NodeId, RosterEntry]
    ) -> None:
        clocks, elapsed_s = self._clocks, self._running_s(now)
        clocks.time_ms = self._time.time_ms(now)
        clocks.is_site = self._membership.record.is_behind_nat or (clocks.is_site and not heard)
        self._is_cut_off = self._appears_cut_off(heard)
        if not elapsed_s:
            self._resumed_s = self._woke_s = now.mono_s
        if self._is_cut_off:
            self._resumed_s = now.mono_s
            clocks.cut_off_s += elapsed_s
            self._take_back_time_alone(now)
            return
        clocks.observed_s += elapsed_s
        if heard or now.mono_s >= self._resumed_s + SETTLE_S:
            clocks.cut_off_s = 0.0
        if heard:
            members = self._table.members
            if any(node in before and before[node].record_version[0] == members[node].run for node in heard):
                self._take_back_time_alone(now)
            clocks.alone_from_s = None
        elif clocks.alone_from_s is None:
            clocks.alone_from_s = clocks.observed_s

    def _appears_cut_off(self, heard: Collection[NodeId]) -> bool:
        """Return whether this node's own network is the likely reason why it misses the members."""
        members = self._table.members.values()
        hubs = [
            member for member in members if not member.record.is_behind_nat and not member.record.departed
        ]
        if self._clocks.is_site and any(entry.removed_s is None for entry in self._entries.values()):
            return not heard or (bool(hubs) and not any(hub.node in heard for hub in hubs))
        return (
            not heard and self._membership.is_isolated and any(hub.state not in GONE_STATES for hub in hubs)
        )

    def _take_back_time_alone(self, now: Instant) -> None:
        """Set observed time back to when this node last heard a member, and end the absences that began since."""
        if (alone_from_s := self._clocks.alone_from_s) is not None:
            self._clocks.observed_s = alone_from_s
            self._clocks.alone_from_s = None
            self._resumed_s = now.mono_s
            for node, entry in self._entries.items():
                if entry.away_from_s is not None and entry.away_from_s >= alone_from_s:
                    self._entries[node] = replace(entry, away_from_s=None)

    def _is_missing(self, node: NodeId, now: Instant, *, is_chain: bool) -> bool:
        """Return whether an unheard member counts as away, because this node would have heard it by now.

        `is_chain` is whether some members are heard only through peers. A suspect member that was never heard may
        then be running even further away, and does not count.
        """
        member = self._table.members.get(node)
        if member is None or member.state is MemberState.LEFT:
            return True
        if member.state is MemberState.ALIVE:
            return False
        if member.state is MemberState.SUSPECT:
            # Without a mesh, a broken path shows only in that the other observers report nothing.
            is_mesh = self._membership.dialer.overlay.is_mesh
            awaits_reports = not is_mesh and now.mono_s < member.since_s + self._config.unlinked_s
            if awaits_reports or (is_chain and not self._entries[node].was_heard):
                return False
        if self._heard_s.get(node, -inf) > self._resumed_s:
            return True
        is_dialed = not (self._clocks.is_site or member.record.is_behind_nat or member.record.is_metered)
        redial_s = self._config.unlinked_s if is_dialed else longest_redial_s(member.record.dead_after_s)
        return now.mono_s >= self._resumed_s + redial_s

    def _marked(self, node: NodeId, now: Instant, *, is_heard: bool, is_missing: bool) -> RosterEntry:
        entry = self._entries[node]
        if is_heard:
            return replace(entry, is_present=True, last_seen_ms=None, away_from_s=None)
        seen_ms = self._last_seen_ms(node, entry, now)
        if entry.last_seen_ms is None or abs((seen_ms or 0) - entry.last_seen_ms) > SUSPECT_MS:
            entry = replace(entry, is_present=False, last_seen_ms=seen_ms)
        if is_missing and entry.away_from_s is None:
            entry = replace(entry, away_from_s=self._clocks.observed_s)
        return entry

    def _last_seen_ms(self, node: NodeId, entry: RosterEntry, now: Instant) -> int | None:
        if (heard_s := self._heard_s.get(node)) is None:
            return entry.last_seen_ms
        return self._time.time_ms(now) - round(1000 * (now.mono_s - heard_s))

    # Storage

    def _is_save_due(self, now_s: float) -> bool:
        """Return whether the roster should be written to the store now.

        A change is saved as soon as `SAVE_GAP_S` has passed since the last write. While a member is absent,
        checkpoints follow at intervals that double, up to `ROSTER_SAVE_S`. Nothing is saved while the disk is
        unwritable.
        """
        if now_s < self._saved_s + SAVE_GAP_S or self._disk.state.unwritable_reason:
            return False
        if self._entries != self._stored:
            return True
        expected = [entry for entry in self._entries.values() if entry.removed_s is None]
        interval_s = inf if all(entry.is_present for entry in expected) else self._saved_s - self._changed_s
        return bool(expected) and now_s >= self._saved_s + min(interval_s, ROSTER_SAVE_S)

    def _save(self, turn: Turn) -> None:
        for node in sorted(self._stored.keys() | self._entries.keys()):
            entry = self._entries.get(node)
            if entry is None or entry != self._stored.get(node):
                row = None if entry is None else msgspec.msgpack.encode(entry)
                turn.stage_bookkeeping(RecordRow(ROSTER_RECORD, node, row))
        turn.stage_bookkeeping(RecordRow(ROSTER_RECORD, CHECKPOINT_KEY, msgspec.msgpack.encode(self._clocks)))
        self._stored, self._saved_s = dict(self._entries), turn.now.mono_s
