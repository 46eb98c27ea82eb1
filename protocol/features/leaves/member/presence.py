"""Replicated rows that record each leaf's last link to each member, so that every member can list all leaves.

They also reveal two machines with one identity. A link is closed when another start of its leaf connects. If the
earlier start then connects again, both are running, which is impossible on a single machine.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import groupby, islice

import msgspec
from msgspec.structs import replace

from ....clock import timestamp_ms
from ....core.component import Component
from ....core.rows import Entry, MetaRow
from ....core.turn import Turn
from ....errors import DECODE_ERRORS
from ....keyspaces.definitions import SYSTEM_KEYSPACE
from ....store_wiring import StoreComponents
from ....types import CommitNumber, Instant, NodeId
from ...events.selected import LeafPlace
from ..link import KnownLeaf
from ..messages import Message, encode
from .receipts import RECEIPT_PREFIX, Receipts
from .space import ACCOUNT_PREFIX

PRESENCE_PREFIX = b"\0leaf-presence"
RUNS_KEPT = 4
RUNNING_META_KEY, RUNNING_NOTE_S = "leaves_served_ms", 60.0
PLACES_CACHED_S = 10.0
"""How long a member caches the result of looking up which member a leaf is connected to.

An open request repeats that lookup twice a second for each leaf that it awaits.
"""
CLONE_MEMORY_MS = 24 * 3600 * 1000
"""How long a leaf's identity counts as used by two machines after the last evidence of that.

Each of those machines compares all its keys with a member once in this time.
"""


class Presence(Message, frozen=True):
    """The record of a leaf's last link to one member.

    `runs` are the latest starts of the leaf that have connected, with that of this link last. `opened` is the
    timestamp at which the link was opened. It orders the links, because a member may notice the end of one after
    later links have begun.
    """

    user: str
    runs: list[int]
    cloned_ms: int
    summary: bytes
    opened: int = 0
    member_run: int = 0
    contact_ms: int = 0
    is_connected: bool = True
    is_current: bool = False
    silence_ms: int = 0

    def is_cloned(self, time_ms: int) -> bool:
        return self.cloned_ms > 0 and time_ms < self.cloned_ms + CLONE_MEMORY_MS


class Presences(Component):
    """Reads and writes the replicated records of each leaf's last connection to each member."""

    def __init__(self, root: StoreComponents) -> None:
        self._root = root
        self._receipts = Receipts(root)
        self._me = root.replica.origin[0]
        self._places: dict[NodeId, LeafPlace | None] = {}
        self._places_expire_s = 0.0
        self._noted_s: float | None = None

    def begin(self, client: NodeId, user: str, run: int, silence_ms: int, now: Instant) -> Presence:
        """Return the record of a leaf's new connection, with the history from its latest connection to any member."""
        own = self._root.replica.newest((SYSTEM_KEYSPACE, PRESENCE_PREFIX + client + self._me))
        last, _ = _latest([*self._rows(client), *filter(None, [own])]) or (Presence(user, [], 0, b""), None)
        cloned_ms = self._root.time.time_ms(now) if run in last.runs[:-1] else last.cloned_ms
        runs = [*(other_run for other_run in last.runs if other_run != run), run][-RUNS_KEPT:]
        opened = self._root.clock.tick_above(last.opened, now)
        return Presence(user, runs, cloned_ms, last.summary, opened, silence_ms=silence_ms)

    def note_running(self, turn: Turn) -> None:
        """Periodically store the current time while leaves are connected.

        After a restart, the stored time shows roughly when their links ended.
        """
        now_s = turn.now.mono_s
        if self._noted_s is None:
            self._noted_s = now_s
        elif now_s >= self._noted_s + RUNNING_NOTE_S and not self._root.disk.state.unwritable_reason:
            self._noted_s = now_s
            turn.stage_bookkeeping(MetaRow(RUNNING_META_KEY, self._root.time.time_ms(turn.now).to_bytes(8)))

    def write(self, turn: Turn, client: NodeId, presence: Presence) -> None:
        root = self._root
        stamped = replace(presence, member_run=root.identity.run, contact_ms=root.time.time_ms(turn.now))
        root.replica.put(turn, (SYSTEM_KEYSPACE, PRESENCE_PREFIX + client + self._me), encode(stamped), 0)

    def has_any(self, client: NodeId) -> bool:
        corrupt: list[bytes] = []
        entries = list(self._root.store.scan(SYSTEM_KEYSPACE, PRESENCE_PREFIX + client, None, corrupt))
        return bool(entries or corrupt)

    def locate(self, leaf: NodeId, now_s: float) -> LeafPlace | None:
        """Return the latest link of a leaf, or None if that has ended or its member is gone."""
        if now_s >= self._places_expire_s:
            self._places, self._places_expire_s = {}, now_s + PLACES_CACHED_S
        if leaf not in self._places:
            link = _latest(self._rows(leaf))
            self._places[leaf] = LeafPlace(link[1], link[0].opened) if link and self._is_up(*link) else None
        place = self._places[leaf]
        return None if place is None or self._root.cluster.is_gone(place.member) else place

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if turn.now.mono_s < self._places_expire_s:
            for entry in self._root.replica.committed_entries:
                if entry.keyspace == SYSTEM_KEYSPACE and entry.key.startswith(PRESENCE_PREFIX):
                    self._places.pop(client_of(entry), None)

    def known_leaves(self, now: Instant) -> list[KnownLeaf]:
        """Return the leaves that have connected to any member and can still log in, in the order of their users."""
        time_ms, users = self._root.time.time_ms(now), self._root.keyspaces.users
        uploads_ms = self._receipts.last_uploads_ms()
        leaves = [
            self._describe(client, *link, time_ms, uploads_ms.get(client, 0))
            for client, rows in groupby(self._rows(b""), client_of)
            if users.owner_of(client) and (link := _latest(rows))
        ]
        return sorted(leaves, key=lambda leaf: (leaf.user, leaf.client))

    def _rows(self, client: bytes) -> Iterable[Entry]:
        return self._root.store.scan(SYSTEM_KEYSPACE, PRESENCE_PREFIX + client, None, corrupt=[])

    def _is_up(self, presence: Presence, member: NodeId) -> bool:
        return presence.is_connected and not self._root.cluster.has_later_run((member, presence.member_run))

    def _describe(
        self, client: NodeId, presence: Presence, member: NodeId, time_ms: int, upload_ms: int
    ) -> KnownLeaf:
        cluster = self._root.cluster
        is_connected = self._is_up(presence, member) and (member == self._me or cluster.is_alive(member))
        return KnownLeaf(
            client=client,
            user=presence.user,
            member=member,
            is_connected=is_connected,
            last_contact_ms=time_ms - presence.silence_ms if is_connected else presence.contact_ms,
            last_upload_ms=upload_ms,
            is_current=is_connected and presence.is_current and not cluster.cannot_store(member),
            is_cloned=presence.is_cloned(time_ms),
            summary=presence.summary,
            is_orphaned=presence.is_connected and not is_connected,
        )


