"""CLIENT TRACKING: sends invalidations to client-side caches when a key changes on any node.

A client gets one invalidation for a key that it has read, and no further one until it reads the key again. In BCAST
mode, it gets invalidations for all keys that match its prefixes and that its user may read.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sized
from dataclasses import dataclass, field
from typing import Protocol, Self

from peernode.protocol.core.rows import Entry
from peernode.protocol.limits import KEY_BYTES_MAX
from peernode.protocol.prefix_index import PrefixIndex
from peernode.protocol.types import FullKey

from .context import RequestContext
from .database import RedisDatabase
from .interfaces import ClientConnection, CommandMetadata
from .resp.encoder import array, bulk, number
from .resp.parser import try_parse_int
from .topics import ChannelKey

SETTING = "tracking-table-max-keys"
KEYS_MAX = 200_000
"""The maximum number of keys whose readers are tracked.

Beyond that, the oldest key is evicted and its readers get an invalidation.
"""
READS_BYTES_MAX, ENTRY_BYTES = 96 << 20, 400
"""The same happens when the tracked reads take this much memory. A read or prefix takes its key and an entry."""
INVALIDATION_CHANNEL = b"__redis__:invalidate"
"""The pub/sub channel on which a RESP2 connection receives invalidations redirected from another connection."""


@dataclass(slots=True)
class TrackingMode:
    """The CLIENT TRACKING options of one client.

    `caches_next` is the CLIENT CACHING YES or NO choice for the next command, or None if none was made.
    """

    redirect: int = 0
    is_broadcast: bool = False
    prefixes: list[bytes] = field(default_factory=list)
    opt: bytes = b""
    """The tracking option `OPTIN` or `OPTOUT`, or empty if neither was given."""
    is_noloop: bool = False
    caches_next: bool | None = None
    is_redirect_broken: bool = False
    """Whether the connection to which this client's invalidations are redirected has closed."""

    @property
    def size(self) -> int:
        return sum(ENTRY_BYTES + len(prefix) for prefix in self.prefixes)

    @property
    def tracks_reads(self) -> bool:
        """Whether the keys that the client's current command reads must be tracked for invalidation."""
        if self.is_broadcast or (self.opt == b"OPTIN" and not self.caches_next):
            return False
        return not (self.opt == b"OPTOUT" and self.caches_next is False)


class TrackingClient(Protocol):
    """The interface that `ClientTracking` requires of a client. Implemented by `RedisSession`."""

    connection: ClientConnection
    database: RedisDatabase
    protocol: int
    is_atomic: bool
    subscriptions: set[ChannelKey]

    @property
    def queue(self) -> Sized | None: ...
    @property
    def null(self) -> bytes: ...
    @property
    def user(self) -> str: ...
    def may_read(self, database: RedisDatabase, prefix: bytes) -> bool: ...
    def add_cleanup(self, cleanup: Callable[[Self], None]) -> None: ...
    def encode_push(self, items: list[bytes]) -> bytes: ...
    def push_after_reply(self, message: bytes) -> None: ...


