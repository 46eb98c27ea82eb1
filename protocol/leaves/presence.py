"""Replicated rows that record each leaf's last link to each member, so that every member can list all leaves.

They also reveal two machines with one identity. A link is closed when another start of its leaf connects. A start
that returns after that is still running, which a single machine could not do.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress

import msgspec

from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import DECODE_ERRORS
from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..store_wiring import StoreComponents
from ..types import Instant, NodeId
from .link import KnownLeaf
from .messages import Message, encode
from .receipts import Receipts

PRESENCE_PREFIX = b"\0leaf-presence"
RUNS_KEPT = 4
CLONE_MEMORY_MS = 24 * 3600 * 1000
"""How long an identity counts as shared after the last evidence. Each of its machines compares once in this time."""


class Presence(Message, frozen=True):
    """One link. `runs` are the latest starts of the leaf that have connected, the one of this link last.

    `opened` is the timestamp at which the link was opened. Members may notice its end after later links have begun.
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

    def is_cloned(self, time_ms: int) -> bool:
        return self.cloned_ms > 0 and time_ms < self.cloned_ms + CLONE_MEMORY_MS


class Presences:
    """Reads and writes the presence rows of the root store."""

    def __init__(self, root: StoreComponents, receipts: Receipts) -> None:
        self._root, self._receipts, self._me = root, receipts, root.replica.origin[0]

    def begin(self, client: NodeId, user: str, run: int, now: Instant) -> Presence:
        """Return the record of a new link, which continues the latest one on any member."""
        own = self._root.replica.newest((SYSTEM_KEYSPACE, PRESENCE_PREFIX + client + self._me))
        entries = [
            *self._root.store.scan(SYSTEM_KEYSPACE, PRESENCE_PREFIX + client, None, []),
            *filter(None, [own]),
        ]
        known = [it for it in map(decode_presence, entries) if it is not None]
        last = max(known, key=lambda it: it.opened, default=Presence(user, [], 0, b""))
        cloned_ms = self._root.time.time_ms(now) if run in last.runs[:-1] else last.cloned_ms
        runs = [*(it for it in last.runs if it != run), run][-RUNS_KEPT:]
        return Presence(user, runs, cloned_ms, last.summary, self._root.clock.tick_above(last.opened, now))

    def write(self, turn: Turn, client: NodeId, presence: Presence) -> None:
        root = self._root
        stamped = msgspec.structs.replace(
            presence, member_run=root.identity.run, contact_ms=root.time.time_ms(turn.now)
        )
        root.replica.put(turn, (SYSTEM_KEYSPACE, PRESENCE_PREFIX + client + self._me), encode(stamped), 0)

    def has_any(self, client: NodeId) -> bool:
        corrupt: list[bytes] = []
        entries = list(self._root.store.scan(SYSTEM_KEYSPACE, PRESENCE_PREFIX + client, None, corrupt))
        return bool(entries or corrupt)

    def known_leaves(self, now: Instant) -> list[KnownLeaf]:
        """Return the leaves whose credentials are valid, in the order of their users."""
        time_ms, by_client = self._root.time.time_ms(now), defaultdict(list)
        for entry in self._root.store.scan(SYSTEM_KEYSPACE, PRESENCE_PREFIX, None, corrupt=[]):
            if (presence := decode_presence(entry)) and self._root.keyspaces.users.owner_of(client_of(entry)):
                by_client[client_of(entry)].append((presence, NodeId(entry.key[-32:])))
        uploads_ms = self._receipts.last_uploads_ms()
        leaves = [
            self._describe(client, links, time_ms, uploads_ms.get(client, 0))
            for client, links in by_client.items()
        ]
        return sorted(leaves, key=lambda it: (it.user, it.client))

    def _describe(
        self, client: NodeId, links: list[tuple[Presence, NodeId]], time_ms: int, upload_ms: int
    ) -> KnownLeaf:
        presence, member = max(links, key=lambda it: it[0].opened)
        cluster = self._root.cluster
        is_running = member == self._me or cluster.is_alive(member)
        is_connected = (
            presence.is_connected and is_running and not cluster.has_later_run((member, presence.member_run))
        )
        return KnownLeaf(
            client=client,
            user=presence.user,
            member=member,
            is_connected=is_connected,
            last_contact_ms=time_ms if is_connected else presence.contact_ms,
            last_upload_ms=upload_ms,
            is_current=is_connected and presence.is_current and not cluster.cannot_store(member),
            is_cloned=presence.is_cloned(time_ms),
            summary=presence.summary,
            is_orphaned=presence.is_connected and not is_connected,
        )


def client_of(entry: Entry) -> NodeId:
    return NodeId(entry.key[len(PRESENCE_PREFIX) : -32])


def decode_presence(entry: Entry) -> Presence | None:
    """Decode an entry of the system keyspace, if it is a presence row."""
    if entry.value and entry.key.startswith(PRESENCE_PREFIX):
        with suppress(*DECODE_ERRORS):
            return msgspec.msgpack.decode(entry.value, type=Presence)
    return None
