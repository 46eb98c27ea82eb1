"""Keyspace events: messages on `__keyspace@N__:KEY` and `__keyevent@N__:EVENT` when a key changes, on any node.

A write by a client of this node is published under the name that Redis gives it. Any other change is named after its
effect: `set`, `incrby`, `hset`, `hdel`, `hexpired`, `sadd`, `srem`, `zadd`, `zrem`, `expire`, `persist`,
`del` or `expired`.
"""

from collections import OrderedDict

from peernode.protocol.collections.layout import CollectionKind, is_header
from peernode.protocol.collections.packed import packed_kind
from peernode.protocol.core.rows import Entry
from peernode.protocol.kv.user_key_mapping import MemberChange
from peernode.protocol.types import FullKey

from .context import RequestContext
from .pubsub_broker import PubSubBroker
from .resp.encoder import CommandError
from .topics import CHANNEL

SETTING = "notify-keyspace-events"
EVENT_CLASSES = "g$lshzxetd"
"""The event classes that the flag `A` enables in `notify-keyspace-events`."""
OTHER_FLAGS = "KEmn"
PENDING_KEYS_MAX = 10_000
"""The maximum number of keys for which the events of uncommitted writes are remembered."""
EVENTS_MAX = 1000
"""The maximum number of events for one key in one commit. If there are more, only the latest are published."""

KeyspaceEvent = str
"""A keyspace event, written as its class letter, a space and its name, such as `g del`."""

SET = "$ set"
DELETED = "g del"
EXPIRES = "g expire"
PERSISTS = "g persist"
NEW, INCREMENTED = "n new", "$ incrby"
KEY_REMOVALS = (DELETED, "g rename_from", "g move_from")
"""The events of writes after which the key does not exist."""
KEY_REPLACEMENTS = ("g rename_to", "g copy_to")
"""The events of writes for which Redis reports the key as new even if it existed."""
ADDED = {CollectionKind.HASH: "h hset", CollectionKind.SET: "s sadd", CollectionKind.ZSET: "z zadd"}
REMOVED = {CollectionKind.HASH: "h hdel", CollectionKind.SET: "s srem", CollectionKind.ZSET: "z zrem"}


def normalize_event_flags(text: str) -> str:
    """Return a `notify-keyspace-events` value in the canonical form that Redis reports.

    Raises `CommandError` for an unknown flag.
    """
    if set(text) - set(f"A{EVENT_CLASSES}{OTHER_FLAGS}"):
        reason = "Invalid event class character. Use 'Ag$lshzxeKEtmdn'."
        raise CommandError(f"ERR CONFIG SET failed (possibly related to argument '{SETTING}') - {reason}")
    has_all = "A" in text or set(EVENT_CLASSES) <= set(text)
    classes = "A" if has_all else "".join(flag for flag in EVENT_CLASSES if flag in text)
    return classes + "".join(flag for flag in OTHER_FLAGS if flag in text)


class KeyspaceNotifier:
    """Publishes Redis keyspace events to this node's subscribers once a change is committed."""

    def __init__(self, context: RequestContext, pubsub: PubSubBroker) -> None:
        self._context = context
        self._pubsub = pubsub
        context.settings[SETTING] = ""
        self._pending: OrderedDict[FullKey, tuple[object, list[tuple[int, KeyspaceEvent]]]] = OrderedDict()
        """For each key with uncommitted writes: the version of its staged entry, and its unpublished events as
        (sequence number of the write, event).
        """

    @property
    def _flags(self) -> str:
        return self._context.settings[SETTING]

    @property
    def is_enabled(self) -> bool:
        return "K" in self._flags or "E" in self._flags

    @property
    def reports_new_keys(self) -> bool:
        return "n" in self._flags

    def is_unrecorded(self, entry: Entry) -> bool:
        """Return whether the staged `entry` was written after the last call of `record_write` for its key."""
        return self._pending.get((entry.keyspace, entry.key), (None,))[0] != entry.version

    def record_write(
        self, full_key: FullKey, entry: Entry | None, seq: int, events: list[KeyspaceEvent], *, is_new: bool
    ) -> None:
        """Record the keyspace events of a client's write, to be published once the write is committed.

        `entry` is the key's staged (not yet durable) entry, if it has one. `is_new` is whether the write creates the
        key, judging by committed entries alone.
        """
        if not self.is_enabled:
            return
        self._context.budget.restore_on_stop(self._pending, full_key)
        _, pending = self._pending.pop(full_key, (None, []))
        if events and events[0] in KEY_REPLACEMENTS:
            is_new = True
        elif pending:
            is_new = pending[-1][1] in KEY_REMOVALS and bool(events) and events[-1] not in KEY_REMOVALS
        pending = [*pending, *[(seq, NEW)] * is_new, *((seq, event) for event in events)]
        self._pending[full_key] = (entry and entry.version, pending[-EVENTS_MAX:])
        if len(self._pending) > PENDING_KEYS_MAX:
            self._pending.popitem(last=False)

    def on_change(self, database_number: int, entries: list[Entry], swept_ms: int) -> None:
        """Publish the keyspace events for `entries`, which are the changes to one key in one commit."""
        if not self.is_enabled:
            return
        full_key, own_id = (entries[0].keyspace, entries[0].key), self._context.api.node.node_id
        last_seq = max((entry.seq for entry in entries if entry.node == own_id), default=0)
        version, pending = self._pending.pop(full_key, (None, []))
        if uncommitted := [(seq, event) for seq, event in pending if seq > last_seq]:
            self._pending[full_key] = (version, uncommitted)
        events = [event for seq, event in pending if seq <= last_seq]
        unnamed = [entry for entry in entries if entry.node != own_id or not events]
        events += dict.fromkeys(event for entry in unnamed for event in events_of(entry, swept_ms))
        for event in events:
            self._publish(database_number, full_key[1], event[0], event[2:].encode())

    def _publish(self, database_number: int, key: bytes, kind: str, event: bytes) -> None:
        flags, deliver = self._flags, self._pubsub.deliver
        if kind not in flags and not ("A" in flags and kind in EVENT_CLASSES):
            return
        if "K" in flags:
            deliver((CHANNEL, b"__keyspace@%d__:%b" % (database_number, key)), event)
        if "E" in flags:
            deliver((CHANNEL, b"__keyevent@%d__:%b" % (database_number, event)), key)


def events_of(entry: Entry, swept_ms: int = 0) -> list[KeyspaceEvent]:
    """Return the events that describe the effect of an entry."""
    if isinstance(entry, MemberChange):
        if entry.kind is None:
            return [PERSISTS if entry.is_removal else EXPIRES]
        if entry.is_removal:
            return ["h hexpired" if entry.expires_ms else REMOVED[entry.kind]]
        return [ADDED[entry.kind]]
    if entry.is_deleted_counter:
        return [DELETED]
    creates_counter = entry.refreshes and not entry.is_strong_refresh  # a strong refresh changes only the TTL
    if entry.is_counter and not entry.has_expiry and (entry.value is None or creates_counter):
        return [INCREMENTED]
    if entry.has_expiry and (entry.value is None or entry.expires_ms <= swept_ms):
        return ["x expired"]
    if entry.value is None:
        return [DELETED]
    if is_header(entry):
        return []  # a header only mirrors the collection's rows, which produce the events
    if entry.refreshed_hlc:
        return [EXPIRES if entry.has_expiry else PERSISTS]
    events = [ADDED[kind] if (kind := packed_kind(entry.value)) else SET]
    return [*events, EXPIRES] if entry.has_expiry else events