class ClientTracking:
    """Tracks which clients have read which keys, and sends them invalidations.

    `on_clients_changed` is called whenever a client enables or disables tracking.
    """

    def __init__(
        self,
        context: RequestContext,
        sessions: Mapping[int, TrackingClient],
        on_clients_changed: Callable[[], None],
    ) -> None:
        self._context, self._on_clients_changed = context, on_clients_changed
        self._sessions = sessions
        self.clients: dict[TrackingClient, TrackingMode] = {}
        self._readers: OrderedDict[FullKey, dict[TrackingClient, str]] = OrderedDict()
        """The clients that have read each tracked key, and as which user, with the oldest key first."""
        self._reads_bytes = 0
        self._noloop_writes: OrderedDict[FullKey, tuple[range, TrackingClient]] = OrderedDict()
        """For each key with an uncommitted write by a NOLOOP client: the write's sequence numbers, and that client,
        which must not get the invalidation.
        """
        self._broadcasts: dict[TrackingClient, dict[bytes, dict[bytes, None]]] = {}
        """For each BCAST client, the changed keys whose invalidations are not sent yet, grouped by prefix."""
        self._prefixes: PrefixIndex[tuple[TrackingClient, bytes]] = PrefixIndex()
        """An index from key prefixes to the BCAST clients that track them, as (session, prefix)."""

    def enable(self, session: TrackingClient, mode: TrackingMode) -> None:
        session.add_cleanup(self.disable)
        session.connection.count_memory(mode.size - self.clients.get(session, TrackingMode()).size)
        self.clients[session] = mode
        for prefix in mode.prefixes:
            self._prefixes.add(prefix, (session, prefix))
        self._on_clients_changed()

    def disable(self, session: TrackingClient) -> None:
        if (mode := self.clients.pop(session, None)) is not None:
            for prefix in mode.prefixes:
                self._prefixes.discard(prefix, (session, prefix))
            self._broadcasts.pop(session, None)
            session.connection.count_memory(-mode.size)
            # Changes may no longer be followed, so nothing else would remove these entries.
            if not self.clients:
                self._readers, self._reads_bytes = OrderedDict(), 0
                self._noloop_writes.clear()
            self._on_clients_changed()

    def record_reads(self, session: TrackingClient, command: CommandMetadata, keys: Iterable[bytes]) -> None:
        """Record that a client's command has read `keys`, if the client's tracking mode requires it."""
        mode = self.clients.get(session)
        if mode is None or command.name == "client|caching":
            return
        if mode.tracks_reads:
            for key in keys:
                if len(key) <= KEY_BYTES_MAX:  # a longer key can never be written
                    readers = self._readers.setdefault((session.database.id, key), {})
                    self._reads_bytes += (ENTRY_BYTES + len(key)) * (session not in readers)
                    readers[session] = session.user
            self.evict_excess()
        if session.queue is None and not session.is_atomic:
            mode.caches_next = None

    def record_remote_reads(self, session: TrackingClient, keys: list[bytes]) -> None:
        """Invalidate at once what a client has read on another node, because it may have changed here already."""
        if (mode := self.clients.get(session)) is not None:
            if keys and mode.tracks_reads:
                self._send(session, list(dict.fromkeys(keys)))
            mode.caches_next = None

    def evict_excess(self) -> None:
        """Evict the oldest tracked keys while there are too many, and send invalidations to their readers."""
        configured = try_parse_int(self._context.settings[SETTING].encode()) or 0
        keys_max = configured if 0 < configured < KEYS_MAX else KEYS_MAX
        while len(self._readers) > keys_max or self._reads_bytes > READS_BYTES_MAX:
            oldest = next(iter(self._readers))
            self._invalidate(self._take_readers(oldest), oldest[1])

    def _take_readers(self, full_key: FullKey) -> dict[TrackingClient, str]:
        readers = self._readers.pop(full_key, {})
        self._reads_bytes -= (ENTRY_BYTES + len(full_key[1])) * len(readers)
        return readers

    def record_write(self, session: TrackingClient, full_key: FullKey, seqs: range) -> None:
        """Record a write by a NOLOOP client, so that the client gets no invalidation for its own write."""
        mode = self.clients.get(session)
        if mode is not None and mode.is_noloop:
            self._noloop_writes[full_key] = (seqs, session)
            if len(self._noloop_writes) > KEYS_MAX:
                self._noloop_writes.popitem(last=False)

    def on_change(self, database: RedisDatabase, entry: Entry) -> None:
        """Send invalidations to the readers of a changed key, and queue them for BCAST clients."""
        full_key = entry.keyspace, entry.key
        seqs, writer = self._noloop_writes.pop(full_key, ((), None))
        excluded = writer if entry.seq in seqs and entry.node == self._context.api.node.node_id else None
        readers = self._take_readers(full_key)
        self._invalidate(
            {client: user for client, user in readers.items() if client is not excluded}, entry.key
        )
        for session, prefix in self._prefixes.matching(entry.key):
            if session is not excluded and session.may_read(database, entry.key):
                self._broadcasts.setdefault(session, {}).setdefault(prefix, {})[entry.key] = None

    def _invalidate(self, readers: Mapping[TrackingClient, str], key: bytes) -> None:
        for session, user in readers.items():
            if session.user == user and session in self.clients and not self.clients[session].is_broadcast:
                self._send(session, [key])

    def flush(self) -> None:
        """Send the queued invalidations to BCAST clients, in one message per prefix."""
        broadcasts, self._broadcasts = self._broadcasts, {}
        for session, by_prefix in broadcasts.items():
            for _, keys in sorted(by_prefix.items()):
                self._send(session, list(keys))

    def invalidate_all(self) -> None:
        """Forget all tracked reads, and invalidate the entire cache of every tracking client."""
        self._readers, self._reads_bytes = OrderedDict(), 0
        for session in list(self.clients):
            self._send(session, None)

    def _send(self, session: TrackingClient, keys: list[bytes] | None) -> None:
        mode, target = self.clients[session], session
        if mode.redirect:
            other = self._sessions.get(mode.redirect)
            if other is None or other.user != session.user:
                mode.is_redirect_broken = True
                if session.protocol == 3:
                    session.push_after_reply(
                        session.encode_push([bulk(b"tracking-redir-broken"), number(mode.redirect)])
                    )
                return
            target = other
        payload = target.null if keys is None else array(list(map(bulk, keys)))
        if target.protocol == 3:
            target.push_after_reply(target.encode_push([bulk(b"invalidate"), payload]))
        elif mode.redirect and target.subscriptions:
            target.push_after_reply(array([bulk(b"message"), bulk(INVALIDATION_CHANNEL), payload]))
