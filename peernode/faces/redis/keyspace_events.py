"""Keyspace events: messages on `__keyspace@N__:KEY` and `__keyevent@N__:EVENT` when a key changes, on any node.

What a client of this node has done has the name that Redis gives it. What came from elsewhere is told by what became
of the key: `set`, `hset`, `sadd`, `zadd`, `incrby`, `expire`, `persist`, `del`, `expired`.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

from peernode.protocol.effects import Entry

from .database import kind_of
from .reply import Failure
from .topics import CHANNEL

if TYPE_CHECKING:
    from .server import Face

SETTING = "notify-keyspace-events"
CLASSES = "g$lshzxetd"
"""All that `A` stands for."""
OTHERS = "KEmn"
NOTED_MAX = 10_000
"""Writes that are on their way to the disk, of which it is remembered what they are called."""
EVENTS_MAX = 1000
"""Events of one key in one commit. Of more, the latest are published."""

Event = str
"""The letter of its class, a blank, and its name."""

SET, DELETED, EXPIRES, PERSISTS = "$ set", "g del", "g expire", "g persist"
NEW = "n new"
WRITTEN = {"hash": "h hset", "set": "s sadd", "zset": "z zadd"}


def flags_of(text: str) -> str:
    """The setting as Redis writes it. Raises Failure."""
    if set(text) - set(f"A{CLASSES}{OTHERS}"):
        why = "Invalid event class character. Use 'Ag$lshzxeKEtmdn'."
        raise Failure(f"ERR CONFIG SET failed (possibly related to argument '{SETTING}') - {why}")
    has_all = "A" in text or set(CLASSES) <= set(text)
    classes = "A" if has_all else "".join(flag for flag in CLASSES if flag in text)
    return classes + "".join(flag for flag in OTHERS if flag in text)


class KeyspaceEvents:
    def __init__(self, face: Face) -> None:
        self._face = face
        face.settings[SETTING] = ""
        self._noted: OrderedDict[tuple[int, bytes], tuple[object, list[Event]]] = OrderedDict()
        """What clients here have done to a key since it last changed, and the version that it will have."""

    @property
    def _flags(self) -> str:
        return self._face.settings[SETTING]

    @property
    def is_wanted(self) -> bool:
        return "K" in self._flags or "E" in self._flags

    @property
    def wants_new(self) -> bool:
        return "n" in self._flags

    def wrote(self, named: tuple[Event, ...], entry: Entry, *, is_new: bool) -> None:
        """A client has written this, by a command that has `named` its event or not. `is_new`: the disk lacks the
        key."""
        if not self.is_wanted:
            return
        slot = entry.keyspace, entry.key
        self._face.budget.restore_on_stop(self._noted, slot)
        version, events = self._noted.pop(slot, (None, []))
        if version != entry.version:
            events = events or ([NEW] if is_new and entry.value is not None else [])
            is_emptied = entry.value is None and any(event[0] in "hsz" for event in named)
            events = [*events, *(named or events_of(entry)), *([DELETED] if is_emptied else [])][-EVENTS_MAX:]
        self._noted[slot] = (entry.version, events)
        if len(self._noted) > NOTED_MAX:
            self._noted.popitem(last=False)

    def changed(self, number: int, entry: Entry, swept_ms: int) -> None:
        """A key of this database has changed."""
        if not self.is_wanted:
            return
        version, events = self._noted.pop((entry.keyspace, entry.key), (None, []))
        if version != entry.version or not events:
            events = events_of(entry, swept_ms)
        for event in events:
            self._tell(number, entry.key, event[0], event[2:].encode())

    def _tell(self, number: int, key: bytes, kind: str, event: bytes) -> None:
        flags, tell = self._flags, self._face.messages.tell
        if kind not in flags and not ("A" in flags and kind in CLASSES):
            return
        if "K" in flags:
            tell((CHANNEL, b"__keyspace@%d__:%b" % (number, key)), event)
        if "E" in flags:
            tell((CHANNEL, b"__keyevent@%d__:%b" % (number, event)), key)


def events_of(entry: Entry, swept_ms: int = 0) -> list[Event]:
    """What became of a key by this entry."""
    if entry.is_deleted_counter:
        return [DELETED]
    if entry.is_counter and not entry.is_timed and (entry.value is None or entry.renews):
        return ["$ incrby"]
    if entry.is_timed and (entry.value is None or entry.expires_ms <= swept_ms):
        return ["x expired"]
    if entry.value is None:
        return [DELETED]
    if entry.renewed:
        return [EXPIRES if entry.expires_ms else PERSISTS]
    events = [WRITTEN.get(kind_of(entry), SET)]
    return [*events, EXPIRES] if entry.is_timed else events