class LeafRecordsTask:
    """A `GcTask` that deletes obsolete replicated records about leaves.

    Those are the records of the leaves' connections (presence rows), of their upload progress (receipts), and of
    their users' disk quotas. The task handles the records of this member, and of members that have left the cluster.

    It deletes the records of leaves that have lost their access. That loss is final on a member that has once
    admitted the leaf. It also marks the connections from before this member's restart as closed, if their leaves have
    not returned by then. A departed member's presence row stays only while it is the latest one of its leaf, because
    the leaf would otherwise be unknown.
    """

    interval_ages = 0.1

    def __init__(self, root: StoreComponents) -> None:
        self._root, self._replica = root, root.replica
        self._stopped_ms = int.from_bytes(root.store.get_meta(RUNNING_META_KEY) or b"")
        self._after: bytes | None = None
        self._receipts = Receipts(root)
        self._scanned: tuple[int, set[NodeId]] | None = None
        """The change count of the user list, and the set of members, when the last scan of the records began.

        No new scan starts until either changes. None means that another scan is needed in any case.
        """

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        users, me = self._root.keyspaces.users, self._replica.origin[0]
        members = {me, *self._root.cluster.lasting_data_peers()}
        if self._after is None:
            if self._scanned == (users.change_count, members) or users.damaged:
                return True
            self._scanned = users.change_count, members
        rows = list(islice(self._root.store.scan(SYSTEM_KEYSPACE, b"\0leaf-", self._after, []), rows_max))
        for row in rows:
            if not (row.value and self._replica.is_newest(row)):
                continue
            if row.key.startswith(ACCOUNT_PREFIX):
                if users.user(row.key.removeprefix(ACCOUNT_PREFIX).decode()) is None:
                    self._delete(turn, row, cutoff_ms)
            elif row.key.endswith(me) or row.key[-32:] not in members:
                self._tidy(turn, row, cutoff_ms, members)
        self._after = rows[-1].key if len(rows) == rows_max else None
        return self._after is None

    def _tidy(self, turn: Turn, row: Entry, cutoff_ms: int, members: set[NodeId]) -> None:
        users = self._root.keyspaces.users
        client = client_of(row)
        presence = decode_presence(row)
        if users.has_seen_credential(client) and not users.holders_of(client):
            self._delete(turn, row, cutoff_ms)
        elif row.key[-32:] not in members:
            self._scanned = None
            if row.key.startswith(RECEIPT_PREFIX):
                self._receipts.retire(turn, client, members)
            elif not self._is_latest(row):
                self._delete(turn, row, cutoff_ms)
        elif presence and presence.is_connected and presence.member_run != self._root.identity.run:
            self._scanned = None  # the commit may fail
            ended = replace(
                presence, is_connected=False, contact_ms=max(presence.contact_ms, self._stopped_ms)
            )
            self._replica.put(turn, (SYSTEM_KEYSPACE, row.key), encode(ended), 0)

    def _is_latest(self, row: Entry) -> bool:
        link = _latest(self._root.store.scan(SYSTEM_KEYSPACE, PRESENCE_PREFIX + client_of(row), None, []))
        return link is None or row.key.endswith(link[1])

    def _delete(self, turn: Turn, row: Entry, cutoff_ms: int) -> None:
        self._scanned = None
        if timestamp_ms(row.hlc) <= cutoff_ms:
            self._replica.put(turn, (SYSTEM_KEYSPACE, row.key), None, 0)


def _latest(rows: Iterable[Entry]) -> tuple[Presence, NodeId] | None:
    """Return the latest of the connections that these records of one leaf describe, and its member."""
    links = [(presence, NodeId(row.key[-32:])) for row in rows if (presence := decode_presence(row))]
    return max(links, key=lambda link: link[0].opened, default=None)


def client_of(entry: Entry) -> NodeId:
    """Return the id of the leaf that a connection or upload record is about.

    Its key ends with that id and the member's.
    """
    return NodeId(entry.key[-64:-32])


def decode_presence(entry: Entry) -> Presence | None:
    """Decode an entry of the system keyspace as the record of a leaf's connection, or else return None."""
    if entry.value and entry.key.startswith(PRESENCE_PREFIX):
        with suppress(*DECODE_ERRORS):
            return msgspec.msgpack.decode(entry.value, type=Presence)
    return None
